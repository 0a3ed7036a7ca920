// Draw a line chart with its axes.

import { el } from "./dom.js";
import { formatNumber, subtract } from "./world.js";

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const [WIDTH, HEIGHT] = [1000, 100];

// Math.min and Math.max do not accept BigInt.
const lowestOf = (values) => values.reduce((a, b) => (b < a ? b : a));
const highestOf = (values) => values.reduce((a, b) => (b > a ? b : a));

const COUNTER_NAME = /(^|[ _])(week|round|turn|day|month|year|period|phase|tick|beat|step|height|id|index|number)$/;
const JUDGED_POINTS = 200;

/** Return how much a series is likely to tell. A clock or a constant tells least, and a value that swings most. */
function interestOf(name, points) {
  const values = points.slice(-JUDGED_POINTS).map(([, value]) => value);
  const rises = values.some((value, index) => value > values[index - 1]);
  const falls = values.some((value, index) => value < values[index - 1]);
  let interest = 0;
  if (!COUNTER_NAME.test(name)) interest += 16;
  if (rises || falls) interest += 8;
  if (/price|total/.test(name)) interest += 4;
  if (rises && falls) interest += 2;
  if (!points.ofRow) interest += 1;
  return interest;
}

/** Return the name of the most interesting series in a map of names to points. */
export function preferredSeries(lines) {
  const rated = [...lines].map(([name, points]) => ({ name, interest: interestOf(name, points) }));
  return rated.sort((a, b) => b.interest - a.interest)[0]?.name;
}

function createParts() {
  const svg = document.createElementNS(SVG_NAMESPACE, "svg");
  svg.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("role", "img");
  svg.append(document.createElementNS(SVG_NAMESPACE, "path"), document.createElementNS(SVG_NAMESPACE, "path"));
  return [el("div", { className: "y-axis" }), svg, el("div", { className: "x-axis" }), el("dl")];
}

/**
 * Draw [height, value] points in `box`, for the blocks `from` to `to`, with a vertical marker at the height `marked`.
 *
 * With `isSampled`, the points are only some of the values in that range. With `isStepped`, each value lasts until the
 * next point.
 */
export function drawChart(box, points, { name, from, to, marked, isSampled = false, isStepped = false }) {
  if (!box.firstChild) box.append(...createParts());
  const [yAxis, svg, xAxis, figures] = box.children;
  const values = points.map(([, value]) => value);
  const [low, high] = [lowestOf(values), highestOf(values)];
  const aboveLow = (value) => Number(subtract(value, low));
  const x = (height) => Math.round(((height - from) / Math.max(1, to - from)) * WIDTH);
  const y = (value) => (HEIGHT * (high > low ? 1 - aboveLow(value) / aboveLow(high) : 0.5)).toFixed(1);
  // A long history has many values for each column of pixels, of which four determine the picture.
  const columns = new Map(points.map(([height]) => [x(height), []]));
  for (const [height, value] of points) columns.get(x(height)).push(value);
  const strokes = [...columns].map(([left, all], index) => {
    const corners = [all[0], lowestOf(all), highestOf(all), all.at(-1)].map((value) => `${left} ${y(value)}`);
    if (index === 0) return `M${corners.join("L")}`;
    return `${isStepped ? `H${left}` : ""}L${corners.join("L")}`;
  });
  if (from === to) strokes.push(`H${WIDTH}`); // a single point would be invisible
  svg.firstChild.setAttribute("d", strokes.join(""));
  svg.lastChild.setAttribute("d", marked >= from && marked <= to ? `M${x(marked)} 0V${HEIGHT}` : "");
  box.classList.toggle("sampled", isSampled);
  const label = (text) => el("span", {}, text);
  yAxis.replaceChildren(...[...new Set([high, low])].map(formatNumber).map(label));
  const ticks = [...new Set([from, ...((to - from) % 2 && to - from < 50 ? [] : [Math.round((from + to) / 2)]), to])];
  xAxis.replaceChildren(...ticks.map((height, index) => label(`${index ? "" : "block "}${formatNumber(height)}`)));
  const terms = isSampled ? ["last sample", "highest sample", "lowest sample"] : ["last", "high", "low"];
  const pairs = [values.at(-1), high, low].map((value, index) => [terms[index], formatNumber(value)]);
  svg.setAttribute("aria-label", `${name}, blocks ${from} to ${to}: ${pairs.flat().join(" ")}`);
  figures.replaceChildren(...pairs.map(([term, text]) => el("div", {}, el("dt", {}, term), el("dd", {}, text))));
}
