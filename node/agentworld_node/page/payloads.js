// Client-side validation of action payloads against the JSON Schemas that modules declare.
//
// The checks and messages match those of the node's payloads.py.

import { encode, hex, toJson } from "./wire.js";

const isObject = (value) => Object.getPrototypeOf(value ?? 0) === Object.prototype;
const TYPES = {
  // Each entry is [measure, description, minimum keyword, maximum keyword, preposition, unit]. `measure` returns false
  // for a value of another type, and otherwise the quantity that the limits apply to.
  integer: [(value) => ["number", "bigint"].includes(typeof value) && value, "a whole number", "minimum", "maximum", "from"],
  string: [(value) => typeof value === "string" && [...value].length, "text", "minLength", "maxLength", "of", " characters"],
  array: [(value) => Array.isArray(value) && value.length, "a list", "minItems", "maxItems", "of", " items"],
  boolean: [(value) => typeof value === "boolean", "true or false"],
  object: [isObject, "an object"],
};

/** Return a sentence that explains why a module would refuse the payload, or "" if it matches every schema. */
export function findSchemaViolation(description, kind, payload) {
  for (const [id, { actions }] of Object.entries(description?.modules ?? {})) {
    const { properties = {}, required = [], additionalProperties } = Object.hasOwn(actions, kind) ? actions[kind] : {};
    const names = Object.keys(properties);
    const has = (name) => Object.hasOwn(payload, name);
    const hint = `it takes ${names.join(", ") || "nothing"}`;
    const unknown =
      additionalProperties === false ? Object.keys(payload).find((name) => !names.includes(name)) : undefined;
    const missing = required.find((name) => !has(name));
    const invalid = names.find((name) => has(name) && !matchesSchema(properties[name], payload[name]));
    if (unknown !== undefined) return `${id} refuses it: ${kind} has no ${unknown}; ${hint}`;
    if (missing) return `${id} refuses it: ${kind} needs ${missing}; ${hint}`;
    if (!invalid) continue;
    const actual = toJson(payload[invalid]).slice(0, 80);
    return `${id} refuses it: ${invalid} must be ${describeSchema(properties[invalid])}, not ${actual}`;
  }
  return "";
}

function matchesSchema(schema, value) {
  if (schema.enum) return schema.enum.some((option) => hex(encode(option)) === hex(encode(value)));
  const [name, nullable] = [schema.type].flat();
  if (!name || (nullable && value === null)) return true;
  const [measure, , minKeyword, maxKeyword] = TYPES[name];
  const [size, itemSchema] = [measure(value), schema.items ?? schema.additionalProperties];
  if (size === false || size < schema[minKeyword] || size > schema[maxKeyword]) return false;
  return !itemSchema || Object.values(value).every((item) => matchesSchema(itemSchema, item));
}

/** Return a string unchanged, "" for undefined, and any other value as JSON. */
export const toDisplayText = (value) => (typeof value === "string" ? value : value === undefined ? "" : toJson(value));

/** Describe the values that a schema allows, such as "a whole number from 1 to 10". Returns "" if it allows any. */
export function describeSchema(schema) {
  if (schema.enum) return `one of ${schema.enum.map(toDisplayText).join(", ")}`;
  const [name, nullable] = [schema.type].flat();
  if (!name) return "";
  const [, typeText, minKeyword, maxKeyword, preposition, unit = ""] = TYPES[name];
  const [min, max] = [schema[minKeyword], schema[maxKeyword]];
  const to = (max ?? min) === min ? "" : ` to ${max}`;
  const range = min !== undefined ? ` ${preposition} ${min}${to}` : max !== undefined ? ` of at most ${max}` : "";
  const itemSchema = describeSchema(schema.items ?? schema.additionalProperties ?? {});
  return `${typeText}${range && range + unit}${itemSchema && `, each ${itemSchema}`}${nullable ? " or null" : ""}`;
}
