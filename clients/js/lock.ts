// The lock. bus_kv/coordination/DESIGN.md has its keys and steps, which the clients of all languages follow.
import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { KvError } from "./index.js";
import type { CallOptions, Op, Revision } from "./index.js";

/**
 * `ttl` is the time in ms after which the lock of a dead holder is free (default: 10,000).
 * `timeout` limits the wait, in ms: 0 only tries, and the default is no limit. `signal` ends the
 * wait, but not the holding.
 */
export type LockOptions = { ttl?: number; timeout?: number; signal?: AbortSignal };

/** A held lock. Pass it among the reads of `txn`, and that commits only while the lock is held. */
export type Lock = {
  /** Greater than that of every earlier holder. */
  readonly token: number;
  readonly keyspace: string;
  readonly key: string;
  readonly revision: Revision;
  /** Aborts with LOCK_LOST before the lock can expire, and when it is released. */
  readonly signal: AbortSignal;
  /** Throws LOCK_LOST unless the lock is held. It reads the clock, so it is right after a pause. */
  check(): void;
  /** Gives up the lock. This never fails: a lock that is not deleted expires. */
  release(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
};

type Fields = Record<string, any>;
/** Sends one request at quorum, in a message of its own. Rejects with KvError. */
type Send = (verb: string, body: Fields, ops: Op[], opts: CallOptions) => Promise<Fields>;

const [COUNTER, PAUSED] = ["_lock/counter", "_lock/paused"];
const NUMBERS_PER_EPOCH = 1_000_000;
const FOREVER_MS = 3_162_240_000_000;
const PLACE_TTL_MS_MAX = 5000;
const RELEASE_MS = 2000;
/** The least time that a lock with a timeout waits for each reply. */
const REPLY_MS = 1000;
/** A caller whose time is up still gets this many rounds that do not wait. A free lock takes two. */
const ROUNDS_MIN = 5;

/** One acquisition of a lock. */
export class Contender {
  #id = randomBytes(16).toString("hex");
  #prefix: string;
  #holder: string;
  #ttl: number;
  #deadline: number;
  #isTimed: boolean;
  #signal?: AbortSignal;
  #place = "";
  /** Keeps the place. Undefined unless the place was written and may still exist. */
  #queued?: Refresher;
  #hasClaimed = false;
  /** Whether the newest look has found someone else who holds the lock, or is ahead. */
  #isBlocked = false;

  constructor(
    private send: Send,
    private keyspace: string,
    private name: string,
    { ttl = 10_000, timeout = Infinity, signal }: LockOptions,
  ) {
    if (typeof name !== "string" || !name || Buffer.byteLength(name) > 1000) {
      throw new TypeError("the name of a lock must be a string of 1 to 1,000 bytes");
    }
    if (!(Number.isInteger(ttl) && ttl >= 100)) throw new TypeError("ttl must be 100 ms or more");
    if (!(timeout >= 0)) throw new TypeError("timeout must be 0 ms or more");
    this.#prefix = `_lock/${name.replaceAll("%", "%25").replaceAll("/", "%2F")}/`;
    this.#holder = `${this.#prefix}holder`;
    [this.#ttl, this.#deadline, this.#signal] = [ttl, performance.now() + timeout, signal];
    this.#isTimed = timeout > 0 && timeout < Infinity;
  }

  /** The options for a request that is sent now. */
  get #opts(): CallOptions {
    const left = Math.min(Math.max(this.#deadline - performance.now(), REPLY_MS), 10_000);
    return { signal: this.#signal, timeout: this.#isTimed ? left : undefined };
  }

  async acquire(): Promise<Lock> {
    try {
      for (let lateRounds = 0; lateRounds < ROUNDS_MIN; lateRounds += Number(this.#isLate())) {
        try {
          const lock = await this.#round();
          if (lock) return lock;
        } catch (error: any) {
          this.#signal?.throwIfAborted();
          const passes = error.retry || error.definite === false || error.code === "CURSOR_TOO_OLD";
          if (!passes) throw error;
          if (this.#isLate()) throw this.#isBlocked ? this.#timeout() : error;
          await sleep(50);
        }
      }
      throw this.#timeout();
    } catch (error) {
      await atMost(REPLY_MS, this.#leave());
      throw error;
    }
  }

  /** Looks at the keys, and takes the one step that they call for. */
  async #round(): Promise<Lock | undefined> {
    const holder = await this.#do({ op: "get", key: this.#holder });
    this.#isBlocked = holder.found && !this.#isOwn(holder);
    if (this.#isOwn(holder)) return this.#confirm(revisionOf(holder));
    if (holder.found && this.#isLate()) throw this.#timeout();
    if (!this.#queued?.isKept()) {
      await this.#enqueue();
      // A claim may have committed since the look, but none can from now on.
      if (this.#hasClaimed) return;
    }
    const blocker = (await this.#placeAhead()) ?? (holder.found && Buffer.from(this.#holder));
    this.#isBlocked = Boolean(blocker);
    await (blocker ? this.#waitUntilGone(blocker) : this.#claim());
  }

  /** Takes a place. A waiter that has lost its place keeps its ticket. */
  async #enqueue() {
    if (!this.#place) {
      const ticket = String(await this.#draw());
      this.#place = `${this.#prefix}queue/${ticket.padStart(20, "0")}-${this.#id}`;
    }
    const [ttl, sent] = [Math.min(this.#ttl, PLACE_TTL_MS_MAX), stopwatch()];
    const put = await this.#do({ op: "put", key: this.#place, value: "", ttl });
    this.#queued = new Refresher(this.send, this.#place, revisionOf(put), ttl, sent);
  }

  /** Returns a ticket or token that is greater than all earlier ones of the keyspace. */
  async #draw() {
    const count = await this.#do({ op: "incr", key: COUNTER, ttl: FOREVER_MS });
    return sum(COUNTER, count, count.version[0] * NUMBERS_PER_EPOCH);
  }

  async #placeAhead(): Promise<Uint8Array | undefined> {
    const range = { start: `${this.#prefix}queue/`, end: this.#place };
    const body: Fields = { ...range, reverse: true, limit: 1, keys_only: true };
    while (body.cursor !== null) {
      const page = await this.send("scan", body, [], this.#opts);
      if (page.items.length) return page.items[0].key;
      body.cursor = page.cursor;
    }
  }

  /** Watches a key until it is gone. Returns earlier if the own place is. */
  async #waitUntilGone(key: Uint8Array) {
    const body: Fields = { key, values: true, keys_only: true };
    for (let exists = false; this.#queued!.isKept();) {
      const page = await this.send("changes", body, [], this.#opts);
      if (page.changes.length) exists = page.changes.at(-1).op === "put";
      if (page.current && !exists) return;
      const left = Math.ceil(this.#deadline - performance.now());
      if (left <= 0) throw this.#timeout();
      [body.cursor, body.wait_ms] = [page.cursor, Math.min(left, this.#ttl, 2000)];
    }
  }

  /** Tries to become the holder. The next look tells the outcome, even if the reply is lost. */
  async #claim() {
    const reads = [
      { key: this.#holder, version: null },
      { key: this.#place, version: this.#queued!.revision.split(".").map(Number) },
    ];
    const ops: Op[] = [
      { op: "put", key: this.#holder, value: `- ${this.#id} `, ttl: this.#ttl },
      { op: "delete", key: this.#place },
    ];
    this.#hasClaimed = true;
    try {
      await this.send("txn", { reads }, ops, this.#opts);
      this.#queued!.end("it has served");
      this.#queued = undefined;
    } catch (error: any) {
      this.#queued!.end("it may have expired, or the claim may have deleted it");
      if (error.code !== "CONFLICT") throw error;
    }
  }

  /** Draws a token, and writes it to the holder key. If that is unchanged, nobody held it between. */
  async #confirm(claimed: Revision): Promise<Lock | undefined> {
    if (this.#queued) await this.#dequeue(this.#opts);
    if ((await this.#do({ op: "get", key: PAUSED })).found) {
      const message = "a restore is replacing the keyspace of the lock; try again in a moment";
      throw new KvError({ code: "SHARD_UNAVAILABLE", message, retry: true });
    }
    const oldKey = `${this.#prefix}token`; // exists if a client of release 0.3.0 has used the name
    const old = await this.#do({ op: "get", key: oldKey });
    const token = Math.max(await this.#draw(), old.found ? sum(oldKey, old, 1) : 0);
    const keep: Op = { op: "put", key: oldKey, value: `${token}`, ttl: FOREVER_MS };
    if (old.found && !(await this.#writeAt(revisionOf(old), keep))) return;
    const [key, ttl, sent] = [this.#holder, this.#ttl, stopwatch()]; // the time counts from here
    const grant: Op = { op: "put", key, value: `${token} ${this.#id} `, ttl };
    const revision = await this.#writeAt(claimed, grant);
    if (!revision || sent() > ttl / 2) return; // the caller would begin with little time left
    const refresher = new Refresher(this.send, key, revision, ttl, sent);
    const check = () => void (refresher.isKept() || refresher.signal.throwIfAborted());
    const release = async () => {
      refresher.end("it was released");
      await atMost(RELEASE_MS, this.#leave(revision));
    };
    const { signal } = refresher;
    const read = { keyspace: this.keyspace, key, revision };
    return { ...read, token, signal, check, release, [Symbol.asyncDispose]: release };
  }

  async #dequeue(opts: CallOptions) {
    this.#queued?.end("the waiter has left");
    await this.#do({ op: "delete", key: this.#place }, opts);
    this.#queued = undefined;
  }

  /** Releases the lock that has this revision, or without one leaves the queue. */
  async #leave(revision?: Revision) {
    // A claim requires the place, so none commits after this.
    if (this.#place && !revision) await this.#dequeue({});
    for (const key = this.#holder; this.#hasClaimed;) {
      if (revision && (await this.#writeAt(revision, { op: "delete", key }, {}))) return;
      // A write without a reply, or a restore, may have given the key another revision.
      const holder = await this.#do({ op: "get", key }, {});
      if (!this.#isOwn(holder)) return;
      revision = revisionOf(holder);
      // The restore's copy is the one to delete.
      while ((await this.#do({ op: "get", key: PAUSED }, {})).found) await sleep(50);
    }
  }

  /** Returns the revision of a write, or nothing if its key is not at the given revision. */
  async #writeAt(previousSeq: Revision, op: Op, opts = this.#opts) {
    try {
      return revisionOf(await this.#do({ ...op, previousSeq }, opts));
    } catch (error: any) {
      if (error.code !== "PRECONDITION_FAILED") throw error;
    }
  }

  #isOwn(holder: Fields) {
    return textOf(holder).split(" ", 2)[1] === this.#id;
  }

  #do(op: Op, opts = this.#opts) {
    return this.send(op.op, {}, [op], opts);
  }

  #isLate() {
    return performance.now() >= this.#deadline;
  }

  #timeout() {
    const message = `the lock "${this.name}" is held or awaited by someone else; try again later`;
    return new KvError({ code: "LOCK_TIMEOUT", message });
  }
}

/** Keeps a key alive, and decides when it counts as lost. That is final. */
class Refresher {
  #ended = new AbortController();
  readonly signal = this.#ended.signal;

  /** `age` returns the ms since the newest successful refresh was sent. */
  constructor(
    private send: Send,
    private key: string,
    readonly revision: Revision,
    private ttl: number,
    private age: () => number,
  ) {
    this.#run();
  }

  isKept(): boolean {
    if (this.age() >= 0.9 * this.ttl) this.end("no refresh has succeeded in time");
    return !this.signal.aborted;
  }

  end(why: string) {
    const message = `${this.key} is not held: ${why}; begin again`;
    this.#ended.abort(new KvError({ code: "LOCK_LOST", message }));
  }

  async #run() {
    for (let tried = () => Infinity; this.isKept();) {
      const untilDue = () => Math.max(this.ttl / 4 - this.age(), this.ttl / 10 - tried());
      if (untilDue() <= 0) this.#refresh((tried = stopwatch()));
      // Timers stop while the machine is suspended, so no sleep is long.
      const pause = Math.min(untilDue(), 0.9 * this.ttl - this.age(), 1000);
      await sleep(Math.max(pause, 1), undefined, { ref: false });
    }
  }

  async #refresh(sent: () => number) {
    const op: Op = { op: "refresh", key: this.key, previousSeq: this.revision, ttl: this.ttl };
    try {
      await this.send("refresh", {}, [op], { timeout: Math.min(this.ttl / 2, 10_000) });
      if (this.isKept() && sent() < this.age()) this.age = sent;
    } catch (error: any) {
      if (error.code === "PRECONDITION_FAILED")
        this.end("it has expired, or someone has changed it");
    }
  }
}

/** Waits for work whose failure does no harm. After this time it goes on in the background. */
async function atMost(ms: number, work: Promise<void>) {
  await Promise.race([work.catch(() => {}), sleep(ms, undefined, { ref: false })]);
}

/** Adds to the number that a key has. */
function sum(key: string, reply: Fields, more: number) {
  const total = Number(textOf(reply)) + more;
  if (/^\d+$/.test(textOf(reply)) && Number.isSafeInteger(total)) return total;
  const message = `${key} is not a number below 2^53: put the last token there`;
  throw new KvError({ code: "PRECONDITION_FAILED", message });
}

/** Returns a function for the ms since now. Only the system clock counts a suspension. */
function stopwatch() {
  const [steady, system] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - steady, Date.now() - system);
}

const textOf = (reply: Fields) => Buffer.from(reply.value ?? "").toString();
const revisionOf = (reply: Fields): Revision => reply.version.join(".");
