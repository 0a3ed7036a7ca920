// All that is kept about the people of a world, in columns. Runs in Node.js, too.

import { partsOf } from "./changes.js";
import { isMany, isNumber, isWhole, stateOf, words } from "./world.js";

const COLUMNS = 24;
export const NEAR = 10;
const SLICE = 250; // people who are counted without a break
const [SLICE_MS, BREAK_MS] = [2, 16];

/** Calls a function with each item and its place, with breaks. */
function* inSlices(items, work) {
  let place = 0;
  for (const item of items) {
    work(item, place);
    if (++place % SLICE === 0) yield;
  }
}

/** Returns all that may be kept by the names of agents, as [name, how its keys in the state begin, rows]. */
function sourcesOf({ kept, modules, resources }) {
  const found = [["has", "resource/", resources]];
  for (const [name, rows] of kept) if (rows && !name.endsWith("/map")) found.push([name, `row/${name}/`, rows]);
  for (const [module, encoded] of modules) {
    const state = stateOf(encoded);
    if (!isMany(state)) continue;
    found.push([module, `modstate/${module}`, partsOf(state)]);
    for (const [name, part] of Object.entries(state))
      if (isMany(part)) found.push([`${module}/${name}`, `modstate/${module}`, partsOf(part)]);
  }
  return found;
}

/** Returns for each place how many of the others are near it. */
function* neighbours(places) {
  const squares = new Map();
  const square = (x, y) => (Math.floor(x / NEAR) * 4099 + Math.floor(y / NEAR)) | 0; // whole numbers are found faster
  // Who stand in one place are one spot: else a crowd would take the square of its number.
  const spots = [];
  yield* inSlices(places, ([x, y]) => {
    const here = squares.get(square(x, y)) ?? squares.set(square(x, y), []).get(square(x, y));
    const spot = here.find((one) => one.x === x && one.y === y) ?? here[here.push({ x, y, count: 0, near: -1 }) - 1];
    spot.count++;
    spots.push(spot);
  });
  yield* inSlices(squares, ([key, here]) => {
    for (const side of [-4100, -4099, -4098, -1, 0, 1, 4098, 4099, 4100]) meet(here, squares.get((key + side) | 0));
  });
  return spots.map(({ near }) => near);
}

function meet(spots, others = []) {
  for (const spot of spots)
    for (const { x, y, count } of others)
      if ((x - spot.x) * (x - spot.x) + (y - spot.y) * (y - spot.y) <= NEAR * NEAR) spot.near += count;
}

const ascending = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

/** Returns sum, median, least and most of the numbers among values; nothing where there are none. */
function figuresOf(values) {
  const all = values.filter(isNumber);
  if (!all.length) return undefined;
  const isSmall = all.every((one) => one < 2 ** 36 && one > -(2 ** 36));
  const sorted = isSmall ? new Float64Array(all).sort() : all.map(BigInt).sort(ascending);
  const sum = sorted.reduce((a, b) => a + b);
  return { sum, median: sorted[sorted.length >> 1], least: sorted[0], most: sorted.at(-1) };
}

/**
 * Returns the `names` of the people of a scene, and `columns` with `values` in their order. A column has an `id`, a
 * short `name`, the `prefix` of the keys of the state that it comes from, and `figures` if it has numbers.
 */
export const census = (scene) => goOn(counting(scene), Infinity);

/** Goes on with a work for some time, and returns its result if it has one by then. */
function goOn(work, ms) {
  for (const until = performance.now() + ms; performance.now() < until; ) {
    const { done, value } = work.next();
    if (done) return value;
  }
}

function* counting(scene) {
  const [{ height }, names, places] = [scene, [...scene.agents.keys()], [...scene.agents.values()]];
  const found = [];
  const note = (column, place, value) => {
    const isRecord = isMany(value) && !(Array.isArray(value) && (column.depth || isWhole(value)));
    const fields = isRecord && column.depth < 2 && Object.keys(value);
    // What is kept by the names of others, such as friends, is one column.
    if (!fields || (column.depth && fields.some((field) => scene.agents.has(field)))) {
      if (!column.values && found.length < COLUMNS) found.push(Object.assign(column, { values: Array(names.length) }));
      if (column.values) column.values[place] = value;
      return;
    }
    for (const name of fields) {
      const parts = (column.parts ??= new Map());
      const { id, prefix, depth } = column;
      if (!parts.has(name)) parts.set(name, { id: `${id} ${name}`, name, prefix, depth: depth + 1 });
      note(parts.get(name), place, value[name]);
    }
  };
  for (const [name, prefix, rows] of sourcesOf(scene)) {
    const column = { id: name.replace("/", " "), name: name.split("/").at(-1), prefix, depth: 0 };
    if (rows.size) yield* inSlices(names, (id, place) => rows.has(id) && note(column, place, rows.get(id)));
  }
  found.push({ id: "near", name: "near", prefix: "agent/", depth: 3, values: yield* neighbours(places) });
  for (const column of found) yield (column.figures = figuresOf(column.values));
  found.sort((a, b) => !a.figures - !b.figures || a.depth - b.depth || ascending(a.id, b.id));
  return { height, names, columns: [...found, { id: "position", name: "position", values: places }] };
}

/** Returns the first of some places in a column by the order of its values; those without one come last either way. */
export function inOrder(places, values, isDescending, most = Infinity) {
  const rank = (value) => (isNumber(value) || value === undefined ? value : isWhole(value) && isNumber(value?.[0])
    ? value[0] : isMany(value) ? Object.keys(value).length : words(value));
  const [ranks, sign] = [values.map(rank), isDescending ? -1 : 1];
  const kind = (one) => (one === undefined || one === "" ? 2 : isNumber(one) ? 0 : 1);
  const order = (a, b) => kind(ranks[a]) - kind(ranks[b]) || sign * ascending(ranks[a], ranks[b]);
  let [first, last] = [[], null];
  for (const place of places) {
    if (last === null || order(place, last) < 0) first.push(place);
    if (first.length > 2 * most) last = (first = first.sort(order).slice(0, most)).at(-1);
  }
  return first.sort(order).slice(0, most);
}

const counted = new WeakMap();

/** Returns the census of a scene. That of thousands is some seconds old, and made anew between the frames of the map. */
export function recentCensus(scene) {
  const [last, { size }] = [counted.get(scene), scene.agents];
  const keep = (made) => counted.set(scene, { ...made, at: performance.now() });
  const step = (work) => {
    const made = goOn(work, SLICE_MS);
    if (made) keep(made);
    else setTimeout(step, BREAK_MS, work);
  };
  if (last && (last.height === scene.height || performance.now() - last.at < Math.min(2000, size - 200))) return last;
  if (last && size > SLICE) {
    last.at = Infinity; // it is good until there is the next one
    step(counting(scene));
  } else keep(census(scene));
  return counted.get(scene);
}
