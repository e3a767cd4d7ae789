// The load generator for the Node.js client. It takes the job of main.go and prints its result, for closed loops.
import { createHash } from "node:crypto";
import { createRequire } from "node:module";
import { Kvm } from "../../../clients/js/dist/index.js";

const require = createRequire(new URL("../../../clients/js/", import.meta.url));
const job = JSON.parse(process.argv[2]);
const records = Array.from({ length: job.keys }, (_, i) => {
  const key = `key${String(i).padStart(8, "0")}`;
  return [key, "".padEnd(job.value_bytes, createHash("sha256").update(key).digest("hex"))];
});
// Without this option the NATS client records a stack trace for each request.
const options = { servers: job.address, noAsyncTraces: true };
const nc = await require("@nats-io/transport-node").connect(options);
const kv = await new Kvm(nc).open("default", { batching: job.client !== "node unbatched" });

async function call([key, value]) {
  if (job.verb === "put") await kv.put(key, value);
  else if ((await kv.get(key))?.string() !== value) throw new Error("wrong value");
}

const [result, tookMs, cpuBefore] = [{ succeeded: 0, failed: {} }, [], process.cpuUsage()];
const start = performance.now() + 1000 * job.warmup_s;
async function caller() {
  do {
    const began = performance.now();
    try {
      await call(records[Math.floor(Math.random() * records.length)]);
      result.succeeded++;
      if (performance.now() > start) tookMs.push(performance.now() - began);
    } catch (error) {
      const reason = error.code ?? error.message;
      result.failed[reason] = (result.failed[reason] ?? 0) + 1;
    }
  } while (performance.now() < start + 1000 * job.seconds);
}
await Promise.all(Array.from({ length: job.callers }, caller));

const per_s = (1000 * tookMs.length) / (performance.now() - start);
const { user, system } = process.cpuUsage(cpuBefore);
const sorted = Float64Array.from(tookMs).sort();
const [p50_ms, p99_ms, max_ms] = [0.5, 0.99, 1].map(
  (share) => sorted[Math.floor((sorted.length - 1) * share)] ?? 0,
);
const cpu_s = (user + system) / 1e6;
console.log(JSON.stringify({ ...result, cpu_s, per_s, p50_ms, p99_ms, max_ms }));
await nc.close();
