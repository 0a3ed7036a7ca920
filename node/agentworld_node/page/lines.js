// A number that is kept, as a line over the whole life of the world: read from some of its past states.
//
// A line is {key, path} in the state, or a {column} of the people with one {agent} or a figure {of} all.

import { show } from "./details.js";
import { el } from "./dom.js";
import { partAt } from "./gateway.js";
import { drawLine } from "./panels.js";
import { recentCensus } from "./people.js";
import { draw, later, onDraw, view } from "./view.js";
import { isNumber, number } from "./world.js";

const [POINTS, FEW_POINTS] = [64, 24]; // at most; the second where each has the rows of thousands
let shown = null;

/** Returns the number of a line in a scene, or for a whole column its figures. */
function valueIn(scene, { key, path, column, agent }) {
  if (key) return path.reduce((value, name) => value?.[name], scene.valueAt(key));
  const { names, columns } = recentCensus(scene);
  const found = columns.find(({ id }) => id === column);
  return agent ? found?.values[names.indexOf(agent)] : found?.figures;
}

function prefixesOf({ key, prefix, agent }) {
  if (key || prefix === "agent/") return [key ?? prefix];
  return [`agent/${agent ?? ""}`, prefix.endsWith("/") ? prefix + (agent ?? "") : prefix];
}

/** Returns the blocks to look at. Those of a power of two stay as the world grows, and nodes have their states. */
function heightsOf({ key, prefix, agent }) {
  const most = view.live.agents.size > 1000 && !key && (!agent || prefix === "agent/") ? FEW_POINTS : POINTS;
  const step = 2 ** Math.max(0, Math.ceil(Math.log2(view.live.height / most)));
  return Array.from({ length: Math.floor(view.live.height / step) }, (_, place) => (place + 1) * step);
}

/** Shows a line, which grows while it is read. */
export function showLine(line) {
  const figures = (line.of ? ["sum", "median", "least", "most"] : []).map((of) =>
    el("button", { textContent: of, onclick: () => Object.assign(line, { of }) && draw() }));
  const [chart, says] = [el("div", { className: "chart" }), el("p", { className: "soft" })];
  const { key, path, name, agent = "all" } = line;
  const title = key ? [...key.split("/").slice(1), ...path].join(" ") : `${name} of ${agent}`;
  shown = { line, title, figures, chart, says, values: new Map(), isReading: false, failure: "" };
  show(title, el("div", { className: "pair" }, ...figures), chart, says);
  later();
}

async function readOn(mine) {
  const next = () => heightsOf(mine.line).find((height) => !mine.values.has(height));
  mine.isReading = true;
  for (let height; mine.line === view.chosen.line && (height = next()); later())
    try {
      mine.values.set(height, valueIn(await partAt(height, prefixesOf(mine.line)), mine.line));
    } catch (error) {
      mine.values.set(height, undefined); // a node may have forgotten the first blocks, and have the others
      mine.failure = ` Block ${number(height)} is missing: ${error.message}.`;
    }
  mine.isReading = false;
}

onDraw((now) => {
  if (!shown || shown.line !== view.chosen.line) return;
  const { line, title, figures, chart, says, values } = shown;
  if (!shown.isReading) readOn(shown);
  const heights = heightsOf(line);
  const known = [...heights.map((at) => [at, values.get(at)]), [view.live.height, valueIn(view.live, line)]];
  const points = known.map(([at, value]) => [at, line.of ? value?.[line.of] : value]).filter(([, n]) => isNumber(n));
  for (const button of figures) button.ariaPressed = String(button.textContent === line.of);
  chart.hidden = !points.length;
  if (points.length) drawLine(chart, points, title, view.past && now.height);
  const span = points.length ? `Blocks ${number(points[0][0])} to ${number(points.at(-1)[0])}.` : "";
  const lacks = heights.filter((height) => !values.has(height)).length > 1;
  says.textContent = `${span}${lacks ? " Reading the past …" : ""}${shown.failure}`;
});
