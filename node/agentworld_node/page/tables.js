// What modules keep, as tables.

import { cell, el, facts } from "./dom.js";
import { isMany, isNumber, isWhole, number, words } from "./world.js";

const [NAME, VALUE] = [Symbol("name"), Symbol("value")];

/**
 * Returns a value as tables: one for all single values in it, and one of up to `most` rows for each list. With its
 * `key` in the state, a click on a number shows it as a line.
 */
export function tables(state, most, key, all) {
  const line = (...path) => ({ key, path });
  if (isWhole(state)) return [el("p", {}, plain(state, line()))];
  const title = (name) => (Array.isArray(state) ? `Part ${Number(name) + 1}` : name);
  const parts = Object.entries(state);
  const single = parts.filter(([, one]) => isWhole(one)).map(([name, one]) => [title(name), plain(one, line(name))]);
  const lists = parts.filter(([, value]) => !isWhole(value)).flatMap(([name, value]) => {
    const rows = Object.entries(value);
    const textContent = `Show all ${number(rows.length)}`;
    const more = el("button", { className: "plain mark", textContent, onclick: all });
    const shown = table(rows.slice(0, most), { isNamed: !Array.isArray(value), line: (...at) => line(name, ...at) });
    return [sized(title(name), rows.length), shown, ...(rows.length > most ? [more] : [])];
  });
  return [...(single.length ? [facts(single)] : []), ...lists];
}

/** Returns the title of a table with the number of its rows. */
export const sized = (name, count) =>
  el("h4", {}, name, el("span", { textContent: ` ${number(count)} ${count === 1 ? "row" : "rows"}` }));

/** Returns a value for a cell; a number with a line is a button that shows it. */
function plain(value, line) {
  if (!isNumber(value)) return words(value);
  return line ? el("button", { className: "plain", textContent: number(value), title: "Show as a line", line }) : value;
}

/** Returns a table with a line for each [name, row]; `choose` gets a name that is clicked on. */
export function table(entries, { isNamed = true, choose, line } = {}) {
  const link = (name) => el("button", { className: "plain", textContent: name, onclick: () => choose(name) });
  const named = choose ? link : (name) => name;
  const rows = entries.map(([name, row]) =>
    new Map([...(isNamed ? [[NAME, named(name)]] : []), ...(isMany(row) ? Object.entries(row) : [[VALUE, row]])]));
  const columns = [...new Set(rows.flatMap((row) => [...row.keys()]))];
  const headed = entries.some(([, row]) => isMany(row) && !Array.isArray(row));
  const head = columns.map((name) => el("th", { scope: "col", textContent: typeof name === "string" ? name : "" }));
  const shown = (row, column, name) =>
    column === NAME ? row.get(NAME) : plain(row.get(column), line(name, ...(column === VALUE ? [] : [column])));
  const lines = rows.map((row, place) => el("tr", {}, ...columns.map((column) =>
    inOneLine(cell(row.has(column) ? shown(row, column, entries[place][0]) : "")))));
  return el("table", { className: "rows" }, ...(headed ? [el("tr", {}, ...head)] : []), ...lines);
}

/** Returns the cell, which shows a long text as far as it goes, and all of it to who points at it. */
function inOneLine(shown) {
  shown.title = shown.textContent;
  return shown;
}

/** Returns a table of what has changed, from lists of [path, before, after]. */
export function changeTable(changes) {
  const side = (value, missing) => cell(value === undefined ? missing : plain(value));
  const name = (path) => el("th", { scope: "row", textContent: path.join(" ") });
  const line = ([path, before, after]) =>
    el("tr", {}, name(path), side(before, "new"), cell("→"), side(after, "gone"));
  return el("table", { className: "changes" }, ...changes.map(line));
}
