// Inputs for the payload of an action: one for each field that its schema names, or else one for JSON.

import { el } from "./dom.js";
import { meaning, shown } from "./payloads.js";
import { fromJson, toJson } from "./wire.js";

function read(name, text) {
  try {
    return fromJson(text);
  } catch (error) {
    throw new Error(`${name} is no JSON: ${error.message}`);
  }
}

/** Returns the element for a value, and what reads it: undefined where nothing is given. */
function input(name, schema, value, isNeeded) {
  const [type, orNull] = [schema.type].flat();
  const choices = schema.enum ?? (type === "boolean" ? [false, true, ...(orNull ? [null] : [])] : null);
  if (choices) {
    const all = isNeeded || "default" in schema ? choices : [undefined, ...choices];
    const made = el("select", { name }, ...all.map((one) => el("option", { selected: one === value }, shown(one))));
    return [made, () => all[made.selectedIndex]];
  }
  if (isPair(schema)) {
    const parts = [0, 1].map((at) => input(name, schema.items, value?.[at], isNeeded));
    parts.forEach(([made], at) => (made.ariaLabel = `${name}, ${at ? "second" : "first"}`));
    const both = () => (parts.some(([made]) => made.value) ? parts.map(([, given]) => given() ?? null) : undefined);
    return [el("div", { className: "pair" }, ...parts.map(([made]) => made)), both];
  }
  const isText = (text) => type === "string" || (!type && !/^([[{"].*|-?(0|[1-9]\d*)|true|false|null)$/s.test(text));
  const first = value === null ? "" : typeof value === "string" && !isText(value) ? toJson(value) : shown(value);
  const made = el("input", { name, value: first, required: isNeeded && !orNull && type !== "string" });
  if (type === "integer") Object.assign(made, { type: "number", min: schema.minimum ?? "", max: schema.maximum ?? "" });
  else made.placeholder = { array: '["as", "JSON"]', object: '{"as": "JSON"}' }[type] ?? "";
  const isMeant = isNeeded || "default" in schema; // an empty input is then a value, where the type has such a one
  const empty = isMeant && orNull ? null : isMeant && type === "string" ? "" : undefined;
  const number = () => (/^-?\d+$/.test(made.value) ? BigInt(made.value) : made.valueAsNumber);
  const given = () => (isText(made.value) ? made.value : type === "integer" ? number() : read(name, made.value));
  return [made, () => (made.value === "" ? empty : given())];
}

const isPair = ({ type, items, minItems, maxItems }) =>
  type === "array" && items?.type === "integer" && minItems === 2 && maxItems === 2;

/**
 * Returns the elements for a payload, and a function that reads it. They begin with the defaults, or else with the
 * example. `inputs` remembers the inputs, so that a later call reuses the input of each field that is unchanged.
 */
export function payloadInputs({ properties, required = [] }, example = {}, inputs = new Map()) {
  const reused = (key, create) => inputs.get(key) ?? inputs.set(key, create()).get(key);
  if (!properties) {
    const settings = { rows: 3, spellcheck: false, ariaLabel: "Payload, as JSON", value: toJson(example) };
    const made = reused("", () => el("textarea", settings));
    const box = el("details", { open: made.value !== "{}" }, el("summary", {}, made.ariaLabel), made);
    return [[box], () => read("The payload", made.value)];
  }
  const fields = Object.entries(properties).map(([name, schema]) => {
    const isNeeded = required.includes(name);
    const value = isNeeded && Object.hasOwn(example, name) ? example[name] : schema.default;
    const key = toJson([name, isNeeded, { ...schema, description: null }]);
    const [made, given] = reused(key, () => input(name, schema, value, isNeeded));
    const limits = made.tagName === "INPUT" && (meaning(schema) || "text, or JSON");
    const hint = [schema.description, limits, !isNeeded && "optional"].filter(Boolean).join(" · ");
    return { name, given, label: el("label", {}, name, made, el("small", {}, hint)) };
  });
  const entries = () => fields.map(({ name, given }) => [name, given()]).filter(([, value]) => value !== undefined);
  return [fields.map(({ label }) => label), () => Object.fromEntries(entries())];
}
