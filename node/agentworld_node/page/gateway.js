// Reads the world from the gateway that serves the page. Paths are relative, so that it may lie behind a proxy.

import { get, inWords } from "./client.js";
import { fromJson } from "./wire.js";
import { KEPT_ROWS, Scene } from "./world.js";

export const BLOCKS_BEFORE = 255; // of which events are shown when a moment is opened
const PREFIXES = ["agent/", "object/", "modstate/", "active/", "resource/", "rows/"];
const [TABLES, PARTS] = [32, 48]; // so many tables are read, in so many answers of at most 1 MiB
const EPOCHS = 64; // so far back the keys of governance are known

/** Returns blocks with their events, from one height to another. */
export async function blocks(from, to, signal) {
  const found = [];
  for (let next = from; next !== null && next <= to; ) {
    const part = await get(`v1/events?from=${next}&to=${to}`, signal);
    found.push(...part.blocks);
    next = part.next;
  }
  return found;
}

/**
 * Returns the entries of the state that begin so, or of them those that are not what they were after a block. They are
 * null where that takes more answers than `may` has `left`.
 */
export async function entriesOf(prefix, height, signal, since, may = { left: Infinity }) {
  const entries = [];
  for (let after = ""; after !== null; ) {
    if (may.left-- <= 0) return { height, entries: null };
    const query = new URLSearchParams({ prefix, after, limit: 4096, ...(height !== null && { height }) });
    if (since !== undefined) query.set("since", since);
    const page = await get(`v1/state?${query}`, signal);
    entries.push(...page.entries);
    height = page.height;
    after = page.next;
  }
  return { height, entries };
}

let governance = [];

/** Reads which keys govern the world, or have done so: their agents are helpers. */
export async function readGovernance() {
  const all = [await get("v1/directories/latest")];
  while (all.at(-1).epoch > 1 && all.length < EPOCHS) all.push(await get(`v1/directories/${all.at(-1).epoch - 1}`));
  governance = [...new Set(all.flatMap((directory) => directory.governance.map((key) => key.public_key)))];
}

/** Returns the entries that begin in one of some ways, all of one block. */
async function entriesAt(wanted, [first, ...others], signal) {
  const { height, entries } = await entriesOf(first, wanted, signal);
  const more = await Promise.all(others.map((prefix) => entriesOf(prefix, height, signal)));
  return { height, entries: entries.concat(...more.map((part) => part.entries)) };
}

/** Returns what a scene is made of. Of the tables the maps come first, then the others from the smallest on. */
export async function stateAt(wanted, signal) {
  let { height, entries } = await entriesAt(wanted, PREFIXES, signal);
  const tables = entries.filter(({ key }) => key.startsWith("rows/")).map((one) => [one.key.slice(5), one.value.count]);
  tables.sort(([a, one], [b, other]) => b.endsWith("/map") - a.endsWith("/map") || one - other);
  const [unread, may] = [[], { left: PARTS }];
  let all = 0;
  for (const [place, [name, count]] of tables.entries()) {
    const fits = place < TABLES && (all += count) <= KEPT_ROWS;
    const rows = fits && (await entriesOf(`row/${name}/`, height, signal, undefined, may)).entries;
    if (rows) entries = entries.concat(rows);
    else unread.push(name);
  }
  return { height, entries, governance, unread };
}

/** Returns the world after a block, or as it is now, with what happened in this block. */
export async function sceneAt(wanted, signal) {
  const { height, entries, ...more } = await stateAt(wanted, signal);
  const scene = new Scene(height, entries, more);
  for (const block of height ? await blocks(height, height, signal) : []) scene.add(block);
  return scene;
}

/** Returns the world after a block with no more in it than the entries that begin so. */
export const partAt = async (height, prefixes) =>
  new Scene(height, (await entriesAt(height, prefixes)).entries, { governance });

/** Counts the rows of a scene anew, those of the newest block if it is live. */
export async function countRows(scene, isLive) {
  scene.isCounted = true;
  scene.count((await entriesOf("rows/", isLive ? null : scene.height)).entries);
}

const MOST_CHANGED = 1000;

/** Returns the rows of modules that differ between two blocks: the first of them, and whether there are more. */
export async function changedRows(from, to) {
  const { entries, next } = await get(`v1/state?prefix=row/&since=${from}&height=${to}&limit=${MOST_CHANGED}`);
  return { entries, hasMore: next !== null };
}

/** Adds to a scene what happened in the blocks before it was made. */
export async function addEarlier(scene, signal) {
  const last = scene.height - 1;
  if (last > 0) scene.precede(await blocks(Math.max(1, last + 1 - BLOCKS_BEFORE), last, signal));
}

/** Calls `take` with each new block from a height on, `problem` with what is wrong, and `ended` once in the end. */
export function follow(from, take, problem, ended) {
  const stream = new EventSource(`v1/events?from=${from}`);
  stream.addEventListener("block", (event) => take(fromJson(event.data)));
  stream.addEventListener("problem", (event) => problem(inWords(JSON.parse(event.data).error)));
  // A browser alone would not try again after an error of a proxy.
  stream.onerror = () => {
    stream.close();
    ended();
  };
  return stream;
}
