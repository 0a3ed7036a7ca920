// Where two values, or two moments of a world, differ. Runs in Node.js, too.

import { encode, hex } from "./wire.js";
import { isCollection, isInlineValue, decodeModuleState, formatValue } from "./world.js";

/** Returns the parts of a list or dictionary by their names: rows that begin with a name of their own by that. */
export function namedParts(value) {
  if (!Array.isArray(value)) return new Map(Object.entries(value));
  const rows = value.filter((row) => Array.isArray(row) && row.length > 1);
  const named = new Map(rows.map(([first, ...row]) => [formatValue(first), row.length > 1 ? row : row[0]]));
  return named.size === value.length ? named : new Map(value.map((item, index) => [`${index + 1}`, item]));
}

const canonicalHex = (value) => (value === undefined ? "" : hex(encode(value)));

/** Returns where two values differ, as lists of [path, before, after]; what is missing is undefined. */
export function diffValues(before, after, path = []) {
  if (before === after) return [];
  if (isInlineValue(before) || isInlineValue(after) || Array.isArray(before) !== Array.isArray(after))
    return canonicalHex(before) === canonicalHex(after) ? [] : [[path, before, after]];
  const [oldParts, newParts] = [namedParts(before), namedParts(after)];
  const names = [...new Set([...oldParts.keys(), ...newParts.keys()])];
  return names.flatMap((name) => diffValues(oldParts.get(name), newParts.get(name), [...path, name]));
}

const agentSummary = ({ agents, resources }, id) =>
  agents.has(id) ? { position: agents.get(id), ...(resources.has(id) && { has: resources.get(id) }) } : undefined;
const objectSummary = (scene, id) => {
  const { data, owner } = scene.objects.get(id) ?? {};
  return owner && { owner, ...(isCollection(data) && !Array.isArray(data) ? data : { data }) };
};

/** Returns where two moments of a world differ, as rows {kind, id, path, before, after}. */
export function diffScenes(oldScene, newScene) {
  const rows = [];
  const compare = (kind, field, read) => {
    for (const id of new Set([...oldScene[field].keys(), ...newScene[field].keys()]))
      for (const [path, before, after] of diffValues(read(oldScene, id), read(newScene, id)))
        rows.push({ kind, id, path, before, after });
  };
  compare("module", "versions", (scene, id) => scene.versions.has(id) ? { version: scene.versions.get(id) } : {});
  compare("module", "modules", (scene, id) => {
    const isUnchanged = oldScene.modules.get(id) === newScene.modules.get(id); // need not be decoded
    return isUnchanged || !scene.modules.has(id) ? {} : decodeModuleState(scene.modules.get(id));
  });
  compare("object", "objects", objectSummary);
  compare("agent", "agents", agentSummary);
  return rows;
}

/** Returns the rows that two scenes keep, as entries with what they were before, and the tables that either lacks. */
export function pairTableRows(oldScene, newScene) {
  const names = [...new Set([...oldScene.tableRows.keys(), ...newScene.tableRows.keys()])];
  const unread = names.filter((name) => oldScene.tableRows.get(name) === null || newScene.tableRows.get(name) === null);
  const entries = names.filter((name) => !unread.includes(name)).flatMap((name) => {
    const [before, after] = [oldScene, newScene].map(({ tableRows: kept }) => kept.get(name) ?? new Map());
    const keys = [...new Set([...before.keys(), ...after.keys()])];
    return keys.map((key) => ({ key: `row/${name}/${key}`, before: before.get(key), value: after.get(key) }));
  });
  return { entries, unread };
}

/** Returns where rows of modules differ, of entries with what they were before, as `compared` does, with their keys. */
export const diffTableRows = (entries) =>
  entries.flatMap(({ key, before, value }) => {
    const [, id, ...rowPath] = key.split("/");
    const changes = diffValues(before, value, rowPath);
    return changes.map(([path, before, after]) => ({ kind: "module", id, path, before, after, entry: key }));
  });
