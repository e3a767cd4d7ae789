// Prints the calls per second of one client. `python -m tests.clients.bench` runs it.
// Usage: node bench.mjs URL batching|alone|jetstream put|get CALLERS SECONDS
import { Kvm as JetStreamKvm } from "@nats-io/kv";
import { connect } from "@nats-io/transport-node";
import { Kvm } from "bus-kv";

const [servers, client, verb, callers, seconds] = process.argv.slice(2);
// Without this option the NATS client records a stack trace for each request.
const nc = await connect({ servers, noAsyncTraces: true });
const kv =
  client === "jetstream"
    ? await new JetStreamKvm(nc).open("bench", { allow_direct: true })
    : await new Kvm(nc).open("default", { batching: client === "batching" });
const value = "x".repeat(100);

async function run(seconds) {
  const start = performance.now();
  let count = 0;
  async function caller() {
    for (; performance.now() - start < seconds * 1000; count++) {
      const key = `key${Math.floor(Math.random() * 1000)}`;
      await (verb === "put" ? kv.put(key, value) : kv.get(key));
    }
  }
  await Promise.all(Array.from({ length: Number(callers) }, caller));
  return (1000 * count) / (performance.now() - start);
}

await run(seconds / 3); // warm up
console.log(await run(seconds));
await nc.close();
