// A router follows the shard map, so that a message reaches the primary of its keys without a hop.
// The map is only a hint: every node answers for every key, on every subject (J10).
// Calls start the reads of the map (J11). So an idle client has no timer.
import { setTimeout as sleep } from "node:timers/promises";
import { blake2b } from "@noble/hashes/blake2.js";

type Fields = Record<string, any>;
/** Leads to the primary of a group, through the subject of one of its shards. */
export type Route = { group: string; shard: string; primary: string };
/** Why a request got no reply. Only a silent one may have been delivered. */
export type Miss = "unserved" | "forbidden" | "silent";
export type Outcome = { reply: Fields; miss?: Miss };
/** The requests of a router. A probe is a get on the subject of a shard. */
type Requests = { map(): Promise<Fields>; probe(shard: string): Promise<Outcome> };

/** From this format on, a shard's subject takes plain requests. */
const DIRECT_FORMAT = 3;
const HASH_BYTES = 8;
/** The gap between two reads of the map grows with its size, because a node must encode all of it. */
const [GAP_MS_MIN, GAP_MS_PER_SHARD] = [1000, 4];
/** The gaps between two reads, if nothing casts doubt on the map. */
const GAPS_MAX = 30;
const FIRST_READ_WAIT_MS = 250;
/** A frozen primary keeps its subscriptions after the failover. NATS logs each violation. */
const PAUSES_MS = { unserved: 1000, silent: 10_000, forbidden: 600_000 };

export class Router {
  #table = new Table();
  /** By group, until when it gets its messages on the general subjects. */
  #paused = new Map<string, number>();
  /** The first call after this time starts a read. */
  #due = 0;
  /** In gaps. It doubles with each read that does not help. */
  #backoff = 1;
  #reading?: Promise<void>;
  #isDoubted = false;

  constructor(
    private requests: Requests,
    private keyspace: string,
    private consistency?: string,
  ) {}

  /** Waits for the first map, but only briefly, because calls work without one. */
  async started() {
    await Promise.race([this.#reading, sleep(FIRST_READ_WAIT_MS, undefined, { ref: false })]);
  }

  /** Returns the route that all operations have in common, if there is one. */
  routeOf(ops: Fields[]): Route | undefined {
    if (!this.#reading && performance.now() >= this.#due) this.#reading = this.#read();
    const table = this.#table;
    let group = "";
    for (const { op, key } of ops) {
      // The nodes have a connection of their own for the general subject of refreshes (C15).
      if (!table.routes.size || op === "refresh" || (op === "get" && table.keepsGetsInRegion))
        return;
      const own = table.groupOf(key);
      if ((group ||= own) !== own) return;
    }
    return table.routes.get(group);
  }

  /** Returns whether a message may take this route now. */
  isOpen(to: Route): boolean {
    return this.#table.routes.size > 0 && performance.now() >= (this.#paused.get(to.group) ?? 0);
  }

  /** Takes the outcome of an attempt on a route. */
  learn(to: Route, { reply, miss }: Outcome) {
    if (!miss && this.#table.agrees(to, reply)) return;
    if (miss === "forbidden") this.#forbid();
    else if (miss) this.#paused.set(to.group, performance.now() + PAUSES_MS[miss]);
    if (!this.#isDoubted && this.#table.routes.size) {
      this.#due = Math.min(this.#due, this.#after(this.#backoff));
    }
    this.#isDoubted = true;
  }

  /** Replaces the table, and sets the time of the next read. After a failure the old table stays. */
  async #read() {
    const old = this.#table;
    // Nobody awaits a read, so a malformed map would otherwise end the process.
    const read = await this.#fetch(!old.routes.size).catch((): Miss => "silent");
    const helps = read instanceof Table && !(this.#isDoubted && read.version === old.version);
    this.#backoff = helps ? 1 : Math.min(2 * this.#backoff, GAPS_MAX);
    [this.#reading, this.#isDoubted] = [undefined, false];
    // A call may have been forbidden meanwhile.
    if (read === "forbidden" || this.#table !== old) return this.#forbid();
    if (read instanceof Table) this.#table = read;
    this.#due = this.#after(read instanceof Table ? GAPS_MAX : this.#backoff);
  }

  /**
   * Returns the table of a node's map. A probe finds out whether permissions and imports admit the
   * shards' subjects, so that no call has to.
   */
  async #fetch(probes: boolean): Promise<Table | Miss> {
    const map = await this.requests.map();
    if (map.code) return map.code === "FORBIDDEN" ? "forbidden" : "silent";
    const table = new Table(map, this.keyspace, this.consistency);
    const routes = [...table.routes.values()];
    if (!probes || !routes.length) return table;
    // Not always the same one, which may be unavailable.
    const { shard } = routes[Math.floor(Math.random() * routes.length)];
    return (await this.requests.probe(shard)).miss ?? table;
  }

  #forbid() {
    [this.#table, this.#due] = [new Table(), performance.now() + PAUSES_MS.forbidden];
  }

  /** Returns the time in about so many gaps. Chance spreads the reads of all clients after a failover. */
  #after(gaps: number): number {
    const gap = GAP_MS_MIN + this.#table.shards.length * GAP_MS_PER_SHARD;
    return performance.now() + gaps * gap * (0.5 + Math.random());
  }
}

/** One version of the map. It never changes. */
class Table {
  readonly version: number;
  readonly keepsGetsInRegion: boolean;
  /** In the order of the positions at which they start. */
  readonly shards: { start: Uint8Array; group: string }[] = [];
  /** By group. */
  readonly routes = new Map<string, Route>();
  #groupOfShard = new Map<string, string>();
  #isHashed: boolean;

  constructor(map: Fields = {}, keyspace = "", level?: string) {
    const { policy, consistency } = map.keyspaces?.[keyspace] ?? {};
    [this.version, this.#isHashed] = [map.map_version, policy === "hash"];
    this.keepsGetsInRegion = map.settings?.round_trip_ms > 0 && (level ?? consistency) === "one";
    const shards: Fields[] = map.format >= DIRECT_FORMAT ? map.shards : [];
    for (const { id, start, group, primary, state, to } of shards) {
      this.shards.push({ start, group });
      this.#groupOfShard.set(id, group);
      // A shard that moves would take the messages of its old group along.
      if (!this.routes.has(group) || (state === "active" && !to)) {
        this.routes.set(group, { group, shard: id, primary });
      }
    }
  }

  /** Returns the group of a key. For a key without a shard, any group can give the refusal. */
  groupOf(key: Buffer): string {
    if (this.routes.size === 1) return this.shards[0].group;
    const position = this.#isHashed
      ? Buffer.concat([blake2b(key, { dkLen: HASH_BYTES }), key])
      : key;
    let [low, high] = [0, this.shards.length];
    while (high - low > 1) {
      const middle = (low + high) >> 1;
      if (position.compare(this.shards[middle].start) < 0) high = middle;
      else low = middle;
    }
    return this.shards[low].group;
  }

  /**
   * Returns whether a reply and its results come from where the table expects them. A moved shard
   * keeps its id, so only the node of a get can show the move.
   */
  agrees(to: Route, { results, code, shard, node, consistency }: Fields): boolean {
    if (results) return results.every((result: Fields) => this.agrees(to, result));
    const isOtherNode = node && node !== to.primary && consistency !== "one";
    return !!code || !shard || (this.#groupOfShard.get(shard) === to.group && !isOtherNode);
  }
}
