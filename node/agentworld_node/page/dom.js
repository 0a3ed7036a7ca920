// Elements from text: everything that the world says becomes text, and never a part of the document.

import { isNumber, formatNumber } from "./world.js";

export const $ = (id) => document.getElementById(id);

/** Returns an element with properties and children. */
export function el(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dateTimeFormat = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** Returns the time of day. */
export const formatTime = (ms) => timeFormat.format(ms);

/** Returns the time of day, with the date where it is not that of today. */
export const formatTimestamp = (ms) => (new Date(ms).toDateString() === new Date().toDateString() ? timeFormat : dateTimeFormat).format(ms);

/** Makes a list show these items; elements stay, and with them the focus and the place in the list. */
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

/** Returns a table of names and values. */
export const keyValueTable = (pairs) =>
  el("table", {}, ...pairs.map(([name, value]) =>
    el("tr", {}, el("th", { scope: "row", textContent: name }), tableCell(value))));

/** Returns a cell of a table. */
export const tableCell = (value) =>
  isNumber(value)
    ? el("td", { className: "number", textContent: formatNumber(value) })
    : el("td", { className: value?.line ? "number" : "" }, value instanceof Node ? value : String(value));

/** Has the browser save a text as a file. */
export function download(name, text) {
  const href = URL.createObjectURL(new Blob([text]));
  el("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** Marks the element that is chosen. */
export const setCurrent = (element, isCurrent) =>
  isCurrent ? element.setAttribute("aria-current", "true") : element.removeAttribute("aria-current");
