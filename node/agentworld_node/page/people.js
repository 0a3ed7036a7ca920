// All that is kept about the people of a world, in columns. Runs in Node.js, too.

import { namedParts } from "./changes.js";
import { isCollection, isNumber, isInlineValue, decodeModuleState, formatValue } from "./world.js";

const MAX_COLUMNS = 24;
export const NEIGHBOR_DISTANCE = 10;
const SLICE_SIZE = 250; // people who are counted without a break
const [SLICE_MS, SLICE_DELAY_MS] = [2, 16];

/** Calls a function with each item and its place, with breaks. */
function* forEachInSlices(items, callback) {
  let index = 0;
  for (const item of items) {
    callback(item, index);
    if (++index % SLICE_SIZE === 0) yield;
  }
}

/** Returns all that may be kept by the names of agents, as [name, how its keys in the state begin, rows]. */
function columnSources({ tableRows, modules, resources }) {
  const sources = [["has", "resource/", resources]];
  for (const [name, rows] of tableRows) if (rows && !name.endsWith("/map")) sources.push([name, `row/${name}/`, rows]);
  for (const [module, encoded] of modules) {
    const state = decodeModuleState(encoded);
    if (!isCollection(state)) continue;
    sources.push([module, `modstate/${module}`, namedParts(state)]);
    for (const [name, part] of Object.entries(state))
      if (isCollection(part)) sources.push([`${module}/${name}`, `modstate/${module}`, namedParts(part)]);
  }
  return sources;
}

/** Returns for each place how many of the others are near it. */
function* countNeighbors(positions) {
  const grid = new Map();
  const cellKey = (x, y) => (Math.floor(x / NEIGHBOR_DISTANCE) * 4099 + Math.floor(y / NEIGHBOR_DISTANCE)) | 0; // whole numbers are found faster
  // Who stand in one place are one spot: else a crowd would take the square of its number.
  const spots = [];
  yield* forEachInSlices(positions, ([x, y]) => {
    const cellSpots = grid.get(cellKey(x, y)) ?? grid.set(cellKey(x, y), []).get(cellKey(x, y));
    const spot = cellSpots.find((candidate) => candidate.x === x && candidate.y === y) ?? cellSpots[cellSpots.push({ x, y, count: 0, near: -1 }) - 1];
    spot.count++;
    spots.push(spot);
  });
  yield* forEachInSlices(grid, ([key, cellSpots]) => {
    for (const offset of [-4100, -4099, -4098, -1, 0, 1, 4098, 4099, 4100]) addNeighbors(cellSpots, grid.get((key + offset) | 0));
  });
  return spots.map(({ near }) => near);
}

function addNeighbors(spots, others = []) {
  for (const spot of spots)
    for (const { x, y, count } of others)
      if ((x - spot.x) * (x - spot.x) + (y - spot.y) * (y - spot.y) <= NEIGHBOR_DISTANCE * NEIGHBOR_DISTANCE) spot.near += count;
}

const ascending = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

/** Returns sum, median, least and most of the numbers among values; nothing where there are none. */
function computeStats(values) {
  const numbers = values.filter(isNumber);
  if (!numbers.length) return undefined;
  const isSmall = numbers.every((value) => value < 2 ** 36 && value > -(2 ** 36));
  const sorted = isSmall ? new Float64Array(numbers).sort() : numbers.map(BigInt).sort(ascending);
  const sum = sorted.reduce((a, b) => a + b);
  return { sum, median: sorted[sorted.length >> 1], least: sorted[0], most: sorted.at(-1) };
}

/**
 * Returns the `names` of the people of a scene, and `columns` with `values` in their order. A column has an `id`, a
 * short `name`, the `prefix` of the keys of the state that it comes from, and `figures` if it has numbers.
 */
export const buildCensus = (scene) => runFor(censusSteps(scene), Infinity);

/** Goes on with a work for some time, and returns its result if it has one by then. */
function runFor(generator, ms) {
  for (const until = performance.now() + ms; performance.now() < until; ) {
    const { done, value } = generator.next();
    if (done) return value;
  }
}

function* censusSteps(scene) {
  const [{ height }, names, positions] = [scene, [...scene.agents.keys()], [...scene.agents.values()]];
  const columns = [];
  const addValue = (column, index, value) => {
    const isRecord = isCollection(value) && !(Array.isArray(value) && (column.depth || isInlineValue(value)));
    const fields = isRecord && column.depth < 2 && Object.keys(value);
    // What is kept by the names of others, such as friends, is one column.
    if (!fields || (column.depth && fields.some((field) => scene.agents.has(field)))) {
      if (!column.values && columns.length < MAX_COLUMNS) columns.push(Object.assign(column, { values: Array(names.length) }));
      if (column.values) column.values[index] = value;
      return;
    }
    for (const name of fields) {
      const parts = (column.parts ??= new Map());
      const { id, prefix, depth } = column;
      if (!parts.has(name)) parts.set(name, { id: `${id} ${name}`, name, prefix, depth: depth + 1 });
      addValue(parts.get(name), index, value[name]);
    }
  };
  for (const [name, prefix, rows] of columnSources(scene)) {
    const column = { id: name.replace("/", " "), name: name.split("/").at(-1), prefix, depth: 0 };
    if (rows.size) yield* forEachInSlices(names, (id, index) => rows.has(id) && addValue(column, index, rows.get(id)));
  }
  columns.push({ id: "near", name: "near", prefix: "agent/", depth: 3, values: yield* countNeighbors(positions) });
  for (const column of columns) yield (column.stats = computeStats(column.values));
  columns.sort((a, b) => !a.stats - !b.stats || a.depth - b.depth || ascending(a.id, b.id));
  return { height, names, columns: [...columns, { id: "position", name: "position", values: positions }] };
}

/** Returns the first of some places in a column by the order of its values; those without one come last either way. */
export function sortedIndexes(indexes, values, isDescending, limit = Infinity) {
  const sortKey = (value) => (isNumber(value) || value === undefined ? value : isInlineValue(value) && isNumber(value?.[0])
    ? value[0] : isCollection(value) ? Object.keys(value).length : formatValue(value));
  const [sortKeys, sign] = [values.map(sortKey), isDescending ? -1 : 1];
  const group = (key) => (key === undefined || key === "" ? 2 : isNumber(key) ? 0 : 1);
  const compare = (a, b) => group(sortKeys[a]) - group(sortKeys[b]) || sign * ascending(sortKeys[a], sortKeys[b]);
  let [best, cutoff] = [[], null];
  for (const index of indexes) {
    if (cutoff === null || compare(index, cutoff) < 0) best.push(index);
    if (best.length > 2 * limit) cutoff = (best = best.sort(compare).slice(0, limit)).at(-1);
  }
  return best.sort(compare).slice(0, limit);
}

const censusCache = new WeakMap();

/** Returns the census of a scene. That of thousands is some seconds old, and made anew between the frames of the map. */
export function recentCensus(scene) {
  const [cached, { size }] = [censusCache.get(scene), scene.agents];
  const store = (census) => censusCache.set(scene, { ...census, builtAt: performance.now() });
  const step = (generator) => {
    const census = runFor(generator, SLICE_MS);
    if (census) store(census);
    else setTimeout(step, SLICE_DELAY_MS, generator);
  };
  if (cached && (cached.height === scene.height || performance.now() - cached.builtAt < Math.min(2000, size - 200))) return cached;
  if (cached && size > SLICE_SIZE) {
    cached.builtAt = Infinity; // it is good until there is the next one
    step(censusSteps(scene));
  } else store(buildCensus(scene));
  return censusCache.get(scene);
}
