// A worker of the job queue (docs/how-to/job-queue.md). Usage: node examples/worker.mjs
import { connect } from "@nats-io/transport-node";
import { Kvm } from "bus-kv";

const nc = await connect({
  servers: process.env.BUS_KV_NATS?.split(","),
  pingInterval: 500, // these options leave a silent server in time
  timeout: 1000,
  maxReconnectAttempts: -1,
});
const open = (keyspace) => new Kvm(nc).open(keyspace, { root: process.env.BUS_KV_ROOT });
// Leases and results have their own keyspace, so a full queue drains: bus-kv keyspaces create work
const [queue, work] = [await open("default"), await open("work")];

// This watch begins first, so that it misses the end of no lease.
const leases = await work.watch({ key: "job/>", include: "updates" });
const jobs = await queue.watch({ key: "job/>" });
await Promise.all([follow(jobs, ["PUT"]), follow(leases, ["DEL", "PURGE"])]);

async function follow(changes, operations) {
  for await (const { key, operation } of changes) {
    // Only a new job and the end of a lease matter.
    const job = operations.includes(operation) && (await queue.get(key));
    if (!job) continue;
    try {
      await work.create(key, "node", { ttl: 5000 });
      const result = job.string().toUpperCase(); // the work
      await queue.txn(
        [job],
        [
          { op: "delete", key },
          { op: "delete", key, keyspace: "work" },
          { op: "put", key: `done/${key}`, value: `${result} by node`, keyspace: "work" },
        ],
      );
    } catch (error) {
      // These codes mean that another worker has the job.
      if (!["PRECONDITION_FAILED", "CONFLICT"].includes(error.code)) throw error;
    }
  }
}
