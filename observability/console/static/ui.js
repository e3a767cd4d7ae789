// What all pages use: templates that escape, updates in place, tables, numbers and requests.

class Markup {
  constructor(text) {
    this.text = text;
  }
}

function toMarkup(value) {
  if (value instanceof Markup) return value.text;
  if (Array.isArray(value)) return value.map(toMarkup).join("");
  if (value == null || value === false) return "";
  return String(value).replace(/[&<>"']/g, (c) => `&#${c.charCodeAt(0)};`);
}

/** A template of HTML. It escapes every value that is not itself such a template (G4). */
export const html = (parts, ...values) =>
  new Markup(parts.reduce((text, part, i) => text + toMarkup(values[i - 1]) + part));

const policy = window.trustedTypes?.createPolicy("escaped", { createHTML: (text) => text });

/** Make an element show the markup. Unchanged nodes stay, and with them focus, input and scrolling. */
export function patch(element, markup) {
  if (element.shown === markup.text) return;
  const template = document.createElement("template");
  template.innerHTML = policy?.createHTML(markup.text) ?? markup.text;
  element.shown = markup.text;
  patchChildren(element, template.content);
}

/** Nodes are matched by position. One with a data-key also stays while its siblings come and go. */
function patchChildren(parent, wanted) {
  const keyOf = (node) => node?.dataset?.key;
  const keys = new Set([...wanted.children].map(keyOf));
  for (const old of [...parent.children]) if (keyOf(old) && !keys.has(keyOf(old))) old.remove();
  const olds = [...parent.childNodes];
  for (const node of [...wanted.childNodes]) {
    const old = olds[0] && keyOf(olds[0]) === keyOf(node) && olds.shift();
    if (!old) parent.insertBefore(node, olds[0] ?? null);
    else if (old.nodeName !== node.nodeName) {
      old.replaceWith(node);
    } else if (node.nodeType !== Node.ELEMENT_NODE) {
      if (old.data !== node.data) old.data = node.data;
    } else if (!node.matches(".plot") && !old.isEqualNode(node)) {
      for (const { name } of [...old.attributes]) {
        if (name !== "open" && !node.hasAttribute(name)) old.removeAttribute(name);
      }
      for (const { name, value } of node.attributes) {
        if (name === "open" || old.getAttribute(name) === value) continue;
        old.setAttribute(name, value);
        // Once the user has changed a field, it no longer follows its attributes.
        if (name === "value" && old.matches("input")) old.value = value;
        if (name === "selected") old.selected = true;
      }
      patchChildren(old, node);
    }
  }
  for (const old of olds) old.remove();
}

/** A table. A column is [title, row => cell, class]; the class "n" aligns numbers, and "long" wraps. */
export function table(label, columns, rows, empty = "None", keyOf = () => "") {
  const fitted = (content, kind) => (kind === "long" ? html`<div>${content}</div>` : content);
  const cells = (row) =>
    columns.map(
      ([, cell, kind]) => html`<td class="${kind}">${fitted(cell(row) ?? "–", kind)}</td>`,
    );
  return html`<div class="scroll" role="group" aria-label="${label}" tabindex="0"><table>
    <thead><tr>${columns.map(([title, , kind]) => html`<th class="${kind}">${title}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr data-key="${keyOf(row)}">${cells(row)}</tr>`)}</tbody>
  </table>${!rows.length && html`<p class="empty">${empty}</p>`}</div>`;
}

export const panel = (title, body, kind = "", aside = "") =>
  html`<section class="panel ${kind}"><div class="title"><h2>${title}</h2>${aside}</div>${body}</section>`;

/** A state with its colour. The style sheet adds a symbol, so the colour is never alone. */
export const badge = (tone, text) => html`<span class="badge ${tone}">${text}</span>`;

export const failure = (error) =>
  error && html`<p class="failure" role="alert"><b>${error.code}</b> ${error.message}</p>`;

export const options = (values, chosen) =>
  values.map((value) => html`<option ${value === chosen && html`selected`}>${value}</option>`);

/** The address of a page. All state of a page is in its address. */
export function link(page, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return `#${page}${given.length ? "?" : ""}${new URLSearchParams(given)}`;
}

/** Post an action. The result has `error` if it has failed. */
export async function post(action, body) {
  try {
    const response = await fetch(new URL(`api/${action}`, location.origin + location.pathname), {
      method: "POST",
      headers: { "content-type": "application/json", "x-bus-kv-console": "1" },
      body: JSON.stringify(body),
      signal: "query" in body ? null : AbortSignal.timeout(60_000), // a dialog waits for it
    });
    const text = await response.text();
    if (text.startsWith("{")) return JSON.parse(text);
    return { error: { code: `HTTP ${response.status}`, message: text.slice(0, 200) } };
  } catch {
    const message = "the console does not answer; a change may have taken effect";
    return { error: { code: "UNREACHABLE", message } };
  }
}

export const dialog = document.querySelector("dialog");
let isBusy = false;
// A request cannot be taken back, and its result must not appear in the next dialog.
dialog.onclose = () => isBusy && dialog.showModal();
// The second click of a double click would confirm what the first has only just shown.
dialog.onclick = (event) => {
  if (event.detail > 1 && event.target.matches(".primary")) event.preventDefault();
};

/** Show a modal form. `onSubmit` gets its fields; meanwhile the form cannot be sent again or left. */
export function ask(title, body, button, onSubmit) {
  if (!dialog.open && !isBusy) patch(dialog, html``);
  patch(dialog, html`<form><h2 id="dialog-title">${title}</h2><div class="body">${body}</div>
    <div class="buttons"><button type="button" data-click="close">${button ? "Cancel" : "Close"}</button>
    ${button && html`<button class="primary">${button}</button>`}</div></form>`); // prettier-ignore
  const form = dialog.firstChild;
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (isBusy) return;
    form.ariaBusy = isBusy = true;
    const fields = Object.fromEntries(new FormData(form));
    await onSubmit(fields).finally(() => (form.ariaBusy = isBusy = false));
  };
  if (!dialog.open) dialog.showModal();
  else if (!button) form.querySelector("button").focus(); // the button with the focus is gone
}

// ---- numbers; each returns null for null ----

const formatter = (format) => (value) => (value == null ? null : format(value));
// toLocaleString would build a format for each number, which takes most of the time of a large page.
const FORMATS = [0, 1, 2].map(
  (n) => new Intl.NumberFormat("en", { minimumFractionDigits: n, maximumFractionDigits: n }),
);
const fixed = (n, digits) => FORMATS[digits].format(n);

export const count = formatter((n) => fixed(n, 0));
export const rate = formatter((n) => fixed(n, 1));
export const millis = formatter((ms) => fixed(ms, 2));
export const percent = formatter((fraction) => `${fixed(100 * fraction, 0)} %`);
export const share = formatter((fraction) => `${fixed(100 * fraction, 1)} %`);
export const time = formatter((ms) => new Date(ms).toLocaleString("sv"));
export const bytes = formatter((n) => {
  const power = Math.min(Math.floor(Math.log2(n || 1) / 10), 4);
  return `${fixed(n / 1024 ** power, power && 1)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});
export const duration = formatter((ms) => {
  const s = Math.ceil(ms / 1000);
  const clock = new Date(s * 1000).toISOString().slice(s < 3600 ? 14 : 11, 19);
  return s < 86400 ? clock : `${count(Math.floor(s / 86400))} d ${clock}`;
});
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;
