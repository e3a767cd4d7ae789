// A client for bus_kv, with the names and habits of NATS KV's client.
// The rules J1 to J12 are in docs/invariants.md.
import { isUtf8 } from "node:buffer";
import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import type { NatsConnection, Payload } from "@nats-io/nats-core";
import * as cbor from "cborg";
import { Contender } from "./lock.js";
import type { Lock, LockOptions } from "./lock.js";
import { Router } from "./route.js";
import type { Outcome, Route } from "./route.js";

export type { Lock, LockOptions };

/** Identifies one write of a key. It is opaque: compare it only for equality. */
export type Revision = string;
/** `timeout` is the time in ms for which a call retries. A `signal` ends the call sooner. */
export type CallOptions = { timeout?: number; signal?: AbortSignal };
/** `ttl` is in ms. With `previousSeq` the key must be at that revision, or absent if it is null. */
export type WriteOptions = { ttl?: number; previousSeq?: Revision | null };
/** An incr fails with PRECONDITION_FAILED unless these hold. Its `info.reason` is "bounds" or "absent". */
export type IncrOptions = {
  minimum?: number | bigint;
  maximum?: number | bigint;
  ifExists?: boolean;
};
/** The defaults: root "bkv", the keyspace's consistency level, 10,000 ms, and batching. */
export type KvOptions = {
  /** History, the oplog and the console show it with the writes of this client. */
  name?: string;
  root?: string;
  consistency?: "one" | "quorum" | "all";
  timeout?: number;
  batching?: boolean;
};
export type Op = WriteOptions & { key: Payload } & (
    | { op: "get" | "purge" | "touch" | "refresh" }
    | { op: "put"; value: Payload; previous?: boolean }
    | { op: "delete"; previous?: boolean }
    | ({ op: "incr"; by?: number | bigint } & IncrOptions)
  );
type InKeyspace = { keyspace?: string };
export type Read = InKeyspace & { key: Payload; revision: Revision | null };
/** The result of an operation. A write has `found` if the key existed, and then any `previous` value. */
export type Result = Partial<KvEntry> & { found: boolean; previous?: Uint8Array; error?: KvError };
/** The range includes `start` and excludes `end`. */
export type ScanOptions = {
  prefix?: Payload;
  start?: Payload;
  end?: Payload;
  /** Up to 64 patterns. As in NATS, dots separate tokens, "*" is one token, and ">" the rest. */
  match?: Payload | Payload[];
  reverse?: boolean;
};
/** One key, any prefix followed by ">", or patterns as in `ScanOptions.match`. */
export type KeyFilter = string | string[];
/** `resumeFrom` is the `cursor` of an entry. */
export type WatchOptions = {
  key?: KeyFilter;
  include?: "" | "updates";
  headers_only?: boolean;
  ignoreDeletes?: boolean;
  resumeFrom?: string;
  details?: boolean;
};

type CountOptions = WriteOptions & IncrOptions & CallOptions;
type Fields = Record<string, any>;
type Waiter = { deadline: number; isDone?: boolean; finish(result: Fields): void };
type Message = {
  id: string;
  isWrite: boolean;
  ops: Fields[];
  waiters: Waiter[];
  bytes: number;
  route?: Route;
};
type Kind = "gets" | "refreshes" | "writes";
/** `open` still takes operations. `newest` resolves when the next message may be sent. */
type SendQueue = { open?: Message; newest?: Promise<unknown> };

const INDEFINITE = ["OUTCOME_UNKNOWN", "CONSISTENCY_NOT_MET", "INTERNAL", "SUM_TOO_LARGE"];
const INVALID = ["MALFORMED_REQUEST", "KEY_TOO_LARGE", "VALUE_TOO_LARGE"];
const FINAL = [
  ...INVALID,
  ...INDEFINITE,
  undefined,
  "PRECONDITION_FAILED",
  "CONFLICT",
  "QUOTA_EXCEEDED",
];
const OPERATIONS: Fields = { delete: "DEL", expire: "PURGE", purge: "PURGE" };
const [BULK_BYTES, WINDOW_BYTES] = [16 << 10, 4 << 20];
const [POLL_MS_MIN, POLL_MS_MAX, POLL_MS_EACH] = [2000, 30_000, 8];
const CBOR = { ignoreUndefinedProperties: true, mapSorter: undefined };

/** A failure with a code of docs/reference/errors.md. `definite` means that nothing was or will be written. */
export class KvError extends Error {
  readonly name = "KvError";
  readonly code: string;
  readonly definite: boolean;
  /** Whether a later call may succeed. This one has retried until its timeout. */
  readonly retry: boolean;
  /** After CONSISTENCY_NOT_MET, the revision of the write. */
  readonly revision?: Revision;
  /** The other fields of the failure, such as the `cursor` of CURSOR_TOO_OLD. */
  readonly info: Fields;
  constructor({ code, message, retry = false, ...info }: Fields) {
    super(`${code}: ${message}`);
    [this.code, this.retry, this.revision, this.info] = [code, retry, revisionOf(info), info];
    this.definite = !INDEFINITE.includes(code);
  }
}

/**
 * A value or a change. An expiry is a PURGE too. `expiresAt` is in ms since 1970. `created` is the time
 * of the write; a value from before the upgrade from 0.3.0 has none. `info` has the other fields of
 * the reply, such as `shard`.
 */
export type KvEntry = ReturnType<typeof entryOf>;
/** `isUpdate` is true from the last initial value on. */
export type KvWatchEntry = KvEntry & { isUpdate: boolean; cursor: string };

/** Opens keyspaces as NATS KV's `Kvm` opens buckets. */
export class Kvm {
  constructor(private nc: NatsConnection) {}
  open(keyspace: string, options?: KvOptions): Promise<KV> {
    return connect(this.nc, keyspace, options);
  }
}

/** Returns a client that uses `nc`. Rejects unless the keyspace can be read. */
export async function connect(nc: NatsConnection, keyspace = "default", options?: KvOptions) {
  if (!/^[\w-]{1,64}$/.test(keyspace)) throw new TypeError(`"${keyspace}" cannot be a keyspace`);
  return KV.open(nc, keyspace, options);
}

/** A client for one keyspace. Calls reject with KvError, or TypeError for a wrong argument. */
export class KV {
  #name: string;
  #number = 0;
  #root: string;
  #router: Router;
  /** By the kind of their messages, and the group that they are sent to. */
  #queues = new Map<string, SendQueue>();
  #window = new SendWindow();
  /** The polls of watches that wait for changes. */
  #polls = { count: 0 };
  /** By key, the cancel requests that precede its next write (J6). */
  #abandoned = new Map<string, Fields[]>();

  constructor(
    private nc: NatsConnection,
    private keyspace: string,
    private options: KvOptions = {},
  ) {
    const { name } = options;
    if (name !== undefined && !/^[\w.-]{1,31}$/.test(name)) {
      throw new TypeError("name must have 1 to 31 letters, digits, _, . and -");
    }
    this.#name = (name ? `${name}@` : "") + randomBytes(16).toString("hex");
    this.#root = options.root ?? "bkv";
    const ask = (subject: string, data: Uint8Array) =>
      this.#request("", `${this.#root}.${subject}.${keyspace}`, data, false, 2000);
    const askMap = async (data: Uint8Array) => (await ask("map", data)).reply;
    const map = async () => whole(await askMap(cbor.encode({ cached: true })), askMap);
    const probe = (shard: string) => ask(`shard.${shard}.get`, cbor.encode({ key: bytesOf("\0") }));
    this.#router = new Router({ map, probe }, keyspace, options.consistency);
  }

  /** Use `connect` or `Kvm` instead. */
  static async open(nc: NatsConnection, keyspace: string, options?: KvOptions) {
    const kv = new KV(nc, keyspace, options);
    await kv.get("\0").catch((error) => error.code === "NO_SHARD" || Promise.reject(error));
    await kv.#router.started();
    return kv;
  }

  /** Reads a key. Returns null if it is absent. */
  async get(key: Payload, opts?: CallOptions): Promise<KvEntry | null> {
    const reply = await this.#do({ op: "get", key }, opts);
    return reply.found ? entryOf(reply) : null;
  }

  /** Writes a key and returns its new revision. */
  async put(key: Payload, value: Payload, opts?: WriteOptions & CallOptions): Promise<Revision> {
    return revisionOf(await this.#do({ ...opts, op: "put", key, value }, opts))!;
  }

  /** Writes a key that is absent. Otherwise it fails with PRECONDITION_FAILED. */
  create(key: Payload, value: Payload, opts?: WriteOptions & CallOptions) {
    return this.update(key, value, null, opts);
  }

  /** Writes a key that is at this revision. Otherwise it fails with PRECONDITION_FAILED. */
  update(key: Payload, value: Payload, at: Revision | null, opts?: WriteOptions & CallOptions) {
    if (opts && typeof opts !== "object") throw new TypeError("give options as { ttl, timeout }");
    return this.put(key, value, { ...opts, previousSeq: at ?? null });
  }

  /** Removes a key, and returns whether it existed. */
  async delete(key: Payload, opts?: WriteOptions & CallOptions): Promise<boolean> {
    return (await this.#do({ ...opts, op: "delete", key }, opts)).found;
  }

  /** Removes a key with its past values, even if it is absent. Returns whether it existed. */
  async purge(key: Payload, opts?: WriteOptions & CallOptions): Promise<boolean> {
    return (await this.#do({ ...opts, op: "purge", key }, opts)).found;
  }

  /**
   * Adds to a decimal integer and returns the sum. It is a bigint if `by` is one, or if a number
   * cannot hold it exactly. `ttl` applies only to a new counter.
   */
  incr(key: Payload, by?: number, opts?: CountOptions): Promise<number | bigint>;
  incr(key: Payload, by: bigint, opts?: CountOptions): Promise<bigint>;
  async incr(key: Payload, by: number | bigint = 1, opts?: CountOptions) {
    const { value, version } = await this.#do({ ...opts, op: "incr", key, by }, opts);
    const message = "the increment is applied, but its sum did not fit into the reply; get the key";
    if (!value) throw new KvError({ code: "SUM_TOO_LARGE", message, version });
    const sum = BigInt(bufferOf(value).toString());
    return typeof by === "bigint" || !Number.isSafeInteger(Number(sum)) ? sum : Number(sum);
  }

  /** Sets the `ttl` of a key, or removes it if none is given. Returns null for an absent key. */
  async touch(key: Payload, opts?: WriteOptions & CallOptions): Promise<Revision | null> {
    return revisionOf(await this.#do({ ...opts, op: "touch", key }, opts)) ?? null;
  }

  /**
   * Keeps a key that is at this revision for at least `ttl` ms more. The revision stays, and no
   * watch is told. Otherwise, also after the key has expired, it fails with PRECONDITION_FAILED.
   */
  async refresh(key: Payload, at: Revision, opts: { ttl: number } & CallOptions) {
    return revisionOf(await this.#do({ ...opts, op: "refresh", key, previousSeq: at }, opts))!;
  }

  /**
   * Executes one operation and returns its whole result, such as the `previous` of a put or delete
   * with `previous: true`, or the `value` and `expiresAt` of an incr.
   */
  async execute(op: Op, opts?: CallOptions): Promise<Result> {
    return resultOf(await this.#do(op, opts));
  }

  /**
   * Deletes all keys, including those of locks, and returns their number. It is not atomic.
   * `confirm` must be the name of the keyspace. Each key gets a `delete`, so J6 keeps its order.
   */
  async clear(confirm: string, opts?: CallOptions): Promise<number> {
    if (confirm !== this.keyspace) {
      const message = `this would clear keyspace ${this.keyspace}, but confirm is "${confirm}"`;
      throw new KvError({ code: "MALFORMED_REQUEST", message });
    }
    let deleted = 0;
    for (let cursor; cursor !== null;) {
      const body = { cursor, limit: 1000, keys_only: true, consistency: "quorum" };
      const page = checked(await this.#call("scan", body, [], opts));
      const deletes = page.items.map(({ key }: Fields) => this.delete(key, opts));
      for (const result of await Promise.allSettled<boolean>(deletes)) {
        if (result.status === "rejected") throw result.reason;
        deleted += Number(result.value);
      }
      cursor = page.cursor;
    }
    return deleted;
  }

  /**
   * Waits for a lock, in order of arrival, and keeps it alive until `release`. Rejects with
   * LOCK_TIMEOUT, or with the reason of the signal. Then nothing is held or queued.
   */
  async lock(name: string, opts: LockOptions = {}): Promise<Lock> {
    const send = async (verb: string, body: Fields, ops: Op[], call: CallOptions) =>
      checked(await this.#call(verb, { ...body, consistency: "quorum" }, ops, call));
    return new Contender(send, this.keyspace, name, opts).acquire();
  }

  /** Iterates over keys in order. */
  async keys(filter: KeyFilter = ">", opts?: CallOptions): Promise<AsyncIterable<string>> {
    const { key, ...others } = filterOf(filter);
    const range = key ? { start: key, end: Buffer.concat([key, Buffer.of(0)]) } : others;
    const entries = this.scan({ ...opts, ...range, keysOnly: true });
    return (async function* () {
      for await (const entry of entries) yield entry.key;
    })();
  }

  /** Iterates over entries in key order. Each page is a snapshot, and has its own timeout. */
  async *scan(opts: ScanOptions & CallOptions & { keysOnly?: boolean } = {}) {
    const body: Fields = { limit: 1000, reverse: opts.reverse, keys_only: opts.keysOnly };
    for (const name of ["prefix", "start", "end"] as const) {
      if (opts[name] !== undefined) body[name] = bytesOf(opts[name]);
    }
    if (opts.match !== undefined) body.match = [opts.match].flat().map((own) => bytesOf(own));
    while (body.cursor !== null) {
      const page = checked(await this.#call("scan", body, [], opts));
      yield* (page.items as Fields[]).map((item) => entryOf(item));
      body.cursor = page.cursor;
    }
  }

  /** Iterates over the newest `limit` writes of a key (default: 64), the oldest of them first. */
  async history(opts: { key: Payload; limit?: number } & CallOptions) {
    const [key, limit, entries] = [bytesOf(opts.key), opts.limit ?? 64, [] as KvEntry[]];
    for (let cursor; cursor !== null && entries.length < limit;) {
      const body = { key, cursor, limit: Math.min(limit - entries.length, 1000) };
      const page = checked(await this.#call("history", body, [], opts));
      for (const version of page.versions) entries.push(entryOf({ key, ...version }));
      cursor = page.cursor;
    }
    return (async function* () {
      yield* entries.reverse();
    })();
  }

  /** Executes independent operations in one request. Check the `error` of each result. */
  async batch(ops: Op[], opts?: CallOptions): Promise<Result[]> {
    return ops.length ? (await this.#call("batch", {}, ops, opts)).map(resultOf) : [];
  }

  /**
   * Applies all operations if every key in `reads` is still at its revision; null means absent.
   * Otherwise it applies none and fails with CONFLICT. After a retry, a result that is no longer
   * stored has an `error`, although the transaction has committed.
   *
   * A read or an operation may name another `keyspace`, as a lock does. The user then needs the
   * rights of all keyspaces.
   */
  async txn(reads: Read[], ops: (Op & InKeyspace)[], opts?: CallOptions) {
    const checks = reads.map(({ keyspace, key, revision }) => {
      return { keyspace, key: bytesOf(key), version: versionOf(revision) };
    });
    const spans = [...reads, ...ops].some(({ keyspace }) => keyspace && keyspace !== this.keyspace);
    const body = { reads: checks, keyspace: spans ? this.keyspace : undefined };
    const reply = checked(await this.#call("txn", body, ops, opts));
    return (reply.results as Fields[]).map(resultOf);
  }

  /**
   * Iterates over the current values and then over every change, until `stop` or a failure such
   * as CURSOR_TOO_OLD. It outlasts any outage. A resumed watch misses no later change, but may
   * repeat some up to the entry of its cursor.
   *
   * `isCurrent` says whether all initial values are delivered. If none exists, it is true at once.
   * `lagMs` is how far the latest reply was behind the newest change.
   */
  async watch(opts: WatchOptions = {}) {
    if ("resumeFromRevision" in opts) throw new TypeError("give an entry's cursor as resumeFrom");
    if (opts.include && opts.include !== "updates") {
      throw new TypeError('to include the history, give resumeFrom: "beginning"');
    }
    const flags = { values: !opts.include, keys_only: opts.headers_only, details: opts.details };
    const body = { ...filterOf(opts.key ?? ">"), ...flags, limit: 1000 };
    const stopped = new AbortController();
    let [cursor, hasValues, lagMs] = [opts.resumeFrom, false, 0];
    let hasInitial = false;
    const received: KvWatchEntry[] = [];

    /** Appends the entries of the next reply to `received`, and returns the reply. */
    const poll = async (wait_ms: number, timeout?: number) => {
      const call = { signal: stopped.signal, timeout };
      const [page] = await this.#call("changes", { ...body, cursor, wait_ms }, [], call);
      if (page.code) return page;
      for (const change of page.changes) {
        // Only the last change may skip the whole page.
        const own = change === page.changes.at(-1) ? page.cursor : (page.from ?? cursor);
        const entry = { ...entryOf(change), isUpdate: page.current && "time" in change };
        hasInitial ||= !("time" in change);
        if (!opts.ignoreDeletes || change.op === "put") received.push({ ...entry, cursor: own });
      }
      [cursor, hasValues, lagMs] = [page.cursor, page.current, page.lag_ms];
      const lastValue = received.filter((entry) => !entry.isUpdate).at(-1);
      if (hasValues && lastValue) lastValue.isUpdate = true;
      return page;
    };

    while (!hasValues && !received.length) checked([await poll(0)]);
    let isCurrent = hasValues && !hasInitial;
    const polls = this.#polls;
    async function* changes() {
      for (let failure: KvError | undefined; !stopped.signal.aborted;) {
        // An entry waits until a reply shows whether it is the last initial value.
        for (const entry of received.splice(0, received.length - (hasValues || failure ? 0 : 1))) {
          if (stopped.signal.aborted) return;
          isCurrent ||= entry.isUpdate;
          yield entry;
        }
        if (failure) throw failure;
        // The more polls wait, the longer each does, so that their renewals cost the nodes little.
        const waitMs = Math.min(Math.max(++polls.count * POLL_MS_EACH, POLL_MS_MIN), POLL_MS_MAX);
        const page = await poll(waitMs, waitMs + 8000).finally(() => polls.count--);
        if (page.code && !page.retry) failure = new KvError(page);
      }
    }
    return Object.defineProperties(Object.assign(changes(), { stop: () => stopped.abort() }), {
      isCurrent: { get: () => isCurrent },
      lagMs: { get: () => lagMs },
    }) as AsyncGenerator<KvWatchEntry> & { stop(): void; isCurrent: boolean; lagMs: number };
  }

  /** Executes one operation. Repeats it alone if the mistake may be another caller's (J5). */
  async #do(op: Op, opts?: CallOptions): Promise<Fields> {
    // The previous values of other callers could fill a shared reply.
    const results = await this.#call("previous" in op && op.previous ? op.op : "", {}, [op], opts);
    const isInvalid = INVALID.includes(results[0].code);
    return checked(isInvalid ? await this.#call(op.op, {}, [op], opts) : results);
  }

  /**
   * Returns the reply to a request, or for a batch the result of each operation. Without a verb,
   * its operation may share a message with those of other callers (J4).
   */
  async #call(verb: string, body: Fields, ops: Op[], opts: CallOptions = {}): Promise<Fields[]> {
    const { signal, timeout = this.options.timeout ?? 10_000 } = opts;
    if (!(timeout > 0 && timeout < 2 ** 31)) throw new TypeError("timeout must be 1 to 2^31 ms");
    const deadline = performance.now() + timeout;
    const encoded = ops.map(encode);
    const bytes = encoded.reduce((sum, op) => sum + op.key.length + (op.value?.length ?? 0), 400);
    const written = encoded.filter(({ op }) => op !== "get");
    const count = verb === "batch" ? ops.length : 1;
    const notSent = (why: string) => Array(count).fill(noReply(false, why));
    const changed = this.#abandoned.size ? encoded.filter(({ op }) => changesKey(op)) : [];
    for (const key of changed.map(({ key }): string => key.toString("latin1"))) {
      const cancels = this.#abandoned.get(key);
      for (const cancel of cancels ?? []) {
        const rest = { signal, timeout: Math.max(1, deadline - performance.now()) };
        const [reply] = await this.#call("cancel", cancel, [], rest);
        if (reply.retry) return notSent(reply.message);
      }
      if (this.#abandoned.get(key) === cancels) this.#abandoned.delete(key);
    }
    if (signal?.aborted) return notSent("the call was aborted");

    const isWrite = written.length > 0;
    const kind = written.some(({ op }) => changesKey(op)) ? "writes" : "refreshes";
    const route = verb === "txn" ? undefined : this.#router.routeOf(encoded);
    const message = this.#messageFor(verb, body, isWrite ? kind : "gets", bytes, route);
    const [first, waiters] = [message.waiters.length, [] as Waiter[]];
    const pending = Array.from({ length: count }, () => {
      return new Promise<Fields>((finish) => waiters.push({ deadline, finish }));
    });
    message.ops = message.ops.concat(encoded);
    waiters.forEach((waiter) => message.waiters.push(waiter));
    const giveUp = () => waiters.forEach((w) => settle(w, noReply(isWrite, "the call has ended")));
    const timer = setTimeout(giveUp, deadline - performance.now());
    signal?.addEventListener("abort", giveUp);
    const results = await Promise.all(pending);
    clearTimeout(timer);
    signal?.removeEventListener("abort", giveUp);

    for (const [i, { op, key }] of encoded.entries()) {
      const result = results[Math.min(i, count - 1)];
      if (op === "get" || result.code !== "OUTCOME_UNKNOWN") continue;
      result.request_id = message.id;
      if (!changesKey(op)) continue;
      const target = verb === "txn" ? this.#decidingKeyOf(written) : { key, index: first + i };
      const cancel = { ...target, request_id: message.id };
      const name = key.toString("latin1");
      this.#abandoned.set(name, [...(this.#abandoned.get(name) ?? []), cancel]);
    }
    return results;
  }

  /** Returns the key that decides a transaction: the lowest one in its first keyspace. */
  #decidingKeyOf(written: Fields[]): Fields {
    const keyspaceOf = (op: Fields): string => op.keyspace ?? this.keyspace;
    const [first] = written.map(keyspaceOf).sort();
    const keys = written.filter((op) => keyspaceOf(op) === first).map((op) => op.key);
    const [key] = keys.sort(Buffer.compare);
    return first === this.keyspace ? { key } : { key, keyspace: first };
  }

  /** Returns the open message if the call may join it. Otherwise schedules a new one (J4). */
  #messageFor(verb: string, body: Fields, kind: Kind, bytes: number, route?: Route): Message {
    const isShared = !verb && this.options.batching !== false;
    const name = kind + (route?.group ?? "");
    if (!this.#queues.has(name)) this.#queues.set(name, {});
    const queue = isShared ? this.#queues.get(name)! : {};
    const room = Math.min(this.nc.info?.max_payload ?? 0, 2 ** 20) / 2;
    if (queue.open && queue.open.bytes + bytes <= room) {
      queue.open.bytes += bytes;
      return queue.open;
    }
    const id = `${this.#name}:${++this.#number}`;
    const message = { id, isWrite: kind !== "gets", ops: [], waiters: [], bytes, route };
    queue.open = message;
    const sent = Promise.resolve(queue.newest).then(() => {
      if (queue.open === message) queue.open = undefined;
      const send = () => this.#send(message, verb, body);
      const isBulk = kind === "writes" && message.bytes > BULK_BYTES;
      return isBulk ? this.#window.run(message.bytes, send) : send();
    });
    if (isShared) queue.newest = Promise.race([sent, sleep(5)]);
    return message;
  }

  /** Repeats a message while a caller waits for a result that another attempt can bring (J1). */
  async #send({ id, isWrite, ops, waiters, route }: Message, verb: string, body: Fields) {
    body = { request_id: id, consistency: this.options.consistency, ...body };
    if (ops.length === 1 && verb !== "batch" && verb !== "txn") {
      [verb, body] = [ops[0].op, { ...body, ...ops[0], op: undefined }];
    } else if (ops.length > 0) [verb, body] = [verb || "batch", { ...body, ops }];
    const data = cbor.encode(body, CBOR);
    // A subject with a keyspace admits no other. A read-only user may send a batch only to `.read`.
    const onlyReads = !isWrite && (verb === "batch" || verb === "txn");
    const scope = body.keyspace ? "" : `.${this.keyspace}${onlyReads ? ".read" : ""}`;
    for (let tries = 0, inDoubt = false; waiters.some((w) => !w.isDone); tries++) {
      const timeout = (tries ? 2000 : 1000) + Math.max((body.wait_ms ?? 0) - POLL_MS_MIN, 0);
      const request = (prefix: string, data: Uint8Array) =>
        this.#request(verb, `${prefix}.${verb}${scope}`, data, isWrite, timeout);
      const attempt = (data: Uint8Array, to?: Route) => this.#attempt(request, data, to);
      const reply = await whole(await attempt(data, tries ? undefined : route), attempt);
      const results: Fields[] = (verb === "batch" && reply.results) || waiters.map(() => reply);
      const pause = Math.min(25 * 2 ** tries, 500);
      const next = performance.now() + pause;
      const again = waiters.some((w, i) => !w.isDone && results[i]?.retry && w.deadline > next);
      for (const [i, waiter] of waiters.entries()) {
        const result = results[i] ?? noReply(isWrite, "the reply is incomplete");
        const isFinal = !result.retry && FINAL.includes(result.code); // J3
        if (isFinal || (!again && !inDoubt)) settle(waiter, result);
        else if (!again) settle(waiter, noReply(true, `${result.code}: ${result.message}`));
      }
      inDoubt ||= isWrite && results.some((result) => INDEFINITE.includes(result.code));
      if (again) await sleep(pause);
    }
  }

  /** Delivers a message at most once (J2): on its route, or else on the general subject (J10). */
  async #attempt(
    request: (prefix: string, data: Uint8Array) => Promise<Outcome>,
    data: Uint8Array,
    to?: Route,
  ): Promise<Fields> {
    if (to && this.#router.isOpen(to)) {
      const outcome = await request(`${this.#root}.shard.${to.shard}`, data);
      this.#router.learn(to, outcome);
      if (outcome.miss !== "unserved" && outcome.miss !== "forbidden") return outcome.reply;
    }
    return (await request(this.#root, data)).reply;
  }

  /** Sends one request. Turns the errors of NATS into failures. */
  async #request(
    verb: string,
    subject: string,
    data: Uint8Array,
    isWrite: boolean,
    timeout: number,
  ): Promise<Outcome> {
    if (["scan", "history", "changes"].includes(verb)) timeout += 2000;
    if (verb === "txn" && data.length > 4096) timeout += 5000; // a repeat could abort it
    // A busy node takes 1.5 s, and a copy would add to its load.
    if (data.length > BULK_BYTES) timeout = Math.max(timeout, 2000);
    if (this.nc.isClosed()) {
      return { reply: { code: "CLIENT_CLOSED", message: "the connection is closed" } };
    }
    if (data.length > (this.nc.info?.max_payload ?? Infinity)) {
      const message = "the request exceeds the max_payload of NATS";
      return { reply: { code: "VALUE_TOO_LARGE", message } };
    }
    try {
      return { reply: cbor.decode((await this.nc.request(subject, data, { timeout })).data) };
    } catch (error: any) {
      const cause = error.cause ?? error;
      if (cause.name === "NoResponders") {
        return { reply: noReply(false, `no node serves ${subject}`), miss: "unserved" };
      }
      if (cause.name !== "PermissionViolationError") {
        return { reply: noReply(isWrite, cause.message), miss: "silent" };
      }
      // Without permission for the inbox, the request is executed all the same.
      const miss = cause.operation === "publish" ? "forbidden" : "silent";
      const code = isWrite && miss === "silent" ? "OUTCOME_UNKNOWN" : "FORBIDDEN";
      return { reply: { code, message: `${cause.message}; see \`bus-kv permissions\`` }, miss };
    }
  }
}

/** Bounds the bulk writes in flight, so that a refresh can pass the others (J9). */
class SendWindow {
  #bytes = 0;
  #turn = Promise.resolve();
  #onRoom = () => {};

  /** Calls `send` when there is room, in order of arrival. */
  async run(bytes: number, send: () => Promise<void>) {
    await (this.#turn = this.#turn.then(async () => {
      while (this.#bytes >= WINDOW_BYTES) await new Promise<void>((wake) => (this.#onRoom = wake));
      this.#bytes += bytes;
    }));
    try {
      await send();
    } finally {
      this.#bytes -= bytes;
      this.#onRoom();
    }
  }
}

/** Returns the reply, or fetches its slices if it is larger than a message (J7). */
async function whole(reply: Fields, attempt: (data: Uint8Array) => Promise<Fields>) {
  const slices: Uint8Array[] = [];
  while (reply.slice) {
    reply = await attempt(cbor.encode({ slice: reply.slice }));
    if (reply.code) return noReply(false, reply.message);
    slices.push(reply.data);
  }
  return slices.length ? (cbor.decode(Buffer.concat(slices)) as Fields) : reply;
}

/** A refresh changes no value or revision, so its order among the writes does not matter (J6). */
const changesKey = (op: string) => op !== "get" && op !== "refresh";

function settle(waiter: Waiter, result: Fields) {
  waiter.isDone = true;
  // The client has followed this advice of the nodes. Its caller cannot.
  const advice = /; send it again with the same request_id( to find out)?/g;
  if (result.message) result.message = result.message.replace(advice, "");
  waiter.finish(result);
}

function noReply(mayBeApplied: boolean, why: string): Fields {
  if (!mayBeApplied) return { code: "SHARD_UNAVAILABLE", message: `no reply: ${why}`, retry: true };
  return { code: "OUTCOME_UNKNOWN", message: `the write may be applied: ${why}`, retry: true };
}

function checked([reply]: Fields[]): Fields {
  if (reply.code) throw new KvError(reply);
  return reply;
}

/** Copies bytes, or encodes text. It is the inverse of `textOf`. */
function bytesOf(data: Payload): Buffer {
  if (data instanceof Uint8Array) return Buffer.from(data);
  if (typeof data !== "string")
    throw new TypeError("a key or value must be a string or a Uint8Array");
  const parts = data.split(/([\udc80-\udcff])/u);
  if (parts.length === 1) return Buffer.from(data);
  return Buffer.concat(parts.map((p, i) => Buffer.from(p, i % 2 ? "latin1" : "utf8")));
}

/** Decodes a key without loss. As in Python's file names, a byte that is not UTF-8 becomes U+DCxx. */
function textOf(key: Buffer): string {
  if (isUtf8(key)) return key.toString();
  return key.toString("latin1").replace(/[\x80-\xff][\x80-\xbf]*/g, (run) => {
    const bytes = Buffer.from(run, "latin1");
    if (isUtf8(bytes)) return bytes.toString();
    return Array.from(bytes, (byte) => String.fromCharCode(0xdc00 + byte)).join("");
  });
}

const bufferOf = (bytes: Uint8Array) => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);

/** `String` alone rounds the digits of a large number. */
const digitsOf = (n?: number | bigint) =>
  n == null ? undefined : String(Number.isInteger(n) ? BigInt(n) : n);

function encode(op: Op & InKeyspace): Fields {
  const fields: Fields = { op: op.op, key: bytesOf(op.key) };
  if (op.keyspace) fields.keyspace = op.keyspace;
  if (op.op === "put") fields.value = bytesOf(op.value);
  if (op.op === "incr") {
    [fields.by, fields.minimum, fields.maximum] = [op.by ?? 1, op.minimum, op.maximum].map(
      digitsOf,
    );
    if (op.ifExists) fields.if_exists = true;
  }
  if ("previous" in op && op.previous) fields.previous = true;
  if (op.ttl != null) fields.ttl_ms = op.ttl;
  if (op.op === "touch") fields.ttl_ms ??= null;
  if (op.previousSeq !== undefined) fields.if_version = versionOf(op.previousSeq);
  return fields;
}

/** One key or prefix needs no pattern, so it may have any bytes. No filter at all means all keys. */
function filterOf(filter: KeyFilter): { key?: Buffer; prefix?: Buffer; match?: Buffer[] } {
  const filters = [filter].flat();
  if (!filters.every((own) => typeof own === "string")) {
    throw new TypeError("the filter must be a string or an array of strings");
  }
  const [first = ">"] = filters;
  if (filters.length <= 1 && !first.split(".").includes("*")) {
    return first.endsWith(">") ? { prefix: bytesOf(first.slice(0, -1)) } : { key: bytesOf(first) };
  }
  if (filters.some((own) => /[^.]>$/.test(own))) {
    throw new TypeError('beside * or other filters, ">" must follow a dot');
  }
  return { match: filters.map((own) => bytesOf(own)) };
}

const revisionOf = (fields: Fields): Revision | undefined => fields.version?.join(".");
/** As in NATS KV, the revision 0 also means absent. */
const versionOf = (at: Revision | null) => (at ? String(at).split(".").map(Number) : null);

function entryOf({ key, value, version, time, written_at, expires_at, found, ...info }: Fields) {
  time ??= written_at;
  const [keyBytes, bytes] = [key, value].map((data) => (data ? bufferOf(data) : Buffer.alloc(0)));
  return {
    key: textOf(keyBytes),
    keyBytes: keyBytes as Uint8Array,
    value: bytes as Uint8Array,
    length: bytes.length,
    revision: revisionOf({ version })!,
    operation: (OPERATIONS[info.op] ?? "PUT") as "PUT" | "DEL" | "PURGE",
    created: time === undefined ? undefined : new Date(time),
    expiresAt: expires_at as number | undefined,
    info: info as Fields,
    string: () => bytes.toString(),
    json: <T>(): T => JSON.parse(bytes.toString()),
  };
}

function resultOf(fields: Fields): Result {
  if (fields.code) return { found: false, error: new KvError(fields) };
  const entry = entryOf(fields);
  // Only a get has a key, and only a get or an incr has a value.
  const { revision, expiresAt, info } = entry;
  const own = fields.key ? entry : { revision, expiresAt, info };
  const [value, previous] = [fields.value, fields.previous].map((data) => data && bufferOf(data));
  return { ...own, found: fields.found, value, previous };
}
