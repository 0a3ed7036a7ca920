// What is wrong with a payload, by the JSON Schema that a module has for it: the same as payloads.py of the node says.

import { encode, hex, toJson } from "./wire.js";

const isObject = (one) => Object.getPrototypeOf(one ?? 0) === Object.prototype;
const TYPES = {
  // the size of a value of this type, its words, and the names of its limits
  integer: [(one) => ["number", "bigint"].includes(typeof one) && one, "a whole number", "minimum", "maximum", "from"],
  string: [(one) => typeof one === "string" && [...one].length, "text", "minLength", "maxLength", "of", " characters"],
  array: [(one) => Array.isArray(one) && one.length, "a list", "minItems", "maxItems", "of", " items"],
  boolean: [(one) => typeof one === "boolean", "true or false"],
  object: [isObject, "an object"],
};

/** Returns why modules would refuse a payload, in a sentence; nothing when their description takes it. */
export function refusalOf(description, kind, payload) {
  for (const [id, { actions }] of Object.entries(description?.modules ?? {})) {
    const { properties = {}, required = [], additionalProperties } = Object.hasOwn(actions, kind) ? actions[kind] : {};
    const names = Object.keys(properties);
    const has = (name) => Object.hasOwn(payload, name);
    const takes = `it takes ${names.join(", ") || "nothing"}`;
    const other = additionalProperties === false ? Object.keys(payload).find((one) => !names.includes(one)) : undefined;
    const missing = required.find((name) => !has(name));
    const wrong = names.find((name) => has(name) && !fits(properties[name], payload[name]));
    if (other !== undefined) return `${id} refuses it: ${kind} has no ${other}; ${takes}`;
    if (missing) return `${id} refuses it: ${kind} needs ${missing}; ${takes}`;
    if (!wrong) continue;
    const given = toJson(payload[wrong]).slice(0, 80);
    return `${id} refuses it: ${wrong} must be ${meaning(properties[wrong])}, not ${given}`;
  }
  return "";
}

function fits(schema, value) {
  if (schema.enum) return schema.enum.some((one) => hex(encode(one)) === hex(encode(value)));
  const [name, orNull] = [schema.type].flat();
  if (!name || (orNull && value === null)) return true;
  const [sizeOf, , least, most] = TYPES[name];
  const [size, inner] = [sizeOf(value), schema.items ?? schema.additionalProperties];
  if (size === false || size < schema[least] || size > schema[most]) return false;
  return !inner || Object.values(value).every((item) => fits(inner, item));
}

/** Returns text as it is, and other values as JSON. */
export const shown = (value) => (typeof value === "string" ? value : value === undefined ? "" : toJson(value));

/** Returns what a value should be, such as "a whole number from 1 to 10"; nothing where it may be any. */
export function meaning(schema) {
  if (schema.enum) return `one of ${schema.enum.map(shown).join(", ")}`;
  const [name, orNull] = [schema.type].flat();
  if (!name) return "";
  const [, says, least, most, begins, ends = ""] = TYPES[name];
  const [low, high] = [schema[least], schema[most]];
  const to = (high ?? low) === low ? "" : ` to ${high}`;
  const range = low !== undefined ? ` ${begins} ${low}${to}` : high !== undefined ? ` of at most ${high}` : "";
  const inner = meaning(schema.items ?? schema.additionalProperties ?? {});
  return `${says}${range && range + ends}${inner && `, each ${inner}`}${orNull ? " or null" : ""}`;
}
