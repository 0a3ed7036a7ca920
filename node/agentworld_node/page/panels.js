// The panels for changes and modules, and the activity histogram along the slider.

import { diffScenes, diffTableRows } from "./changes.js";
import { drawChart, preferredSeries } from "./chart.js";
import { $, el, keepingFocus, syncChildren } from "./dom.js";
import { formatInstant } from "./instants.js";
import { showOutcome } from "./outcome.js";
import { createTablePreview, previewOrders } from "./previews.js";
import { stateMarks, tableMarks } from "./privacy.js";
import { stateTables, tableHeading } from "./tables.js";
import { decodeModuleState, formatNumber, formatValue, isQuantity, subtract } from "./world.js";

const MAX_CHANGES = 300;
// The number of rows that are shown of each list in a module's state.
const [MAX_MODULE_ROWS, MAX_MODULE_ROWS_WITHOUT_MAP] = [12, 48];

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
    oldScene.time && !oldScene.world ? ` · ${formatInstant(oldScene.time)} to ${formatInstant(newScene.time)}` : "";
  const count = `${formatNumber(changes.length)}${rowChanges.hasMore ? "+" : ""}`;
  const span = oldScene.world
    ? `, ${block(oldScene)}, to ${worldName}, ${block(newScene)}`
    : ` to ${formatNumber(newScene.height)}`;
  const unread = rowChanges.unread?.length ? ` · too large to compare: ${rowChanges.unread.join(", ")}` : "";
  const subtitle = `${count} from ${names[0]}${span}${times}${unread}`;
  $("changes-title").replaceChildren("Changes ", el("span", { textContent: subtitle }));
  const lines = changes.slice(0, MAX_CHANGES).map(({ kind, id, path, before, after, entry }) => {
    const name = path.join(" ");
    const [from, to] = [before, after].map((value) => (value === undefined ? null : formatValue(value, name)));
    const delta = isQuantity(before, name) && isQuantity(after, name) ? subtract(after, before) : null;
    let change = `${from} → ${to}`;
    if (from === null) change = `added: ${to}`;
    else if (to === null) change = `removed: ${from}`;
    const line = el("span", { className: from === null ? "added" : "" }, `${name} `, el("em", {}, change));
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

/** Show each module's state, its tables or their sizes, and a chart of one of its numbers. */
export function showModules(scene, select) {
  const isPlaceless = document.body.classList.contains("placeless");
  const ids = [
    ...new Set([scene.versions, scene.modules, scene.series].flatMap((source) => [...source.keys()])),
  ].sort();
  // The tables of a module without a chart would push the first chart off the screen.
  if (isPlaceless) ids.sort((a, b) => Number(scene.series.has(b)) - Number(scene.series.has(a)));
  $("modules-title").replaceChildren("Modules ", el("span", { textContent: ids.length ? "" : "none yet" }));
  const create = (id) => {
    const name = el("button", { className: "plain", textContent: id, onclick: () => select({ module: id }) });
    const title = el("h3", {}, name, el("span"), el("select", { ariaLabel: `Value to chart for ${id}` }));
    const whole = el("button", { className: "plain mark" }, "Chart the whole history");
    const caption = el("p", { className: "caption" }, el("span"), whole);
    const plot = el("div", { className: "plot" }, el("div", { className: "chart" }), caption);
    const data = el("div", { className: "data" }, el("div", { className: "previews" }), el("div"));
    return el("article", {}, title, plot, data);
  };
  syncChildren($("modules"), ids, (id) => id, create, (box, id) => {
    const [title, plot, data] = box.children;
    title.children[1].replaceChildren(scene.versions.get(id) ?? "", ...stateMarks(id));
    showModuleChart(plot, title.lastChild, scene, id, select);
    const [encodedState, rowCounts] = [scene.modules.get(id), scene.rowCounts.get(id)];
    const renderKey = [encodedState, rowCounts, isPlaceless && scene.rowRevision, previewOrders.revision];
    // A button that is replaced while it is pressed loses its click.
    const isPressed = box.matches(":active") && data.renderKey?.at(-1) === previewOrders.revision;
    if (isPressed || data.renderKey?.every((input, index) => input === renderKey[index])) return;
    data.renderKey = renderKey;
    const limit = isPlaceless ? MAX_MODULE_ROWS_WITHOUT_MAP : MAX_MODULE_ROWS;
    const parts = encodedState
      ? stateTables(decodeModuleState(encodedState), limit, `modstate/${id}`, () => select({ module: id }))
      : [];
    const sizes = Object.entries(rowCounts ?? {});
    if (!parts.length && !sizes.length) parts.push(el("p", { className: "soft", textContent: "No state yet" }));
    const previews = [];
    for (const [name, count] of sizes) {
      if (isPlaceless) previews.push(createTablePreview(scene, id, name, count, select));
      else parts.push(tableHeading(name, count, tableMarks(id, name)));
    }
    keepingFocus(data, () => {
      data.firstChild.replaceChildren(...previews);
      data.lastChild.replaceChildren(...parts);
    });
  });
}

/** Draw the recent values of the series that the user has picked in `choice`, or else of the most interesting one. */
function showModuleChart(plot, choice, scene, module, select) {
  const [chart, caption] = plot.children;
  const lines = scene.series.get(module) ?? new Map();
  const name = lines.has(choice.picked) ? choice.picked : preferredSeries(lines);
  syncChildren(choice, lines.keys(), (one) => one, (one) => new Option(one, one));
  if (choice.value !== name && !choice.matches(":focus")) choice.value = name;
  choice.onchange = () => {
    choice.picked = choice.value;
    showModuleChart(plot, choice, scene, module, select);
  };
  choice.hidden = chart.hidden = !lines.size;
  const points = lines.get(choice.value);
  caption.firstChild.textContent = "";
  caption.lastChild.onclick = () => select({ line: points?.ofRow ?? { module, series: choice.value || undefined } });
  if (!points) return;
  const [from, to] = [points[0][0], points.at(-1)[0]];
  drawChart(chart, points, { name: choice.value, from, to, isStepped: Boolean(points.ofRow) });
  caption.firstChild.textContent = `Recent values, of blocks ${formatNumber(from)} to ${formatNumber(to)}. `;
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
  // The gateway has no counts for pruned blocks, which must not look like a quiet time.
  const uncountedWidth = (((buckets[0]?.height ?? 1) - 1) / lastHeight) * width;
  ctx.fillStyle = soft;
  if (uncountedWidth > 0) ctx.fillText("not counted", 0, 16, uncountedWidth);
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
