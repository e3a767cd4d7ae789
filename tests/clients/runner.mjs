// Executes the calls of cases.json with the Node.js client. runner.py describes the protocol.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { KvError, Kvm } from "../../bus_kv/clients/js/dist/index.js";

const require = createRequire(new URL("../../bus_kv/clients/js/", import.meta.url));
const nats = require("@nats-io/transport-node");
const hex = (bytes) => Buffer.from(bytes ?? "").toString("hex");
const bytes = (hex) => (hex === undefined ? undefined : Buffer.from(hex, "hex"));
const OPERATIONS = { PUT: "put", DEL: "delete", PURGE: "expire" };
let nc, kv, watcher;

function opOf({ call, key, value, by, ttl_ms, revision }) {
  return { op: call, key: bytes(key), value: bytes(value), by, ttl: ttl_ms, previousSeq: revision };
}

function shown({ keyBytes, value, revision, expiresAt, operation, cursor, error }) {
  if (error) return { error: error.code };
  const [key, op] = [hex(keyBytes), OPERATIONS[operation]];
  return { key, op, value: hex(value), revision: revision ?? null, expires: !!expiresAt, cursor };
}

async function execute(c) {
  const { key, value, ttl, previousSeq } = opOf(c);
  const signal = c.cancel_after_ms && AbortSignal.timeout(c.cancel_after_ms);
  const opts = { ttl, previousSeq, signal };
  const filter = c.key ? key.toString() : `${bytes(c.prefix) ?? ""}>`;
  switch (c.call) {
    case "connect":
      await nc?.close();
      nc = await nats.connect({
        servers: c.url,
        user: c.user,
        pass: c.password,
        inboxPrefix: c.inbox_prefix,
        authenticator: c.creds && nats.credsAuthenticator(readFileSync(c.creds)),
      });
      kv = await new Kvm(nc).open(c.keyspace, { root: c.root, timeout: c.timeout_ms });
      return {};
    case "close":
      return (await nc.close(), {});
    case "together":
      return { results: await Promise.all(c.calls.map(answer)) };
    case "get":
      return shown((await kv.get(key, opts)) ?? {});
    case "put":
    case "create":
      return { revision: await kv[c.call](key, value, opts) };
    case "update":
      return { revision: await kv.update(key, value, c.revision, { ttl, signal }) };
    case "delete":
      return (await kv.delete(key, opts), {});
    case "incr":
      return { sum: await kv.incr(key, c.by, opts) };
    case "touch":
      return { revision: await kv.touch(key, opts) };
    case "keys": {
      const keys = [];
      for await (const key of await kv.keys(filter)) keys.push({ key: hex(key) });
      return { entries: keys };
    }
    case "scan": {
      const [prefix, start, end] = [c.prefix, c.start, c.end].map(bytes);
      const entries = [];
      for await (const e of kv.scan({ prefix, start, end, reverse: c.reverse })) entries.push(e);
      return { entries: entries.map(shown) };
    }
    case "batch":
      return { results: (await kv.batch(c.ops.map(opOf), opts)).map(shown) };
    case "txn": {
      const reads = (c.reads ?? []).map(({ key, revision }) => ({ key: bytes(key), revision }));
      return { results: (await kv.txn(reads, c.ops.map(opOf), opts)).map(shown) };
    }
    case "watch":
      watcher?.stop();
      watcher = await kv.watch({
        key: filter,
        include: c.updates_only ? "updates" : "",
        resumeFrom: c.cursor,
      });
      return {};
    case "next":
      return shown((await watcher.next()).value);
  }
}

async function answer(call) {
  try {
    return await execute(call);
  } catch (error) {
    if (error instanceof KvError) return { error: error.code };
    throw error;
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await answer(JSON.parse(line))));
}
await nc?.close();
