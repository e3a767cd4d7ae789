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

const FOREVER_MS = 3_162_240_000_000;
const PLACE_TTL_MS_MAX = 5000;
const LEAVE = { timeout: 2000 };
/** A caller whose time is up still gets this many rounds that do not wait. A free lock takes two. */
const ROUNDS_MIN = 5;

/** One acquisition of a lock. */
export class Contender {
  #id = randomBytes(16).toString("hex");
  #prefix: string;
  #holder: string;
  #ttl: number;
  #deadline: number;
  #opts: CallOptions;
  #place = "";
  /** Keeps the place. Undefined unless the place was written and may still exist. */
  #queued?: Keeper;
  #hasClaimed = false;

  constructor(
    private send: Send,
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
    [this.#ttl, this.#deadline, this.#opts] = [ttl, performance.now() + timeout, { signal }];
  }

  async acquire(): Promise<Lock> {
    try {
      for (let lateRounds = 0; lateRounds < ROUNDS_MIN; lateRounds += Number(this.#isLate())) {
        try {
          const lock = await this.#round();
          if (lock) return lock;
        } catch (error: any) {
          this.#opts.signal?.throwIfAborted();
          const passes = error.retry || error.definite === false || error.code === "CURSOR_TOO_OLD";
          if (!passes || this.#isLate()) throw error;
          await sleep(50);
        }
      }
      throw this.#timeout();
    } catch (error) {
      await this.#leave().catch(() => {});
      throw error;
    }
  }

  /** Looks at the keys, and takes the one step that they call for. */
  async #round(): Promise<Lock | undefined> {
    const holder = await this.#do({ op: "get", key: this.#holder });
    const [token, id] = textOf(holder).split(" ", 2);
    if (id === this.#id) return this.#confirm(Number(token), revisionOf(holder));
    if (holder.found && this.#isLate()) throw this.#timeout();
    if (!this.#queued?.isKept()) {
      await this.#enqueue();
      // A claim may have committed since the look, but none can from now on.
      if (this.#hasClaimed) return;
    }
    const blocker = (await this.#placeAhead()) ?? (holder.found && Buffer.from(this.#holder));
    await (blocker ? this.#waitUntilGone(blocker) : this.#claim());
  }

  /** Takes a place. A waiter that has lost its place keeps its ticket. */
  async #enqueue() {
    if (!this.#place) {
      const ticket = await this.#do({ op: "incr", key: `${this.#prefix}ticket`, ttl: FOREVER_MS });
      this.#place = `${this.#prefix}queue/${textOf(ticket).padStart(20, "0")}-${this.#id}`;
    }
    const [ttl, sent] = [Math.min(this.#ttl, PLACE_TTL_MS_MAX), stopwatch()];
    const put = await this.#do({ op: "put", key: this.#place, value: "", ttl });
    this.#queued = new Keeper(this.send, this.#place, revisionOf(put), ttl, sent);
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
    const key = `${this.#prefix}token`;
    const last = await this.#do({ op: "get", key });
    const token = Number(textOf(last)) + 1;
    if (last.found && !(/^\d+$/.test(textOf(last)) && Number.isSafeInteger(token))) {
      const message = `${key} is not a number below 2^53: put the last token there`;
      throw new KvError({ code: "PRECONDITION_FAILED", message });
    }
    const reads = [
      { key: this.#holder, version: null },
      { key, version: last.version ?? null },
      { key: this.#place, version: this.#queued!.revision.split(".").map(Number) },
    ];
    const ops: Op[] = [
      { op: "put", key: this.#holder, value: `${token} ${this.#id} `, ttl: this.#ttl },
      { op: "put", key, value: `${token}`, ttl: FOREVER_MS },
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

  /** Refreshes the holder key, which may be old by now. The holder's time counts from this request. */
  async #confirm(token: number, revision: Revision): Promise<Lock | undefined> {
    if (this.#queued) await this.#dequeue(this.#opts);
    const [key, ttl, sent] = [this.#holder, this.#ttl, stopwatch()];
    try {
      await this.#do({ op: "refresh", key, previousSeq: revision, ttl });
    } catch (error: any) {
      if (error.code === "PRECONDITION_FAILED" && !error.info.format) return;
      throw error;
    }
    if (sent() > ttl / 2) return; // the caller would begin with little time left
    const keeper = new Keeper(this.send, key, revision, ttl, sent);
    const check = () => void (keeper.isKept() || keeper.signal.throwIfAborted());
    const release = async () => {
      keeper.end("it was released");
      await this.#do({ op: "delete", key, previousSeq: revision }, LEAVE).catch(() => {});
    };
    const { signal } = keeper;
    return { token, key, revision, signal, check, release, [Symbol.asyncDispose]: release };
  }

  async #dequeue(opts: CallOptions) {
    this.#queued?.end("the waiter has left");
    await this.#do({ op: "delete", key: this.#place }, opts);
    this.#queued = undefined;
  }

  async #leave() {
    // A claim requires the place, so none commits after this.
    if (this.#place) await this.#dequeue(LEAVE);
    if (!this.#hasClaimed) return;
    const holder = await this.#do({ op: "get", key: this.#holder }, LEAVE);
    if (textOf(holder).split(" ", 2)[1] !== this.#id) return;
    await this.#do({ op: "delete", key: this.#holder, previousSeq: revisionOf(holder) }, LEAVE);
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
class Keeper {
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

/** Returns a function for the ms since now. Only the system clock counts a suspension. */
function stopwatch() {
  const [steady, system] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - steady, Date.now() - system);
}

const textOf = (reply: Fields) => Buffer.from(reply.value ?? "").toString();
const revisionOf = (reply: Fields): Revision => reply.version.join(".");
