// A worker of the job queue (docs/how-to/job-queue.md). Usage: node examples/worker.mjs
import { connect } from "@nats-io/transport-node";
import { Kvm } from "bus-kv";

const nc = await connect({
  servers: process.env.BUS_KV_NATS?.split(","),
  pingInterval: 500, // these options leave a silent server in time
  timeout: 1000,
  maxReconnectAttempts: -1,
});
const kv = await new Kvm(nc).open("default", { root: process.env.BUS_KV_ROOT });

for await (const change of await kv.watch({ key: "job/>" })) {
  const key = change.key.replace(/\/lease$/, "");
  // Only a new job and the end of a lease matter.
  if ((change.operation === "PUT") !== (key === change.key)) continue;
  const job = await kv.get(key);
  if (!job) continue;
  try {
    await kv.create(`${key}/lease`, "node", { ttl: 5000 });
    const result = job.string().toUpperCase(); // the work
    await kv.txn(
      [job],
      [
        { op: "delete", key },
        { op: "delete", key: `${key}/lease` },
        { op: "put", key: `done/${key}`, value: `${result} by node` },
      ],
    );
  } catch (error) {
    // These codes mean that another worker has the job.
    if (!["PRECONDITION_FAILED", "CONFLICT"].includes(error.code)) throw error;
  }
}
