// Chart one number over the whole history of the world, from the changes of its row or by sampling past states.
//
// A "line" describes the number. It is either a {key, path} into the state, or a {column} of the census together with
// an {agent} or with a {statistic} over all agents.

import { drawChart } from "./chart.js";
import { showDetails } from "./details.js";
import { el } from "./dom.js";
import { fetchPartialScene, fetchSnapshotHeight } from "./gateway.js";
import { recentCensus } from "./people.js";
import { RowChanges } from "./rowchanges.js";
import { onDraw, scheduleDraw, view } from "./view.js";
import { formatNumber, isNumber, Scene } from "./world.js";

// The smaller limit applies if each sample has to load the rows of more than a thousand agents.
const [MAX_POINTS, MAX_POINTS_IN_LARGE_WORLD] = [64, 24];
const SNAPSHOT_INTERVAL = 256;
let currentChart = null;

/** Return the value of a line in a scene. For a whole column, return all of its statistics. */
function valueIn(scene, { key, path, column, agent }) {
  if (key) return path.reduce((value, name) => value?.[name], scene.valueAt(key));
  const { names, columns } = recentCensus(scene);
  const match = columns.find(({ id }) => id === column);
  return agent ? match?.values[names.indexOf(agent)] : match?.stats;
}

/** Return the state key prefixes that must be loaded to evaluate a line. */
function prefixesOf({ key, prefix, agent }) {
  if (key || prefix === "agent/") return [key ?? prefix];
  return [`agent/${agent ?? ""}`, prefix.endsWith("/") ? prefix + (agent ?? "") : prefix];
}

/** Return the state key of the table row that holds the number of a line, or null if it is not in a single row. */
function rowKeyOf({ key, prefix, agent }) {
  const fullKey = key ?? (agent ? prefix + agent : "");
  return fullKey.startsWith("row/") ? fullKey : null;
}

/** Return the value of a line in one version of its row. */
function valueInRow(line, key, row) {
  const agents = line.agent ? [{ key: `agent/${line.agent}`, value: { position: [0, 0] } }] : [];
  return valueIn(new Scene(0, [...agents, { key, value: row ?? null }]), line);
}

/**
 * Return the heights at which to sample a line.
 *
 * They are multiples of a power of two, so that samples stay valid as the world grows.
 */
function sampleHeights({ key, prefix, agent }) {
  const maxPoints =
    view.live.agents.size > 1000 && !key && (!agent || prefix === "agent/") ? MAX_POINTS_IN_LARGE_WORLD : MAX_POINTS;
  const step = 2 ** Math.max(0, Math.ceil(Math.log2(view.live.height / maxPoints)));
  const heights = Array.from({ length: Math.floor(view.live.height / step) }, (_, index) => (index + 1) * step);
  return step > 1 ? [1, ...heights] : heights;
}

/** Show the chart of a line in the details panel. Points appear as they are loaded. */
export function showLine(line, select) {
  const statButtons = (line.statistic ? ["sum", "median", "min", "max"] : []).map((statistic) =>
    el("button", { textContent: statistic, onclick: () => select({ line: { ...line, statistic } }) }));
  const [chart, status] = [el("div", { className: "chart" }), el("p", { className: "caption" })];
  const { key, path, name, agent = "all agents" } = line;
  const title = key ? [...key.split("/").slice(1), ...path].join(" ") : `${name} of ${agent}`;
  // A sample has all statistics of a column, so another statistic needs no requests.
  const source = JSON.stringify([view.genesisHash, { ...line, statistic: null }]);
  const values = currentChart?.source === source && !currentChart.failure ? currentChart.values : new Map();
  currentChart = { line, source, title, statButtons, chart, status, values, isLoading: false, failure: "" };
  if (rowKeyOf(line)) currentChart.rowChanges = new RowChanges(rowKeyOf(line), view.live.height);
  showDetails(title, el("div", { className: "pair" }, ...statButtons), chart, status);
  scheduleDraw();
}

/** Load the sample for a height as [height, value]. It is taken at a snapshot instead, if one is close enough. */
async function loadSample(line, wanted) {
  const [previous, last] = sampleHeights(line).slice(-2);
  const step = last - previous;
  const snapshot = step > SNAPSHOT_INTERVAL ? await fetchSnapshotHeight(wanted) : 0;
  const height = snapshot && wanted - snapshot < step ? snapshot : wanted;
  return [height, valueIn(await fetchPartialScene(height, prefixesOf(line)), line)];
}

/** Load the missing samples one at a time, for as long as the line stays selected. */
async function loadSamples(state) {
  const next = () => sampleHeights(state.line).find((height) => !state.values.has(height));
  state.isLoading = true;
  for (let height; state.line === view.selection.line && (height = next()); scheduleDraw())
    try {
      state.values.set(height, await loadSample(state.line, height));
    } catch (error) {
      state.values.set(height, [height]); // a node may have pruned early blocks and still have the later ones
      state.failure = ` Failed to load block ${formatNumber(height)}: ${error.message}.`;
    }
  state.isLoading = false;
}

onDraw(() => {
  if (!currentChart || currentChart.line !== view.selection.line) return;
  const { rowChanges, status } = currentChart;
  const changes = rowChanges?.read(view.live.height);
  if (changes) drawChanges(changes);
  else if (rowChanges?.isLoading) status.textContent = "Loading…";
  else drawSamples();
});

/** Draw every change of a row. The axis ends with the changes, because a short game may be part of a long history. */
function drawChanges(changes) {
  const { line, title, chart, status, rowChanges } = currentChart;
  const points = changes
    .map(([height, row]) => [height, valueInRow(line, rowChanges.key, row)])
    .filter(([, value]) => isNumber(value));
  chart.hidden = !points.length;
  if (points.length) {
    const [from, to] = [points[0][0], points.at(-1)[0]];
    drawChart(chart, points, { name: title, from, to, marked: view.past?.height, isStepped: true });
  }
  const count = `${changes.length} ${changes.length === 1 ? "change" : "changes"}`;
  const range = rowChanges.range.map(formatNumber).join(" to ");
  status.textContent = `Complete: the row has ${count} in blocks ${range}. ${view.missing}`;
}

function drawSamples() {
  const { line, title, statButtons, chart, status, values } = currentChart;
  if (!currentChart.isLoading) loadSamples(currentChart);
  const heights = sampleHeights(line);
  const samples = [
    ...heights.map((height) => values.get(height) ?? [height]),
    [view.live.height, valueIn(view.live, line)],
  ];
  const points = samples
    .map(([height, value]) => [height, line.statistic ? value?.[line.statistic] : value])
    .filter(([, n]) => isNumber(n));
  for (const button of statButtons) button.ariaPressed = String(button.textContent === line.statistic);
  chart.hidden = !points.length;
  const isLoading = heights.filter((height) => !values.has(height)).length > 1;
  const to = view.live.height;
  const isSampled = isLoading || heights.length < to || Boolean(currentChart.failure);
  if (points.length) drawChart(chart, points, { name: title, from: 1, to, marked: view.past?.height, isSampled });
  const range = `blocks 1 to ${formatNumber(to)}`;
  const sampleCount = heights.filter((height) => values.has(height)).length;
  let caption = `The value after each of the ${range}.`;
  if (isSampled) caption = `Sampled: ${sampleCount} of the ${range}. Changes between the samples are missing.`;
  status.textContent = `${caption}${isLoading ? " Loading…" : ""}${currentChart.failure} ${view.missing}`;
}
