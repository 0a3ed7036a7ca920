// Chart one number over the whole history of the world, by sampling past states.
//
// A "line" describes the number. It is either a {key, path} into the state, or a {column} of the census together with
// an {agent} or with a {statistic} over all agents.

import { showDetails } from "./details.js";
import { el } from "./dom.js";
import { fetchPartialScene } from "./gateway.js";
import { drawLine } from "./panels.js";
import { recentCensus } from "./people.js";
import { draw, onDraw, scheduleDraw, view } from "./view.js";
import { formatNumber, isNumber } from "./world.js";

// The smaller limit applies if each sample has to load the rows of more than a thousand agents.
const [MAX_POINTS, MAX_POINTS_IN_LARGE_WORLD] = [64, 24];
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

/**
 * Return the heights at which to sample a line.
 *
 * They are multiples of a power of two, so that samples stay valid as the world grows, and nodes have their states.
 */
function sampleHeights({ key, prefix, agent }) {
  const maxPoints =
    view.live.agents.size > 1000 && !key && (!agent || prefix === "agent/") ? MAX_POINTS_IN_LARGE_WORLD : MAX_POINTS;
  const step = 2 ** Math.max(0, Math.ceil(Math.log2(view.live.height / maxPoints)));
  return Array.from({ length: Math.floor(view.live.height / step) }, (_, index) => (index + 1) * step);
}

/** Show the chart of a line in the details panel. Points appear as they are loaded. */
export function showLine(line) {
  const statButtons = (line.statistic ? ["sum", "median", "min", "max"] : []).map((statistic) =>
    el("button", { textContent: statistic, onclick: () => Object.assign(line, { statistic }) && draw() }));
  const [chart, status] = [el("div", { className: "chart" }), el("p", { className: "soft" })];
  const { key, path, name, agent = "all agents" } = line;
  const title = key ? [...key.split("/").slice(1), ...path].join(" ") : `${name} of ${agent}`;
  currentChart = { line, title, statButtons, chart, status, values: new Map(), isLoading: false, failure: "" };
  showDetails(title, el("div", { className: "pair" }, ...statButtons), chart, status);
  scheduleDraw();
}

/** Load the missing samples one at a time, for as long as the line stays selected. */
async function loadSamples(state) {
  const next = () => sampleHeights(state.line).find((height) => !state.values.has(height));
  state.isLoading = true;
  for (let height; state.line === view.selection.line && (height = next()); scheduleDraw())
    try {
      state.values.set(height, valueIn(await fetchPartialScene(height, prefixesOf(state.line)), state.line));
    } catch (error) {
      state.values.set(height, undefined); // a node may have pruned early blocks and still have the later ones
      state.failure = ` Failed to load block ${formatNumber(height)}: ${error.message}.`;
    }
  state.isLoading = false;
}

onDraw((scene) => {
  if (!currentChart || currentChart.line !== view.selection.line) return;
  const { line, title, statButtons, chart, status, values } = currentChart;
  if (!currentChart.isLoading) loadSamples(currentChart);
  const heights = sampleHeights(line);
  const samples = [
    ...heights.map((height) => [height, values.get(height)]),
    [view.live.height, valueIn(view.live, line)],
  ];
  const points = samples
    .map(([height, value]) => [height, line.statistic ? value?.[line.statistic] : value])
    .filter(([, n]) => isNumber(n));
  for (const button of statButtons) button.ariaPressed = String(button.textContent === line.statistic);
  chart.hidden = !points.length;
  if (points.length) drawLine(chart, points, title, view.past && scene.height);
  const span = points.length ? `Blocks ${formatNumber(points[0][0])} to ${formatNumber(points.at(-1)[0])}.` : "";
  const isLoading = heights.filter((height) => !values.has(height)).length > 1;
  status.textContent = `${span}${isLoading ? " Loading history…" : ""}${currentChart.failure}`;
});
