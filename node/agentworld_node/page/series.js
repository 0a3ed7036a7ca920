// Chart a number of a module's events or state over the whole history, from the events in the ledger.

import { drawChart, preferredSeries } from "./chart.js";
import { showDetails } from "./details.js";
import { el } from "./dom.js";
import { fetchEventPage } from "./gateway.js";
import { sampleBlocks } from "./history.js";
import { view } from "./view.js";
import { formatNumber, numbersOf } from "./world.js";

const foundNames = new Map(); // module id -> the names of the series that its charts have come across

/** Return the kinds of events that can have a value of a series. An event's series is named "EVENT FIELD". */
function kindsOf(module, series) {
  const event = series?.match(/^([\w.-]+) /)?.[1];
  if (event) return `${module}.${event},${event}`;
  return series && !series.includes(" ") ? "module.state_updated" : "module.emitted,module.state_updated";
}

/** Show the chart of a module's series, or of any if `series` is undefined. Points appear as they are loaded. */
export async function showSeries({ module, series }, select, signal) {
  const { height } = view.live;
  const onchange = () => select({ line: { module, series: choice.value } });
  const choice = el("select", { ariaLabel: "Value to chart", hidden: true, onchange });
  const [chart, status] = [el("div", { className: "chart", hidden: true }), el("p", { className: "caption" })];
  showDetails(`${module} ${series ?? ""}`, choice, chart, status);
  const recent = [...(view.live.series.get(module) ?? [])].filter(([, points]) => !points.ofRow);
  const names = new Set([...(foundNames.get(module) ?? []), ...recent.map(([name]) => name)]);
  foundNames.set(module, names);
  const lines = new Map();
  let coveredBlocks = 0;
  const render = (note) => {
    const name = series ?? preferredSeries(lines);
    const points = (lines.get(name) ?? []).sort(([a], [b]) => a - b);
    const isSampled = coveredBlocks < height;
    if (choice.length !== names.size) choice.replaceChildren(...[...names].map((one) => el("option", {}, one)));
    Object.assign(choice, { value: name, hidden: !names.size });
    chart.hidden = !points.length;
    if (points.length) drawChart(chart, points, { name, from: 1, to: height, marked: view.past?.height, isSampled });
    const range = `blocks 1 to ${formatNumber(height)}`;
    let caption = `All values in the events of ${range}.`;
    if (isSampled) caption = `Sampled: ${formatNumber(coveredBlocks)} of the ${range}.`;
    status.textContent = `${caption} ${note || (points.length ? "" : "No value was found.")} ${view.missing}`;
  };
  const addPoints = (block) => {
    for (const [name, value] of block.events.filter(({ payload }) => payload.module_id === module).flatMap(numbersOf)) {
      if (!lines.has(name)) lines.set(name, []);
      lines.get(name).push([block.height, value]);
      names.add(name);
    }
  };
  const fetchPage = (from, to) => fetchEventPage(from, to, { kind: kindsOf(module, series) }, signal);
  try {
    render("Loading…");
    for await (const { blocks, covered } of sampleBlocks(fetchPage, height)) {
      blocks.forEach(addPoints);
      coveredBlocks += covered;
      render("Loading…");
    }
    render("");
  } catch (error) {
    render(`Failed to load more: ${error.message}.`);
  }
}
