// DOM helpers. Data from the world is untrusted, so it is always inserted as text and never parsed as HTML.

import { formatNumber, isNumber } from "./world.js";

export const $ = (id) => document.getElementById(id);

/** Create an element with the given properties and children. */
export function el(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dateTimeFormat = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** Format a timestamp in milliseconds as the time of day. */
export const formatTime = (ms) => timeFormat.format(ms);

/** Format a timestamp in milliseconds as the time of day, with the date unless it is today. */
export const formatTimestamp = (ms) =>
  (new Date(ms).toDateString() === new Date().toDateString() ? timeFormat : dateTimeFormat).format(ms);

/**
 * Reconcile the children of `list` with `items`, matching them by `keyOf(item)`.
 *
 * Existing elements are reused, which preserves the focus and the scroll position. `create(item)` builds a missing
 * element, and `update(element, item)` is called for every item.
 */
export function syncChildren(list, items, keyOf, create, update = () => {}) {
  const existing = new Map([...list.children].map((element) => [element.key, element]));
  let cursor = list.firstChild;
  for (const item of items) {
    const key = keyOf(item);
    const element = existing.get(key) ?? Object.assign(create(item), { key });
    existing.delete(key);
    update(element, item);
    if (element === cursor) cursor = cursor.nextSibling;
    else list.insertBefore(element, cursor);
  }
  for (const element of existing.values()) element.remove();
}

/** Create a two-column table from [name, value] pairs. */
export const keyValueTable = (pairs) =>
  el("table", {}, ...pairs.map(([name, value]) =>
    el("tr", {}, el("th", { scope: "row", textContent: name }), tableCell(value))));

/** Create a table cell for a number, a DOM node or text. Numbers and chart buttons are styled as numbers. */
export const tableCell = (value) =>
  isNumber(value)
    ? el("td", { className: "number", textContent: formatNumber(value) })
    : el("td", { className: value?.line ? "number" : "" }, value instanceof Node ? value : String(value));

/** Create a box with a `code` element, and a button that copies `text`. */
export function createCopyBox(code, text) {
  const button = el("button", { type: "button", textContent: "Copy" });
  button.onclick = async () => {
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      // The clipboard API exists only on HTTPS and localhost, and the browser may deny its use.
      getSelection().selectAllChildren(code);
    }
  };
  return el("div", { className: "command" }, code, button);
}

/** Make the browser download `text` as a file. */
export function download(name, text) {
  const href = URL.createObjectURL(new Blob([text]));
  el("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** Set or clear `aria-current`, which highlights the selected element. */
export const setCurrent = (element, isCurrent) =>
  isCurrent ? element.setAttribute("aria-current", "true") : element.removeAttribute("aria-current");
