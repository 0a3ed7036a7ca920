// The panels for events, changes and modules, with line charts and the activity histogram along the slider.

import { diffScenes, diffTableRows } from "./changes.js";
import { $, el, formatTime, formatTimestamp, setCurrent, syncChildren } from "./dom.js";
import { showOutcome } from "./outcome.js";
import { sortedIndexes } from "./people.js";
import { eventMarks, stateMarks, tableMarks } from "./privacy.js";
import { rowTable, stateTables, tableHeading } from "./tables.js";
import { scheduleDraw } from "./view.js";
import {
  decodeModuleState, describeRow, filterIdOf, formatNumber, formatValue, involvesAgent, isNumber, subtract,
} from "./world.js";

// With thousands of agents, every row is new on each redraw, so the live list is shorter.
const [MAX_EVENTS, MAX_EVENTS_IN_LARGE_WORLD] = [100, 25];
const LARGE_WORLD_REFRESH_MS = 1000; // rebuilding that list costs the map a frame, so it is throttled
const MAX_CHANGES = 300;
// The number of rows that are shown of each list in a module's state.
const [MAX_MODULE_ROWS, MAX_MODULE_ROWS_WITHOUT_MAP] = [12, 48];
const PLACEHOLDER_ROW = {};
const canHover = matchMedia("(hover: hover)");

/**
 * Show the newest event rows that match the filters. `select` opens a row's details, and is null if there are none.
 *
 * The live list is frozen while it is hovered or focused, so that rows do not move away under the user.
 */
export function showEvents(scene, selection, select, isLive) {
  const list = $("events");
  const query = $("search").value.trim().toLowerCase();
  const matches = (row) => {
    const filterId = filterIdOf(row);
    if (filterId && !query && !$(filterId).checked) return false;
    describeRow(row);
    return (!selection.agent || involvesAgent(row, selection.agent)) && row.searchText.includes(query);
  };
  const isThrottled = isLive && !query && !selection.agent && scene.agents.size > 1000;
  const limit = isThrottled ? MAX_EVENTS_IN_LARGE_WORLD : MAX_EVENTS;
  const rows = [];
  for (let i = scene.eventRows.length - 1; i >= 0 && rows.length < limit; i--)
    if (matches(scene.eventRows[i])) rows.push(scene.eventRows[i]);
  const renderKey = [isLive, $("moves").checked, $("governance").checked, query, selection.agent].join();
  const isFresh =
    list.renderKey === renderKey &&
    list.selection === selection &&
    performance.now() - list.renderedAt < LARGE_WORLD_REFRESH_MS;
  if (isThrottled && isFresh && list.firstChild.key !== (rows[0] ?? PLACEHOLDER_ROW)) return scheduleDraw();
  const readingSelector = canHover.matches ? ":hover, :focus-within" : ":focus-within";
  // Rows that cannot be clicked need not stay in place, and a player must not miss an event.
  const isBeingRead = select && list.matches(readingSelector);
  const isFrozen = isLive && list.renderKey === renderKey && list.firstChild.key !== PLACEHOLDER_ROW && isBeingRead;
  const newRowCount = isFrozen ? rows.indexOf(list.firstChild.key) : 0;
  let subtitle = "";
  if (newRowCount < 0) subtitle = "many new"; // the top row is not among the newest rows any more
  else if (newRowCount > 0) subtitle = `${newRowCount} new`;
  else if (selection.agent) subtitle = `for ${selection.agent}`;
  $("events-title").replaceChildren("Events ", el("span", { textContent: subtitle }));
  Object.assign(list, { renderKey, selection, renderedAt: performance.now() });
  let items = rows;
  if (isFrozen) items = [...list.children].map((item) => item.key);
  else if (!rows.length) items = [PLACEHOLDER_ROW];
  syncChildren(list, items, (row) => row, (row) => {
    if (row === PLACEHOLDER_ROW) return el("li", { className: "message" }, "No matching events in the loaded blocks.");
    const phrases = describeRow(row);
    const withMarks = (phrase, index) => {
      const event = row.events[index - (phrases.length - row.events.length)]; // the first phrase may be the action
      return [...(event ? eventMarks(event) : []), phrase];
    };
    const [summary, ...consequences] = phrases.map(withMarks);
    const line = el("span", {}, ...summary, ...consequences.map((parts) => el("em", {}, " → ", ...parts)));
    if (row.refused || row.events.some(({ kind }) => kind === "module.call_failed")) line.className = "bad";
    const time = row.time === null ? [] : [el("i", {}, formatTime(row.time))];
    const cells = [el("i", {}, formatNumber(row.height)), ...time, el("b", { title: row.actor }, row.actor), line];
    return el("li", {}, select ? el("button", { onclick: () => select(row) }, ...cells) : el("p", {}, ...cells));
  }, (item, row) => row !== PLACEHOLDER_ROW && setCurrent(item.firstChild, row === selection.row));
}

/** Show the differences between two scenes. `rowChanges` holds the table rows that differ. */
export function showChanges(oldScene, newScene, rowChanges, select) {
  const query = $("filter").value.trim().toLowerCase();
  const renderKey = [oldScene, oldScene.height, newScene, newScene.height, rowChanges.entries, query];
  // Rebuilding an unchanged list would lose the focus.
  if ($("changes").renderKey?.every((input, index) => input === renderKey[index])) return;
  $("changes").renderKey = renderKey;
  const block = ({ height }) => `block ${formatNumber(height)}`;
  const worldName = $("world").textContent;
  const otherWorldName = oldScene.world === worldName ? "saved" : oldScene.world;
  const names = oldScene.world ? [otherWorldName, worldName] : [oldScene, newScene].map(block);
  showOutcome([oldScene, newScene], names);
  const searchText = (row) => `${row.kind} ${row.id} ${row.path.join(" ")}`.toLowerCase();
  const changes = [...diffScenes(oldScene, newScene), ...diffTableRows(rowChanges.entries)].filter((row) =>
    searchText(row).includes(query),
  );
  const times =
    oldScene.time && !oldScene.world ? ` · ${formatTimestamp(oldScene.time)} to ${formatTimestamp(newScene.time)}` : "";
  const count = `${formatNumber(changes.length)}${rowChanges.hasMore ? "+" : ""}`;
  const span = oldScene.world
    ? `, ${block(oldScene)}, to ${worldName}, ${block(newScene)}`
    : ` to ${formatNumber(newScene.height)}`;
  const unread = rowChanges.unread?.length ? ` · too large to compare: ${rowChanges.unread.join(", ")}` : "";
  const subtitle = `${count} from ${names[0]}${span}${times}${unread}`;
  $("changes-title").replaceChildren("Changes ", el("span", { textContent: subtitle }));
  const lines = changes.slice(0, MAX_CHANGES).map(({ kind, id, path, before, after, entry }) => {
    const [from, to] = [before, after].map((value) => (value === undefined ? null : formatValue(value)));
    const delta = isNumber(before) && isNumber(after) ? subtract(after, before) : null;
    let change = `${from} → ${to}`;
    if (from === null) change = `added: ${to}`;
    else if (to === null) change = `removed: ${from}`;
    const line = el("span", { className: from === null ? "added" : "" }, `${path.join(" ")} `, el("em", {}, change));
    if (delta !== null) line.append(el("em", {}, ` (${delta > 0 ? "+" : ""}${formatNumber(delta)})`));
    const onclick = () => select(entry ? { entry } : { [kind]: id });
    return el("li", {}, el("button", { onclick }, el("i", {}, kind), el("b", {}, id), line));
  });
  const omitted = changes.length - lines.length;
  let footer = "";
  if (!changes.length) footer = "No differences.";
  else if (omitted) footer = `${formatNumber(omitted)} more not shown. Use the search field to narrow the list.`;
  $("changes").replaceChildren(...lines, ...(footer ? [el("li", { className: "message" }, footer)] : []));
}

/** Create the heading and the first rows of a module's table. A table that is too large to load has only a link. */
function createTablePreview(scene, module, name, count, select) {
  const rows = scene.tableRows.get(`${module}/${name}`) ?? new Map();
  const keys = [...rows.keys()];
  const sortKeys = keys.map((key) => (/^\d{1,15}$/.test(key) ? Number(key) : key));
  const firstKeys = sortedIndexes(keys.keys(), sortKeys, false, MAX_MODULE_ROWS).map((index) => keys[index]);
  const prefix = `row/${module}/${name}/`;
  const table = rowTable(firstKeys.map((key) => [key, rows.get(key)]), {
    select: (key) => select({ entry: prefix + key }),
    line: (key, ...path) => ({ key: prefix + key, path }),
  });
  const button = { className: "plain mark", hidden: count <= firstKeys.length, onclick: () => select({ module }) };
  const showAllButton = el("button", button, `Show all ${formatNumber(count)}`);
  return el("div", {}, tableHeading(name, count, tableMarks(module, name)), table, showAllButton);
}

/** Show each module's state, table sizes and a chart of one of its numbers. Without a map, its rows come first. */
export function showModules(scene, select) {
  const ids = [
    ...new Set([scene.versions, scene.modules, scene.series].flatMap((source) => [...source.keys()])),
  ].sort();
  $("modules-title").replaceChildren("Modules ", el("span", { textContent: ids.length ? "" : "none yet" }));
  const create = (id) => {
    const name = el("button", { className: "plain", textContent: id, onclick: () => select({ module: id }) });
    const title = el("h3", {}, name, el("span"), el("select"));
    return el("article", {}, title, el("div", { className: "previews" }), el("div", { className: "chart" }), el("div"));
  };
  syncChildren($("modules"), ids, (id) => id, create, (box, id) => {
    const [title, previews, chart, state] = box.children;
    const seriesSelect = title.lastChild;
    seriesSelect.previousSibling.replaceChildren(scene.versions.get(id) ?? "", ...stateMarks(id));
    const lines = scene.series.get(id) ?? new Map();
    if (seriesSelect.length !== lines.size) {
      const names = [...lines.keys()];
      const preferred = lines.has(seriesSelect.value)
        ? seriesSelect.value
        : names.find((name) => /price|total|^\w+$/.test(name));
      seriesSelect.replaceChildren(...names.map((name) => el("option", { textContent: name })));
      if (preferred) seriesSelect.value = preferred;
    }
    seriesSelect.ariaLabel = `Value to chart for ${id}`;
    seriesSelect.onchange = () => showModules(scene, select);
    seriesSelect.hidden = chart.hidden = !lines.size;
    if (lines.size) drawLine(chart, lines.get(seriesSelect.value), seriesSelect.value);
    const isPlaceless = document.body.classList.contains("placeless");
    const limit = isPlaceless ? MAX_MODULE_ROWS_WITHOUT_MAP : MAX_MODULE_ROWS;
    const [encodedState, rowCounts] = [scene.modules.get(id), scene.rowCounts.get(id)];
    const renderKey = [encodedState, rowCounts, isPlaceless && scene.rowRevision];
    if (box.matches(":active") || state.renderKey?.every((input, index) => input === renderKey[index])) return;
    state.renderKey = renderKey;
    const parts = encodedState
      ? stateTables(decodeModuleState(encodedState), limit, `modstate/${id}`, () => select({ module: id }))
      : [];
    const sizes = Object.entries(rowCounts ?? {});
    if (!parts.length && !sizes.length) parts.push(el("p", { className: "soft", textContent: "No state yet" }));
    previews.replaceChildren();
    for (const [name, count] of sizes) {
      if (isPlaceless) previews.append(createTablePreview(scene, id, name, count, select));
      else parts.push(tableHeading(name, count, tableMarks(id, name)));
    }
    state.replaceChildren(...parts);
  });
}

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const [CHART_WIDTH, CHART_HEIGHT] = [300, 60];

/** Draw [height, value] points as an SVG line chart in `box`, with a vertical marker at the height `marked`. */
export function drawLine(box, points, name, marked) {
  if (!box.firstChild) {
    const svg = document.createElementNS(SVG_NAMESPACE, "svg");
    svg.setAttribute("viewBox", `0 0 ${CHART_WIDTH} ${CHART_HEIGHT}`);
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("role", "img");
    svg.append(document.createElementNS(SVG_NAMESPACE, "path"), document.createElementNS(SVG_NAMESPACE, "path"));
    box.append(svg, el("dl"));
  }
  const values = points.map(([, value]) => value);
  // Math.min and Math.max do not accept BigInt.
  const low = values.reduce((a, b) => (b < a ? b : a));
  const high = values.reduce((a, b) => (b > a ? b : a));
  const aboveLow = (value) => Number(subtract(value, low));
  const [from, to] = [points[0][0], points.at(-1)[0]];
  const x = (height) => (((height - from) / Math.max(1, to - from)) * CHART_WIDTH).toFixed(1);
  const y = (value) =>
    (high > low
      ? CHART_HEIGHT - 3 - (aboveLow(value) / aboveLow(high)) * (CHART_HEIGHT - 6)
      : CHART_HEIGHT / 2
    ).toFixed(1);
  const [svg, list] = box.children;
  svg.firstChild.setAttribute("d", `M${points.map(([height, value]) => `${x(height)} ${y(value)}`).join("L")}`);
  svg.lastChild.setAttribute("d", marked >= from && marked <= to ? `M${x(marked)} 0V${CHART_HEIGHT}` : "");
  svg.setAttribute("aria-label", `${name}, blocks ${from} to ${to}: ${low} to ${high}, last ${values.at(-1)}`);
  const pairs = [["last", values.at(-1)], ["high", high], ["low", low]];
  const toElements = ([term, value]) => [
    el("dt", { textContent: term }),
    el("dd", { textContent: formatNumber(value) }),
  ];
  list.replaceChildren(...pairs.flatMap(toElements));
}

/** Draw the histogram of actions along the slider, with refusals in red. Bars outside `from`..`to` are dimmed. */
export function showActivity(buckets, from, to, lastHeight) {
  const canvas = $("activity");
  const [width, ratio] = [canvas.clientWidth, devicePixelRatio];
  canvas.width = width * ratio;
  canvas.height = 20 * ratio;
  const ctx = canvas.getContext("2d");
  ctx.scale(ratio, ratio);
  const style = getComputedStyle(document.documentElement);
  const [soft, bad] = ["--soft", "--bad"].map((name) => style.getPropertyValue(name));
  // Scale to the 97th percentile, so that a few spikes do not flatten the other bars.
  const limit = buckets.map(({ actions }) => actions).sort((a, b) => a - b)[Math.floor(buckets.length * 0.97)] || 1;
  const bucketWidth =
    (((buckets[1]?.height ?? lastHeight) - (buckets[0]?.height ?? 0)) / Math.max(1, lastHeight)) * width;
  for (const bucket of buckets) {
    ctx.globalAlpha = bucket.height >= from && bucket.height <= to ? 1 : 0.4;
    for (const [color, count] of [[soft, bucket.actions], [bad, bucket.refusals]]) {
      const barHeight = count && Math.max(2, Math.min(1, count / limit) * 19);
      ctx.fillStyle = color;
      ctx.fillRect(
        ((bucket.height - 1) / lastHeight) * width,
        20 - barHeight,
        Math.min(4, Math.max(1, bucketWidth - 1)),
        barHeight,
      );
    }
  }
}
