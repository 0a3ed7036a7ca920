// Elements from text: everything that the world says becomes text, and never a part of the document.

import { isNumber, number } from "./world.js";

export const $ = (id) => document.getElementById(id);

/** Returns an element with properties and children. */
export function el(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

const hours = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const days = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** Returns the time of day. */
export const clock = (ms) => hours.format(ms);

/** Returns the time of day, with the date where it is not that of today. */
export const moment = (ms) => (new Date(ms).toDateString() === new Date().toDateString() ? hours : days).format(ms);

/** Makes a list show these items; elements stay, and with them the focus and the place in the list. */
export function sync(list, items, key, make, fill = () => {}) {
  const old = new Map([...list.children].map((element) => [element.key, element]));
  let place = list.firstChild;
  for (const item of items) {
    const name = key(item);
    const element = old.get(name) ?? Object.assign(make(item), { key: name });
    old.delete(name);
    fill(element, item);
    if (element === place) place = place.nextSibling;
    else list.insertBefore(element, place);
  }
  for (const element of old.values()) element.remove();
}

/** Returns a table of names and values. */
export const facts = (pairs) =>
  el("table", {}, ...pairs.map(([name, value]) =>
    el("tr", {}, el("th", { scope: "row", textContent: name }), cell(value))));

/** Returns a cell of a table. */
export const cell = (value) =>
  isNumber(value)
    ? el("td", { className: "number", textContent: number(value) })
    : el("td", { className: value?.line ? "number" : "" }, value instanceof Node ? value : String(value));

/** Has the browser save a text as a file. */
export function download(name, text) {
  const href = URL.createObjectURL(new Blob([text]));
  el("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** Marks the element that is chosen. */
export const current = (element, is) =>
  is ? element.setAttribute("aria-current", "true") : element.removeAttribute("aria-current");
