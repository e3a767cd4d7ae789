// The page Load: throughput and latency by operation, and where the load is.
import { plot } from "./plot.js";
import { badge, count, failure, html, link, millis, panel, rate, share, table } from "./ui.js";

export const title = "Load";
export const feeds = ({ minutes = "60" }) => ({ load: { minutes } });

/** The count of a busy hour would not fit its column. */
const total = (n) => (n < 1e6 ? count(n) : `${rate(n / 1e6)} M`);

/** These operations always have the same line. The others take the next free ones. */
const STYLES = ["get", "put", "delete", "scan", "incr", "touch", "history"];
const WINDOWS = { 1: "1 min", 5: "5 min", 15: "15 min", 60: "1 hour" };
const PLOTS = { rates: "Operations per second", p50s: "Latency p50, ms", p99s: "Latency p99, ms" };

export function render({ cluster, load }, { minutes = "60" }) {
  const windows = Object.entries(WINDOWS).map(
    ([n, text]) =>
      html`<a href="${link("load", { minutes: n })}" aria-current="${String(n === minutes)}">${text}</a>`,
  );
  const list = (title, columns, rows = [], empty = "No requests in this time") =>
    panel(title, table(title, columns, rows, load ? empty : "Loading"), "ranking");
  const part = ["Share", (r) => html`<meter aria-hidden="true" value="${r.share}"></meter><span>${share(r.share)}</span>`, "n share"]; // prettier-ignore
  const figures = [
    part,
    ["Ops", (r) => total(r.count), "n"],
    ["Mean ms", (r) => millis(r.mean_ms), "n"],
  ];
  const shard = [["Shard", (r) => html`<a href="${link("cluster", { find: r.shard })}">${r.shard}</a>`], ...figures]; // prettier-ignore
  const keyLink = (r) => html`<a href="${link("data", { keyspace: r.keyspace, prefix: r.key, key: !r.is_cut && r.key })}"
    title="${r.keyspace}, shard ${r.shard}"><code>${r.key}${r.is_cut && "…"}</code></a> <span class="dim">${r.keyspace !== "default" && r.keyspace}</span>`; // prettier-ignore
  const key = [["Key", keyLink, "long"], ...figures];
  const clientLink = ({ client }) => {
    const query = `SELECT time, op, keyspace, key_text FROM oplog\nWHERE client = '${client}' ORDER BY time DESC LIMIT 100`;
    return client
      ? html`<a href="${link("sql", { query })}"><code>${client}</code></a>`
      : "reads, which have no id";
  };
  const operation = [
    ["Operation", (o) => o.name],
    ["Now/s", (o) => rate(o.rates.at(-1)), "n"],
    ["Total", (o) => total(o.count), "n"],
    ["p50 ms", (o) => millis(o.p50), "n"],
    ["p99 ms", (o) => millis(o.p99), "n"],
  ];
  const refusal = [
    ["Code", (r) => r.code],
    ["Operations", (r) => total(r.operations), "n"],
    ["Requests", (r) => total(r.requests), "n"],
  ];
  const noKey = "No key stands out";
  return html`
    <div class="bar"><nav class="choice" aria-label="Time">${windows}</nav>
      <span class="dim">Latency is measured in the nodes. Shards, keys and clients are estimates. A node that stops loses its history.</span>
      ${cluster.nodes.length > 12 && cluster.backlogs > 0 && badge("warn", `incomplete: still reading ${cluster.backlogs} nodes`)}</div>
    <div>${failure(load?.error)}</div>
    <div class="tiles">
      ${Object.entries(PLOTS).map(([id, text]) => panel(text, html`<div class="plot" id="${id}" role="img" aria-label="${text}; the table Operations has the figures"></div>`))}
      ${list("Operations", operation, load?.operations)}
      ${list("Hottest shards", shard, load?.shards?.hottest)}
      ${list("Hottest keys", key, load?.keys?.hottest, noKey)}
      ${list("Clients", [["Client", clientLink], ...figures.slice(0, 2)], load?.clients)}
      ${list("Slowest shards", shard, load?.shards?.slowest)}
      ${list("Slowest keys", key, load?.keys?.slowest, noKey)}
      ${list("Refusals", refusal, load?.refusals, "Nothing was refused")}
    </div>`;
}

export function after({ load }) {
  if (!load?.times) return;
  const others = load.operations
    .map((o) => o.name)
    .filter((name) => !STYLES.includes(name))
    .sort();
  const order = [...STYLES, ...others];
  for (const id in PLOTS) {
    const series = load.operations.map((o) => ({
      label: o.name,
      values: o[id],
      style: order.indexOf(o.name),
    }));
    series.sort((a, b) => a.style - b.style);
    plot(id, {
      xs: load.times,
      series,
      isTime: true,
      xLabel: " ",
      format: id === "rates" ? rate : millis,
    });
  }
}
