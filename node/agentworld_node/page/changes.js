// Where two values, or two moments of a world, differ. Runs in Node.js, too.

import { encode, hex } from "./wire.js";
import { isMany, isWhole, stateOf, words } from "./world.js";

/** Returns the parts of a list or dictionary by their names: rows that begin with a name of their own by that. */
export function partsOf(value) {
  if (!Array.isArray(value)) return new Map(Object.entries(value));
  const rows = value.filter((row) => Array.isArray(row) && row.length > 1);
  const named = new Map(rows.map(([first, ...row]) => [words(first), row.length > 1 ? row : row[0]]));
  return named.size === value.length ? named : new Map(value.map((one, place) => [`${place + 1}`, one]));
}

const plain = (value) => (value === undefined ? "" : hex(encode(value)));

/** Returns where two values differ, as lists of [path, before, after]; what is missing is undefined. */
export function differences(before, after, path = []) {
  if (before === after) return [];
  if (isWhole(before) || isWhole(after) || Array.isArray(before) !== Array.isArray(after))
    return plain(before) === plain(after) ? [] : [[path, before, after]];
  const [old, now] = [partsOf(before), partsOf(after)];
  const names = [...new Set([...old.keys(), ...now.keys()])];
  return names.flatMap((name) => differences(old.get(name), now.get(name), [...path, name]));
}

const agentOf = ({ agents, resources }, id) =>
  agents.has(id) ? { position: agents.get(id), ...(resources.has(id) && { has: resources.get(id) }) } : undefined;
const objectOf = (scene, id) => {
  const { data, owner } = scene.objects.get(id) ?? {};
  return owner && { owner, ...(isMany(data) && !Array.isArray(data) ? data : { data }) };
};

/** Returns where two moments of a world differ, as rows {kind, id, path, before, after}. */
export function compared(old, now) {
  const rows = [];
  const compare = (kind, which, read) => {
    for (const id of new Set([...old[which].keys(), ...now[which].keys()]))
      for (const [path, before, after] of differences(read(old, id), read(now, id)))
        rows.push({ kind, id, path, before, after });
  };
  compare("module", "versions", (scene, id) => scene.versions.has(id) ? { version: scene.versions.get(id) } : {});
  compare("module", "modules", (scene, id) => {
    const same = old.modules.get(id) === now.modules.get(id); // need not be decoded
    return same || !scene.modules.has(id) ? {} : stateOf(scene.modules.get(id));
  });
  compare("object", "objects", objectOf);
  compare("agent", "agents", agentOf);
  return rows;
}

/** Returns the rows that two scenes keep, as entries with what they were before, and the tables that either lacks. */
export function rowsOfBoth(old, now) {
  const names = [...new Set([...old.kept.keys(), ...now.kept.keys()])];
  const unread = names.filter((name) => old.kept.get(name) === null || now.kept.get(name) === null);
  const entries = names.filter((name) => !unread.includes(name)).flatMap((name) => {
    const [before, after] = [old, now].map(({ kept }) => kept.get(name) ?? new Map());
    const keys = [...new Set([...before.keys(), ...after.keys()])];
    return keys.map((key) => ({ key: `row/${name}/${key}`, before: before.get(key), value: after.get(key) }));
  });
  return { entries, unread };
}

/** Returns where rows of modules differ, of entries with what they were before, as `compared` does, with their keys. */
export const changesIn = (entries) =>
  entries.flatMap(({ key, before, value }) => {
    const [, id, ...place] = key.split("/");
    const found = differences(before, value, place);
    return found.map(([path, before, after]) => ({ kind: "module", id, path, before, after, entry: key }));
  });
