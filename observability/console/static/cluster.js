// The page Cluster: nodes, coordinators, NATS servers, shards, the last backup, scrubs, operations, failovers.
import { badge, html, link, panel, table } from "./ui.js";
import { bytes, count, duration, percent, plural, rate, time } from "./ui.js";

export const title = "Cluster";
export const feeds = () => ({ shards: {} });

const PAGE_SHARDS = 25;
const CHIPS_CHARS = 24; // what fits on one line of a node
const OLDER_SHOWN = 3;
const AGE_UNITS = [[86400, "days"], [3600, "h"], [60, "min"]]; // prettier-ignore
const TONES = { up: "good", draining: "warn", drained: "idle", unknown: "idle" };

const isRunning = (node) => ["up", "draining", "drained"].includes(node.state);
const isFine = (node) => node.state === "up" && !node.trouble;

export function render({ cluster, shards = [] }, parameters) {
  const { nodes, groups } = cluster;
  const running = nodes.filter(isRunning);
  // The map and the statistics still describe a dead primary until it is replaced.
  const serving = new Set(running.map((node) => node.id));
  const current = (r) => (serving.has(r.primary) ? r : { ...r, state: "no answer", load: null });
  const totals = {
    "Nodes up": `${running.length} of ${nodes.length}`,
    Groups: count(groups.length),
    Shards: count(cluster.shards),
    Keys: count(cluster.keys),
    Size: bytes(cluster.bytes),
    "Operations/s": count(groups.reduce((sum, group) => sum + current(group).load, 0)),
  };
  const held = new Map(groups.map((group) => [group.id, { ...group, held: [] }]));
  for (const shard of shards) held.get(shard.group)?.held.push(shard);
  const isMany = nodes.length > 12;
  if (isMany) nodes.sort((a, b) => isFine(a) - isFine(b)); // only the first rows are in view
  const columns = (some) => some.map((node) => nodeColumn(node, held, isMany));
  const hasZones = nodes.some((node) => node.zone);
  const backup = cluster.backup?.state !== "done" && cluster.backup;
  const problems = cluster.reasons.map((reason) => html`<li>${badge("bad", reason)}</li>`);
  return html`
    <dl class="totals">${Object.entries(totals).map(([name, n]) => html`<div><dt>${name}</dt><dd>${n ?? "–"}</dd></div>`)}</dl>
    <div class="split">
      <div class="stack">
        <section class="nodes ${isMany && "many"}" aria-label="Nodes" tabindex="0">${hasZones ? zoneSections(cluster, columns, isMany) : columns(nodes)}</section>
        <div class="tiles">${coordinators(cluster)}${natsServers(cluster)}${lastBackup(cluster)}</div>
        ${shardTable(shards.map(current), parameters)}
        ${keyspaceTable(cluster.limits)}
        ${scrubTable(cluster)}
      </div>
      <div class="stack">
        ${panel("Problems and work under way", html`<div class="short scroll" tabindex="0"><ul class="list">${problems}</ul>${underWay({ ...cluster, backup }, !problems.length)}</div>`)}
        ${panel("Failovers", html`<div class="tall scroll" tabindex="0" role="log" aria-label="Failovers">${failovers(cluster)}</div>`)}
      </div>
    </div>`;
}

/** The zones for primaries come first, best first, and the nodes without a zone last. */
function zoneSections({ nodes, primary_zones }, columns, isMany) {
  const names = nodes.map((node) => node.zone).filter(Boolean);
  const zones = [...new Set([...primary_zones, ...names.sort(), null])]
    .map((name) => ({ name, own: nodes.filter((node) => (node.zone || null) === name) }))
    .filter(({ own }) => own.length);
  if (isMany) zones.sort((a, b) => a.own.every(isFine) - b.own.every(isFine));
  const isRow = !isMany && zones.length < nodes.length;
  return zones.map(({ name, own }) => {
    const title = name ? `Zone ${name}` : "No zone";
    const up = own.filter(isRunning).length;
    const isUnknown = own.some((node) => node.state === "unknown");
    const tone = up === own.length ? "good" : up ? "warn" : "bad";
    const rank = primary_zones.indexOf(name) + 1;
    const mark = primary_zones.length > 1 ? `primaries #${rank}` : "primaries";
    return html`<section class="zone ${isRow && "row"}" data-key="${title}" aria-label="${title}">
      <div class="bar"><h2>${title}</h2>
        ${isUnknown ? badge("idle", "unknown") : badge(tone, `${up} of ${own.length} up`)}
        ${rank > 0 && html`<span class="mark" title="Choice ${rank} of the setting primary_zones">${mark}</span>`}</div>
      <div class="nodes">${columns(own)}</div></section>`;
  });
}

function nodeColumn(node, groups, isMany) {
  const tone = TONES[node.state] ?? "bad";
  const disk = node.disk_used_bytes / (node.disk_used_bytes + node.disk_free_bytes) || 0;
  const figure = (name, text, meter = "") =>
    html`<dt>${name}</dt><dd>${meter}<span>${text ?? "–"}</span></dd>`;
  const replicas = node.replicas.map(({ group: id, role, lag }) => {
    const group = groups.get(id);
    const isPrimary = role === "primary";
    let room = CHIPS_CHARS;
    const fits = (s, i) => (room -= s.id.length + (s.hot ? 6 : 2)) >= 0 || i === 0;
    const chips = group.held.toSorted((a, b) => b.hot - a.hot).filter(fits).map(
      (s) => html`<a class="chip ${s.hot && "hot"}" href="${link("cluster", { find: s.id })}">${s.id}${s.hot && " hot"}</a>`); // prettier-ignore
    const more = group.held.length - chips.length;
    const detail = isPrimary ? plural(group.held.length, "shard") : `lag ${count(lag) ?? "–"}`;
    return html`<li class="${role}">
      <div><a href="${link("cluster", { find: id })}">${id}</a> <span class="role">${role === "backup" ? "follower" : role}</span>
        <span class="n">${isPrimary && group.state !== "active" ? badge("bad", group.state) : detail}</span></div>
      ${
        !isMany &&
        html`<div class="chips">${
          isPrimary
            ? html`${chips}${more > 0 && html`<span class="dim">+${count(more)}</span>`}`
            : html`<span class="dim">${plural(group.held.length, "shard")}, from ${group.primary}</span>`
        }</div>`
      }</li>`;
  });
  return html`<article class="node ${tone}" data-key="${node.id}" aria-label="Node ${node.id}">
    <div class="title"><h2>${node.id}</h2>${badge(node.trouble ? "warn" : tone, node.state === "silent" ? "no answer" : node.state)}</div>
    <p class="line dim" title="${node.trouble}">${node.trouble || node.release}</p>
    <dl>
      ${figure("CPU", percent(node.cpu), html`<meter aria-hidden="true" value="${node.cpu ?? 0}"></meter>`)}
      ${figure("Disk", node.disk_free_bytes == null ? null : `${bytes(node.disk_free_bytes)} free`, html`<meter aria-label="Disk used" value="${disk}" high="0.9" optimum="0"></meter>`)}
      ${figure("Memory", bytes(node.memory_bytes))}
    </dl>
    <ul class="replicas">${replicas}${!replicas.length && html`<li class="none dim">${tone === "bad" ? "no longer in any group" : "no replicas"}</li>`}</ul></article>`;
}

function keyspaceTable(keyspaces = []) {
  const isOver = (k) => k.quota_bytes != null && k.bytes > k.quota_bytes;
  const rate = (k) =>
    [
      k.operations_per_s && `${count(k.operations_per_s)} keys/s`,
      k.bytes_per_s && `${bytes(k.bytes_per_s)}/s`,
    ]
      .filter(Boolean)
      .join(", ") || bytes(null);
  const history = (s) => (s == null ? "default" : s ? duration(1000 * s) : "for watches");
  const columns = [
    ["Keyspace", (k) => html`<a href="${link("data", { keyspace: k.name })}">${k.name}</a>`],
    ["Size", (k) => (isOver(k) ? badge("bad", `${bytes(k.bytes)}, full`) : bytes(k.bytes)), "n"],
    ["Quota", (k) => bytes(k.quota_bytes), "n"],
    ["Rate per node", rate, "n"],
    ["Default TTL", (k) => duration(k.default_ttl_ms), "n"],
    ["History", (k) => history(k.history_s), "n"],
  ];
  // Full keyspaces come first, then the largest.
  const sorted = keyspaces.toSorted((a, b) => isOver(b) - isOver(a) || b.bytes - a.bytes);
  const rest = keyspaces.length - PAGE_SHARDS;
  const more = rest > 0 && html`<p class="foot">and ${count(rest)} more: bus-kv keyspaces list</p>`;
  return panel(
    "Keyspaces",
    html`${table("Keyspaces", columns, sorted.slice(0, PAGE_SHARDS))}${more}`,
  );
}

function scrubTable({ scrubs = [], repairs = [] }) {
  const columns = [
    ["Group", (s) => s.group],
    ["Checked", (s) => time(s.checked_ms)],
    ["Found", (s) => (s.has_findings ? badge("warn", s.found) : s.found)],
  ];
  const rest = scrubs.length - PAGE_SHARDS;
  const more = rest > 0 && html`<p class="foot">and ${count(rest)} more: bus-kv scrub --last</p>`;
  const notes = repairs.map(({ node, time_ms, text, is_open }) =>
    html`<p class="foot">${badge(is_open ? "warn" : "good", node)} ${time(time_ms)}: ${text}</p>`); // prettier-ignore
  return panel(
    "Scrubs and repairs",
    html`${table("Scrubs", columns, scrubs.slice(0, PAGE_SHARDS))}${more}${notes}`,
  );
}

const tile = (title, items, empty) =>
  panel(title, items.length ? html`<ul class="facts">${items}</ul>` : html`<p class="empty">${empty}</p>`); // prettier-ignore

function coordinators({ coordinators }) {
  const tones = { active: "good", running: "good", silent: "bad" };
  const items = (coordinators ?? []).map(({ id, state, release }) =>
    html`<li><span><b>${id}</b> <span class="dim">${release}</span></span>
      ${badge(tones[state] ?? "idle", state === "silent" ? "no heartbeat" : state)}</li>`); // prettier-ignore
  return tile("Coordinators", items, coordinators ? "None heard" : "Not shown to this NATS user");
}

function natsServers({ nats }) {
  const items = nats.map(({ name, version, users }) =>
    html`<li><span><b>${name}</b> <span class="dim">${version}</span></span>
      <span class="dim" title="${users.join(", ")}">${users.length > 4 ? plural(users.length, "user") : users.join(", ")}</span></li>`); // prettier-ignore
  for (const { cluster, urls } of new Map(nats.map((n) => [n.cluster, n])).values()) {
    if (urls.length) items.push(html`<li class="dim">${cluster} announces ${urls.join(", ")}</li>`);
  }
  return tile("NATS servers", items, "No connection");
}

function lastBackup({ backups, keyspaces, now_ms }) {
  const times = new Map(Object.entries(backups ?? {}));
  const newest = Math.max(...times.values());
  if (!times.size) return tile("Last backup", [], backups ? "None recorded" : "Unknown");
  const age = (ms) => {
    const s = Math.max(now_ms - ms, 0) / 1000;
    const [size, unit] = AGE_UNITS.find(([size]) => s >= 2 * size) ?? [1, "s"];
    return `${count(Math.floor(s / size))} ${unit} ago`;
  };
  // A backup of some keyspaces must not pass for one of all.
  const older = keyspaces.filter((name) => times.get(name) !== newest);
  older.sort((a, b) => (times.get(a) ?? 0) - (times.get(b) ?? 0));
  const items = older.slice(0, OLDER_SHOWN).map((name) =>
    html`<li><span>${name}</span>${badge("warn", times.has(name) ? age(times.get(name)) : "none")}</li>`); // prettier-ignore
  const more = older.length - items.length;
  if (more) items.push(html`<li class="dim">and ${plural(more, "keyspace")} more</li>`);
  const first = html`<li><b>${age(newest)}</b><span class="dim">${time(newest)}</span></li>`;
  return tile("Last backup", [first, ...items]);
}

function shardTable(shards, parameters) {
  const { find = "", sort = "" } = parameters;
  const found = shards.filter(
    (s) => !find || [s.id, s.group, s.primary, s.keyspace, s.state].includes(find),
  );
  if (sort) found.sort((a, b) => b[sort] - a[sort]);
  const from = Math.max(Math.min(Number(parameters.from) || 0, found.length - 1), 0);
  const sorter = (field, text) =>
    html`<a href="${link("cluster", { find, sort: sort !== field && field })}"
    aria-label="Sort by ${text}">${sort === field && "↓ "}${text}</a>`; // prettier-ignore
  const bound = (shard, text) =>
    text ? html`<code>${shard.is_hash ? `hash ${text.slice(0, 6)}` : text}</code>` : null;
  const columns = [
    [
      "Shard",
      (s) =>
        html`<a href="${link("operations", { shard: s.id, group: s.group })}" title="Split or move">${s.id}</a>`,
    ],
    [
      "Keyspace",
      (s) => html`<a href="${link("data", { keyspace: s.keyspace })}">${s.keyspace}</a>`,
    ],
    ["Group", (s) => (s.to ? `${s.group} → ${s.to}` : s.group)],
    ["Primary", (s) => s.primary, "narrow"],
    [
      "State",
      (s) =>
        s.state !== "active" ? badge("bad", s.state) : s.hot ? badge("warn", "hot") : s.state,
      "state",
    ],
    [sorter("keys", "Keys"), (s) => count(s.keys), "n"],
    [sorter("bytes", "Size"), (s) => bytes(s.bytes), "n"],
    [sorter("load", "Ops/s"), (s) => rate(s.load), "n"],
    ["From", (s) => bound(s, s.start), "long"],
    ["Up to", (s) => bound(s, s.end), "long"],
  ];
  const rows = found.slice(from, from + PAGE_SHARDS);
  const turn = (text, to) => to > -PAGE_SHARDS && to < found.length &&
    html`<a href="${link("cluster", { find, sort, from: Math.max(to, 0) })}">${text}</a>`; // prettier-ignore
  const search = html`<form data-submit="find" role="search"><input name="find" type="search" data-live
    value="${find}" aria-label="Find shards" placeholder="shard, group, node or keyspace" /></form>`;
  const body = html`${table("Shards", columns, rows, "No shard matches.")}<p class="foot">
    <span>${rows.length && from + 1}–${from + rows.length} of ${count(found.length)}</span>
    ${turn("Previous", from - PAGE_SHARDS)}${turn("Next", from + PAGE_SHARDS)}</p>`;
  return panel("Shards", body, "shards", search);
}

/** The operations in progress, and the console's latest backup. */
export function underWay({ operations, backup }, saysNone = true) {
  const items = operations.map((o) => {
    const route = [o.from, o.to].filter(Boolean).join(" → ");
    const left =
      o.replicas_left == null ? percent(o.progress) : `${plural(o.replicas_left, "replica")} left`;
    return html`<li><b>${o.kind} ${o.shard ?? o.group}</b> ${route} <span class="dim">${o.phase}</span>
      <span class="n">${left}</span><progress aria-label="${o.id}" ${o.progress != null && html`value="${o.progress}"`}></progress></li>`;
  });
  const tone = { done: "good", failed: "bad", running: "idle" }[backup?.state];
  if (backup) items.push(html`<li>${badge(tone, `backup ${backup.state}`)} ${backup.text}</li>`);
  return html`<ul class="list">${items}</ul>${saysNone && !items.length && html`<p class="empty">None</p>`}`;
}

function failovers({ takeovers: recent }) {
  if (!recent.length)
    return html`<p class="empty">None so far. If a primary fails, its failover plays here.</p>`;
  return recent.map((t, i) => html`
    <details class="failover" data-key="${t.group} ${t.epoch}" ${i === 0 && html`open`}>
      <summary><b>${t.title}</b><span>${badge(t.state === "completed" ? "good" : "warn", t.state)}
        <span class="dim">${time(t.time_ms)}</span></span></summary>
      <ol>${t.steps.map(([ms, text]) => html`<li><span class="n dim">${count(ms)} ms</span><span>${text}</span></li>`)}</ol>
      ${t.aftermath.map((text) => html`<p class="dim">${text}</p>`)}
    </details>`); // prettier-ignore
}

export const handlers = {
  find: ({ find }, _, { sort }) => (location.hash = link("cluster", { find: find.trim(), sort })),
};
