// Reads the world from the gateway that serves the page. Paths are relative, so that it may lie behind a proxy.

import { get, inWords } from "./client.js";
import { fromJson } from "./wire.js";
import { MAX_TABLE_ROWS, Scene } from "./world.js";

export const HISTORY_BLOCKS = 255; // of which events are shown when a moment is opened
const SCENE_PREFIXES = ["agent/", "object/", "modstate/", "active/", "resource/", "rows/"];
const [MAX_TABLES, MAX_ROW_REQUESTS] = [32, 48]; // so many tables are read, in so many answers of at most 1 MiB
const MAX_EPOCHS = 64; // so far back the keys of governance are known

/** Returns blocks with their events, from one height to another. */
export async function fetchBlocks(from, to, signal) {
  const blocks = [];
  for (let next = from; next !== null && next <= to; ) {
    const page = await get(`v1/events?from=${next}&to=${to}`, signal);
    blocks.push(...page.blocks);
    next = page.next;
  }
  return blocks;
}

/**
 * Returns the entries of the state that begin so, or of them those that are not what they were after a block. They are
 * null where that takes more answers than `may` has `left`.
 */
export async function fetchEntries(prefix, height, signal, since, budget = { requestsLeft: Infinity }) {
  const entries = [];
  for (let after = ""; after !== null; ) {
    if (budget.requestsLeft-- <= 0) return { height, entries: null };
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
export async function loadGovernanceKeys() {
  const directories = [await get("v1/directories/latest")];
  while (directories.at(-1).epoch > 1 && directories.length < MAX_EPOCHS) directories.push(await get(`v1/directories/${directories.at(-1).epoch - 1}`));
  governance = [...new Set(directories.flatMap((directory) => directory.governance.map((key) => key.public_key)))];
}

/** Returns the entries that begin in one of some ways, all of one block. */
async function fetchPrefixes(requestedHeight, [first, ...others], signal) {
  const { height, entries } = await fetchEntries(first, requestedHeight, signal);
  const results = await Promise.all(others.map((prefix) => fetchEntries(prefix, height, signal)));
  return { height, entries: entries.concat(...results.map((result) => result.entries)) };
}

/** Returns what a scene is made of. Of the tables the maps come first, then the others from the smallest on. */
export async function fetchState(requestedHeight, signal) {
  let { height, entries } = await fetchPrefixes(requestedHeight, SCENE_PREFIXES, signal);
  const tables = entries.filter(({ key }) => key.startsWith("rows/")).map((entry) => [entry.key.slice(5), entry.value.count]);
  tables.sort(([a, countA], [b, countB]) => b.endsWith("/map") - a.endsWith("/map") || countA - countB);
  const [unread, budget] = [[], { requestsLeft: MAX_ROW_REQUESTS }];
  let totalRows = 0;
  for (const [index, [name, count]] of tables.entries()) {
    const fits = index < MAX_TABLES && (totalRows += count) <= MAX_TABLE_ROWS;
    const rows = fits && (await fetchEntries(`row/${name}/`, height, signal, undefined, budget)).entries;
    if (rows) entries = entries.concat(rows);
    else unread.push(name);
  }
  return { height, entries, governance, unread };
}

/** Returns the world after a block, or as it is now, with what happened in this block. */
export async function fetchScene(requestedHeight, signal) {
  const { height, entries, ...options } = await fetchState(requestedHeight, signal);
  const scene = new Scene(height, entries, options);
  for (const block of height ? await fetchBlocks(height, height, signal) : []) scene.add(block);
  return scene;
}

/** Returns the world after a block with no more in it than the entries that begin so. */
export const fetchPartialScene = async (height, prefixes) =>
  new Scene(height, (await fetchPrefixes(height, prefixes)).entries, { governance });

/** Counts the rows of a scene anew, those of the newest block if it is live. */
export async function refreshRowCounts(scene, isLive) {
  scene.hasCurrentRowCounts = true;
  scene.setRowCounts((await fetchEntries("rows/", isLive ? null : scene.height)).entries);
}

const MAX_CHANGED_ROWS = 1000;

/** Returns the rows of modules that differ between two blocks: the first of them, and whether there are more. */
export async function fetchChangedRows(from, to) {
  const { entries, next } = await get(`v1/state?prefix=row/&since=${from}&height=${to}&limit=${MAX_CHANGED_ROWS}`);
  return { entries, hasMore: next !== null };
}

/** Adds to a scene what happened in the blocks before it was made. */
export async function backfillHistory(scene, signal) {
  const last = scene.height - 1;
  if (last > 0) scene.prependHistory(await fetchBlocks(Math.max(1, last + 1 - HISTORY_BLOCKS), last, signal));
}

/** Calls `take` with each new block from a height on, `problem` with what is wrong, and `ended` once in the end. */
export function followBlocks(from, onBlock, onProblem, onEnd) {
  const stream = new EventSource(`v1/events?from=${from}`);
  stream.addEventListener("block", (event) => onBlock(fromJson(event.data)));
  stream.addEventListener("problem", (event) => onProblem(inWords(JSON.parse(event.data).error)));
  // A browser alone would not try again after an error of a proxy.
  stream.onerror = () => {
    stream.close();
    onEnd();
  };
  return stream;
}
