// Render module state, table rows and object data as HTML tables.

import { el, keyValueTable, tableCell } from "./dom.js";
import { formatNumber, formatValue, isCollection, isInlineValue, isNumber } from "./world.js";

const [NAME, VALUE] = [Symbol("name"), Symbol("value")];

/**
 * Render a value as a list of elements: one table for all inline fields, and one for each nested collection.
 *
 * `key` is the value's state key or null. With a key, a click on a number opens its chart. A collection with more than
 * `maxRows` rows is truncated, and gets a button that calls `onShowAll`.
 */
export function stateTables(state, maxRows, key, onShowAll) {
  const line = (...path) => key && { key, path };
  if (isInlineValue(state)) return [el("p", {}, cellContent(state, line()))];
  const title = (name) => (Array.isArray(state) ? `Item ${Number(name) + 1}` : name);
  const parts = Object.entries(state);
  const inlineRows = parts
    .filter(([, value]) => isInlineValue(value))
    .map(([name, value]) => [title(name), cellContent(value, line(name))]);
  const lists = parts.filter(([, value]) => !isInlineValue(value)).flatMap(([name, value]) => {
    const rows = Object.entries(value);
    const textContent = `Show all ${formatNumber(rows.length)}`;
    const showAllButton = el("button", { className: "plain mark", textContent, onclick: onShowAll });
    const table = rowTable(rows.slice(0, maxRows), {
      isNamed: !Array.isArray(value),
      line: (...path) => line(name, ...path),
    });
    return [tableHeading(title(name), rows.length), table, ...(rows.length > maxRows ? [showAllButton] : [])];
  });
  return [...(inlineRows.length ? [keyValueTable(inlineRows)] : []), ...lists];
}

/** Create the heading of a table, with its number of rows and any `marks`. */
export const tableHeading = (name, count, marks = []) =>
  el("h4", {}, name, el("span", {}, ` ${formatNumber(count)} ${count === 1 ? "row" : "rows"}`), ...marks);

/** Return the content of a cell. A number with a `line` becomes a button that opens this chart. */
function cellContent(value, line) {
  if (!isNumber(value)) return formatValue(value);
  return line
    ? el("button", { className: "plain", textContent: formatNumber(value), title: "Show chart", line })
    : value;
}

/**
 * Create a table from [name, row] entries.
 *
 * `select` is called with a name that the user clicks. `line(name, column)` describes the chart of a number.
 */
export function rowTable(entries, { isNamed = true, select, line = () => null } = {}) {
  const link = (name) => el("button", { className: "plain", textContent: name, onclick: () => select(name) });
  const renderName = select ? link : (name) => name;
  const rows = entries.map(
    ([name, row]) =>
      new Map([
        ...(isNamed ? [[NAME, renderName(name)]] : []),
        ...(isCollection(row) ? Object.entries(row) : [[VALUE, row]]),
      ]),
  );
  const columns = [...new Set(rows.flatMap((row) => [...row.keys()]))];
  const hasHeader = entries.some(([, row]) => isCollection(row) && !Array.isArray(row));
  const head = columns.map((name) => (typeof name === "string" ? el("th", { scope: "col" }, name) : el("td")));
  const content = (row, column, name) =>
    column === NAME ? row.get(NAME) : cellContent(row.get(column), line(name, ...(column === VALUE ? [] : [column])));
  const bodyRows = rows.map((row, index) => el("tr", {}, ...columns.map((column) =>
    withTooltip(tableCell(row.has(column) ? content(row, column, entries[index][0]) : "")))));
  return el("table", { className: "rows" }, ...(hasHeader ? [el("tr", {}, ...head)] : []), ...bodyRows);
}

/** Give a cell its full text as a tooltip, because long text is clipped to one line. Returns the cell. */
function withTooltip(cell) {
  cell.title = cell.textContent;
  return cell;
}

/** Create a table of changes from a list of [path, before, after]. */
export function changeTable(changes) {
  const side = (value, missing) => tableCell(value === undefined ? missing : cellContent(value));
  const name = (path) => el("th", { scope: "row", textContent: path.join(" ") });
  const line = ([path, before, after]) =>
    el("tr", {}, name(path), side(before, "(none)"), tableCell("→"), side(after, "(removed)"));
  return el("table", { className: "changes" }, ...changes.map(line));
}
