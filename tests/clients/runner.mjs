// Executes the calls of cases.json with the Node.js client. runner.py describes the protocol.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { KvError, Kvm } from "../../clients/js/dist/index.js";

const require = createRequire(new URL("../../clients/js/", import.meta.url));
const nats = require("@nats-io/transport-node");
const hex = (bytes) => Buffer.from(bytes ?? "").toString("hex");
const bytes = (hex) => (hex === undefined ? undefined : Buffer.from(hex, "hex"));
const OPERATIONS = { PUT: "put", DEL: "delete", PURGE: "expire" };
let nc, kv, keyspace, options, watcher, lock;
let violations = 0;

function opOf({ call, key, value, ttl_ms, revision, if_exists, by, minimum, maximum, previous }) {
  const options = { by, minimum, maximum, previous, ifExists: if_exists };
  return {
    op: call,
    key: bytes(key),
    value: bytes(value),
    ttl: ttl_ms,
    previousSeq: revision,
    ...options,
  };
}

function shown(entry) {
  if (entry.error) return failure(entry.error);
  return {
    key: hex(entry.keyBytes),
    op: OPERATIONS[entry.operation],
    value: hex(entry.value),
    previous: entry.previous ? hex(entry.previous) : null,
    revision: entry.revision ?? null,
    expires: !!entry.expiresAt,
    expires_at: entry.expiresAt,
    cursor: entry.cursor,
    found: entry.found,
    time: entry.created?.getTime(),
    shard: entry.info?.shard,
    request_id: entry.info?.request_id,
  };
}

function failure({ code, retry, revision, info }) {
  return { ...info, error: code, retry, revision };
}

async function all(iterable) {
  const items = [];
  for await (const item of iterable) items.push(item);
  return items;
}

async function countViolations() {
  for await (const { error } of nc.status())
    violations += error?.name === "PermissionViolationError";
}

async function execute(c) {
  const { key, value, ttl, previousSeq } = opOf(c);
  const signal = c.cancel_after_ms && AbortSignal.timeout(c.cancel_after_ms);
  const opts = { ttl, previousSeq, signal };
  const filter = c.match ?? (c.key ? key.toString() : `${bytes(c.prefix) ?? ""}>`);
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
      countViolations();
      options = { root: c.root, timeout: c.timeout_ms };
    // falls through
    case "use":
      keyspace = c.keyspace;
      kv = await new Kvm(nc).open(c.keyspace, options);
      return {};
    case "load": {
      const [counts, end] = [{ puts: 0, failures: 0 }, performance.now() + c.for_ms];
      const [succeed, fail] = [() => counts.puts++, () => counts.failures++];
      const put = async (_, i) => {
        while (performance.now() < end) await kv.put(`${i}`, value).then(succeed, fail);
      };
      return (await Promise.all(Array.from({ length: c.callers }, put)), counts);
    }
    case "violations":
      return { count: violations };
    case "check":
      return (lock.check(), {});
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
    case "purge":
      return (await kv[c.call](key, opts), {});
    case "incr": {
      const sum = await kv.incr(key, c.by, { ...opOf(c), signal });
      return { sum: Number(sum), digits: String(sum) };
    }
    case "execute":
      return shown(await kv.execute(opOf(c.ops[0])));
    case "clear":
      return { deleted: await kv.clear(c.confirm ?? keyspace) };
    case "history":
      return { entries: (await all(await kv.history({ key }))).map(shown) };
    case "delete_all": {
      const deletes = (await all(await kv.keys())).map((key) => ({ op: "delete", key }));
      return (await kv.txn(await all(kv.scan()), deletes), {});
    }
    case "touch":
      return { revision: await kv.touch(key, opts) };
    case "refresh":
      return (await kv.refresh(key, c.revision, { ttl }), {});
    case "lock":
      try {
        lock = await kv.lock(key.toString(), {
          ttl,
          signal,
          timeout: c.only_tries ? 0 : c.wait_ms,
        });
      } catch (error) {
        if (error !== signal?.reason) throw error;
        return { error: "OUTCOME_UNKNOWN" };
      }
      return { token: lock.token };
    case "guarded_put":
      return (await kv.txn([lock], [{ op: "put", key, value }]), {});
    case "wait_lost":
      if (!lock.signal.aborted) await once(lock.signal, "abort");
      return (lock.check(), {});
    case "unlock":
      return (await lock.release(), {});
    case "keys":
      return { entries: (await all(await kv.keys(filter))).map((key) => ({ key: hex(key) })) };
    case "scan": {
      const [prefix, start, end] = [c.prefix, c.start, c.end].map(bytes);
      const entries = await all(
        kv.scan({ prefix, start, end, match: c.match, reverse: c.reverse }),
      );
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
    case "values": {
      const entries = [];
      while (!(entries.length ? entries.at(-1).isUpdate : watcher.isCurrent)) {
        entries.push((await watcher.next()).value);
      }
      if (!watcher.isCurrent) throw new Error("isCurrent and isUpdate differ");
      return { entries: entries.map(shown) };
    }
    case "next":
      return shown((await watcher.next()).value);
  }
}

async function answer(call) {
  try {
    return await execute(call);
  } catch (error) {
    if (error instanceof KvError) return failure(error);
    throw error;
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const call = JSON.parse(line);
  const result = answer(call);
  console.log(JSON.stringify(call.in_background ? {} : await result));
}
await nc?.close();
