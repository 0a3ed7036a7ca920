// All that is kept about the people of a world, in columns. Runs in Node.js, too.

import { partsOf } from "./changes.js";
import { isMany, isNumber, isWhole, stateOf, words } from "./world.js";

const COLUMNS = 24;
export const NEAR = 10;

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
function neighbours(places) {
  const squares = new Map();
  const square = (x, y) => (Math.floor(x / NEAR) * 4099 + Math.floor(y / NEAR)) | 0; // whole numbers are found faster
  // Who stand in one place are one spot: else a crowd would take the square of its number.
  const spots = places.map(([x, y]) => {
    const here = squares.get(square(x, y)) ?? squares.set(square(x, y), []).get(square(x, y));
    const spot = here.find((one) => one.x === x && one.y === y) ?? here[here.push({ x, y, count: 0, near: -1 }) - 1];
    spot.count++;
    return spot;
  });
  squares.forEach((here, key) => {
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
export function census(scene) {
  const [names, places] = [[...scene.agents.keys()], [...scene.agents.values()]];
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
    if (rows.size) names.forEach((id, place) => rows.has(id) && note(column, place, rows.get(id)));
  }
  found.push({ id: "near", name: "near", prefix: "agent/", depth: 3, values: neighbours(places) });
  for (const column of found) column.figures = figuresOf(column.values);
  found.sort((a, b) => !a.figures - !b.figures || a.depth - b.depth || ascending(a.id, b.id));
  return { height: scene.height, names, columns: [...found, { id: "position", name: "position", values: places }] };
}

/** Returns some places in a column by the order of its values; those without a value come last either way. */
export function inOrder(places, values, isDescending) {
  const rank = (value) => (isNumber(value) || value === undefined ? value : isWhole(value) && isNumber(value?.[0])
    ? value[0] : isMany(value) ? Object.keys(value).length : words(value));
  const [ranks, sign] = [values.map(rank), isDescending ? -1 : 1];
  const kind = (one) => (one === undefined || one === "" ? 2 : isNumber(one) ? 0 : 1);
  return places.sort((a, b) => kind(ranks[a]) - kind(ranks[b]) || sign * ascending(ranks[a], ranks[b]));
}

const counted = new WeakMap();

/** Returns the census of a scene. That of thousands is up to three seconds old: it costs the map some frames. */
export function recentCensus(scene) {
  const last = counted.get(scene);
  const isGood = last && (last.height === scene.height || performance.now() - last.at < Math.min(3000, scene.agents.size - 200));
  if (!isGood) counted.set(scene, { ...census(scene), at: performance.now() });
  return counted.get(scene);
}
