// The page Data: keys by prefix, one key with its history, and edits by compare-and-set.
// Keys are always in the escaped form of text.py.
import { diffBlock, isJson, valueBlock } from "./json.js";
import { ask, badge, bytes, dialog, duration, failure, html, link } from "./ui.js";
import { options, panel, post, table, time } from "./ui.js";

export const title = "Data";
export const feeds = ({ keyspace = "default", prefix = "", cursor = "", key }) => ({
  keys: { keyspace, prefix, cursor },
  ...(key && { key: { keyspace, key } }),
});

export function render(state, parameters) {
  const { cluster, keys } = state;
  const { keyspace = "default", prefix = "", cursor, key } = parameters;
  const open = (row) => html`<a href="${link("data", { ...parameters, key: row.key })}"
    aria-current="${String(row.key === key)}"><code>${row.key}</code></a>`;
  const preview = ["Value", (row) => html`<code class="dim">${row.preview}</code>`, "wide"];
  const columns = [
    ["Key", open, "long"],
    preview,
    ["Size", (row) => bytes(row.size), "n"],
    ["Expires in", (row) => lifetime(row, state), "n"],
  ];
  const changes = [
    ["Time", (change) => time(change.time_ms).slice(11), "narrow"],
    ["Change", (change) => change.op, "narrow"],
    ["Key", open, "long"],
    preview,
  ];
  const none = keys?.cursor
    ? "None so far. The next page continues the search."
    : "No key has this prefix.";
  const list = html`${table("Keys", columns, keys?.rows ?? [], failure(keys?.error) ?? (keys ? none : "Loading"), (row) => row.key)}
    <p class="foot"><span>${keys?.rows?.length ?? 0} on this page</span>
    ${cursor && html`<a href="${link("data", { keyspace, prefix, key })}">First page</a>`}
    ${keys?.cursor && html`<a href="${link("data", { ...parameters, cursor: keys.cursor })}">Next page</a>`}</p>`;
  const listing = keys?.is_busy ? "paused" : lead(state, key) < 0 && "updating";
  const live = keys?.is_busy ? badge("warn", "paused") : keys?.rows && badge("good", "live");
  const quiet = keys?.is_busy
    ? "Too many changes to follow. Choose a longer prefix."
    : "None since this page was opened";
  return html`
    <form class="bar" data-submit="browse" role="search">
      <label>Keyspace <select name="keyspace" data-live>${options([...new Set([...cluster.keyspaces, keyspace])], keyspace)}</select></label>
      <label class="grow">Prefix <input name="prefix" value="${prefix}" spellcheck="false" autocapitalize="off"
        placeholder="all keys; write other bytes as \\xNN" /></label>
      <button>Browse</button>
      ${!cluster.is_read_only && html`<button type="button" data-click="create">New key</button>`}
    </form>
    <div class="split even ${key && "chosen"}">
      <div class="stack">${panel("Keys", list, "keys", listing && badge("warn", listing))}${panel("Latest changes", table("Latest changes", changes, keys?.changes ?? [], quiet), "changes", live)}</div>
      <div class="stack">${key ? details(state, key) : panel("Key", html`<p class="empty">Choose a key to see its value and its history.</p>`)}</div>
    </div>`;
}

const lifetime = ({ expires_at }, state) =>
  expires_at && duration(Math.max(expires_at - state.now(), 0));

/** The list and the pane have separate feeds. Return above 0 if the list knows a newer version of the key, below 0 if the pane does. */
function lead({ keys, key: entry }, key) {
  const listed = [keys?.changes, keys?.rows].flat().find((row) => row?.key === key);
  if (!listed?.version || !entry?.history) return 0;
  const [a, b] = [listed.version, entry.version ?? entry.history[0]?.version ?? "0,0"].map((v) =>
    v.split(","),
  );
  return a[0] - b[0] || a[1] - b[1];
}

function details(state, key) {
  const entry = state.key;
  if (!entry?.history)
    return panel("Key", failure(entry?.error) ?? html`<p class="empty">Loading</p>`);
  // The page is drawn every second, and these parts change only with the entry.
  entry.value ??= entry.version
    ? valueBlock(entry.text)
    : html`<p class="empty">This key does not exist.</p>`;
  entry.versions ??= entry.history.slice(0, entry.has_more ? -1 : undefined).map((past, i) => html`<li data-key="${past.version}">
    <div><b>${past.op}</b> <code>${past.version}</code> <span class="dim">${time(past.time_ms)}</span>
      <span class="n">${past.client && html`<span class="dim">by</span> <code>${past.client}</code>`}
        ${past.trace && html`<a href="${past.trace}" target="_blank" rel="noreferrer">trace</a>`}</span></div>
    ${diffBlock(entry.history[i + 1]?.text, past.text)}
    ${past.is_cut && html`<p class="dim">Only the start of this large value is compared.</p>`}</li>`); // prettier-ignore
  const buttons = !state.cluster.is_read_only && html`
    <button data-click="edit">${entry.version ? "Edit" : "Create"}</button>
    ${entry.version && html`<button data-click="remove">Delete</button>`}`; // prettier-ignore
  const outdated =
    (entry.is_outdated || lead(state, key) > 0) && badge("warn", "outdated: the key has changed");
  const facts = entry.version && html`<p class="facts dim">Version <code>${entry.version}</code> · ${bytes(entry.size)} ·
    ${entry.time_ms && `written ${time(entry.time_ms)} ·`}
    ${entry.expires_at ? `expires in ${lifetime(entry, state)}` : "does not expire"}${entry.is_escaped && " · shown with \\xNN escapes"}</p>`; // prettier-ignore
  const older =
    entry.has_more && html`<p class="foot">bus-kv history lists the older versions.</p>`;
  const history = entry.versions.length
    ? html`<ol class="list">${entry.versions}</ol>${older}`
    : html`<p class="empty">None is kept</p>`;
  return [
    panel(
      html`<code tabindex="0">${key}</code>`,
      html`${facts}${entry.value}`,
      "key",
      html`<span class="buttons"><span>${outdated}</span>${buttons}</span>`,
    ),
    panel("History", history),
  ];
}

/** Let the user edit an entry. `seen` is the version that the write requires; a conflict replaces it. */
function edit(entry, parameters, seen = entry, problem = "", button = "Save") {
  const { keyspace = "default" } = parameters;
  const body = html`
    <label>Key <input name="key" required value="${entry.key}" spellcheck="false" ${!entry.is_new && html`readonly`} /></label>
    <label>Value <textarea name="value" rows="10" spellcheck="false" ${!entry.is_new && html`autofocus`}>\n${entry.text}</textarea></label>
    <div class="bar">
      <label>Expires in <input name="seconds" type="number" min="1" placeholder="${seen.expires_at ? "as before" : "never"}" /> s</label>
      <label><input type="checkbox" name="is_escaped" ${entry.is_escaped && html`checked`} /> The value has \\xNN escapes</label>
      ${seen.expires_at && html`<label><input type="checkbox" name="forever" /> Remove the expiry</label>`}
    </div><div>${problem}</div>`;
  ask(entry.version ? `Edit version ${entry.version}` : `New key in ${keyspace}`, body, button, async (fields) => {
    const { key, value, seconds, forever } = fields;
    if (button === "Save" && /^\s*[[{]/.test(entry.text) && isJson(entry.text) && !isJson(value)) {
      const warning = { code: "NOT JSON", message: "The value was JSON before. Nothing was written." };
      return edit(entry, parameters, seen, failure(warning), "Save as text");
    }
    const { version, expires_at } = seen.key === key ? seen : { version: null };
    const expiry = seconds ? { ttl_ms: 1000 * seconds } : !forever && { expires_at };
    const { error, conflict } = await post("write", { keyspace, key, value, version, ...expiry, is_escaped: "is_escaped" in fields });
    if (error) return edit(entry, parameters, seen, failure(error), button);
    if (conflict) {
      const what = !conflict.version ? "was deleted" : version ? `has changed to version ${conflict.version}` : "exists";
      const message = `The key ${what}. Nothing was written. Your value would change it like this:`;
      const shown = html`${failure({ code: "CONFLICT", message })}${diffBlock(conflict.version && conflict.text, value)}
        <div class="bar" data-key="seen ${conflict.version}"><label><input type="checkbox" required /> I have seen this change</label></div>`;
      return edit(entry, parameters, { ...conflict, key }, shown, "Overwrite");
    }
    dialog.close();
    location.hash = link("data", { ...parameters, key });
  }); // prettier-ignore
}

export const handlers = {
  browse: ({ keyspace, prefix }) => (location.hash = link("data", { keyspace, prefix })),
  create: (_, state, parameters) =>
    edit({ key: parameters.prefix, version: null, is_new: true }, parameters),
  edit: (_, state, parameters) => edit(state.key, parameters),
  remove(_, { key: { key, version } }, { keyspace = "default" }) {
    ask(
      "Delete this key?",
      html`<p><code>${key}</code> in ${keyspace}, version ${version}</p>`,
      "Delete",
      async () => {
        const { error, conflict } = await post("write", { keyspace, key, version, value: null });
        const changed = conflict && {
          code: "CONFLICT",
          message: "The key has changed. Nothing was deleted. `bus-kv delete` needs no version.",
        };
        if (error ?? changed) ask("Delete this key?", failure(error ?? changed));
        else dialog.close();
      },
    );
  },
};
