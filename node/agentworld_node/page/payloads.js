// Client-side validation of action payloads against the JSON Schemas that modules declare.
//
// The checks and messages match those of the node's payloads.py.

import { encode, hex, toJson } from "./wire.js";

const isObject = (value) => Object.getPrototypeOf(value ?? 0) === Object.prototype;

// For each JSON Schema type, `measure` returns false for a value of another type, and otherwise the quantity that the
// `limits` keywords apply to. The other fields are used to describe the type in words.
const TYPES = {
  integer: {
    measure: (value) => (Number.isSafeInteger(value) || typeof value === "bigint") && value,
    limits: ["minimum", "maximum"],
    noun: "a whole number",
    preposition: "from",
  },
  number: {
    measure: (value) => (Number.isFinite(value) || typeof value === "bigint") && value,
    limits: ["minimum", "maximum"],
    noun: "a number",
    preposition: "from",
  },
  string: {
    measure: (value) => typeof value === "string" && [...value].length,
    limits: ["minLength", "maxLength"],
    noun: "text",
    preposition: "of",
    unit: " characters",
  },
  array: {
    measure: (value) => Array.isArray(value) && value.length,
    limits: ["minItems", "maxItems"],
    noun: "a list",
    preposition: "of",
    unit: " items",
  },
  boolean: { measure: (value) => typeof value === "boolean", limits: [], noun: "true or false" },
  object: { measure: isObject, limits: [], noun: "an object" },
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
  const { measure, limits: [minKeyword, maxKeyword] } = TYPES[name];
  const size = measure(value);
  const itemSchema = schema.items ?? schema.additionalProperties;
  if (size === false || size < schema[minKeyword] || size > schema[maxKeyword]) return false;
  return !itemSchema || Object.values(value).every((item) => matchesSchema(itemSchema, item));
}

/** Return a string unchanged, "" for undefined, and any other value as JSON. */
export function toDisplayText(value) {
  if (typeof value === "string") return value;
  return value === undefined ? "" : toJson(value);
}

/** Describe the values that a schema allows, such as "a whole number from 1 to 10". Returns "" if it allows any. */
export function describeSchema(schema) {
  if (schema.enum) return `one of ${schema.enum.map(toDisplayText).join(", ")}`;
  const [name, nullable] = [schema.type].flat();
  if (!name) return "";
  const { noun, limits: [minKeyword, maxKeyword], preposition, unit = "" } = TYPES[name];
  const [min, max] = [schema[minKeyword], schema[maxKeyword]];
  let text = noun;
  if (min !== undefined) {
    const upTo = (max ?? min) === min ? "" : ` to ${max}`;
    text += ` ${preposition} ${min}${upTo}${unit}`;
  } else if (max !== undefined) text += ` of at most ${max}${unit}`;
  const itemText = describeSchema(schema.items ?? schema.additionalProperties ?? {});
  if (itemText) text += `, each ${itemText}`;
  return nullable ? `${text} or null` : text;
}
