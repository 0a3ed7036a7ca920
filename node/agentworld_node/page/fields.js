// Inputs for the payload of an action: one for each field that its schema names, or else one for JSON.

import { el } from "./dom.js";
import { describeSchema, toDisplayText } from "./payloads.js";
import { fromJson, toJson } from "./wire.js";

function parseJson(name, text) {
  try {
    return fromJson(text);
  } catch (error) {
    throw new Error(`${name} is no JSON: ${error.message}`);
  }
}

/** Returns the element for a value, and what reads it: undefined where nothing is given. */
function createInput(name, schema, value, isRequired) {
  const [type, nullable] = [schema.type].flat();
  const choices = schema.enum ?? (type === "boolean" ? [false, true, ...(nullable ? [null] : [])] : null);
  if (choices) {
    const options = isRequired || "default" in schema ? choices : [undefined, ...choices];
    const element = el("select", { name }, ...options.map((option) => el("option", { selected: option === value }, toDisplayText(option))));
    return [element, () => options[element.selectedIndex]];
  }
  if (isPair(schema)) {
    const parts = [0, 1].map((index) => createInput(name, schema.items, value?.[index], isRequired));
    parts.forEach(([element], index) => (element.ariaLabel = `${name}, ${index ? "second" : "first"}`));
    const readPair = () => (parts.some(([element]) => element.value) ? parts.map(([, readValue]) => readValue() ?? null) : undefined);
    return [el("div", { className: "pair" }, ...parts.map(([element]) => element)), readPair];
  }
  const isText = (text) => type === "string" || (!type && !/^([[{"].*|-?(0|[1-9]\d*)|true|false|null)$/s.test(text));
  const initialText = value === null ? "" : typeof value === "string" && !isText(value) ? toJson(value) : toDisplayText(value);
  const element = el("input", { name, value: initialText, required: isRequired && !nullable && type !== "string" });
  if (type === "integer") Object.assign(element, { type: "number", min: schema.minimum ?? "", max: schema.maximum ?? "" });
  else element.placeholder = { array: '["as", "JSON"]', object: '{"as": "JSON"}' }[type] ?? "";
  const emptyIsValue = isRequired || "default" in schema; // an empty input is then a value, where the type has such a one
  const emptyValue = emptyIsValue && nullable ? null : emptyIsValue && type === "string" ? "" : undefined;
  const readNumber = () => (/^-?\d+$/.test(element.value) ? BigInt(element.value) : element.valueAsNumber);
  const readValue = () => (isText(element.value) ? element.value : type === "integer" ? readNumber() : parseJson(name, element.value));
  return [element, () => (element.value === "" ? emptyValue : readValue())];
}

const isPair = ({ type, items, minItems, maxItems }) =>
  type === "array" && items?.type === "integer" && minItems === 2 && maxItems === 2;

/**
 * Returns the elements for a payload, and a function that reads it. They begin with the defaults, or else with the
 * example. `inputs` remembers the inputs, so that a later call reuses the input of each field that is unchanged.
 */
export function createPayloadInputs({ properties, required = [] }, example = {}, inputs = new Map()) {
  const getOrCreate = (key, create) => inputs.get(key) ?? inputs.set(key, create()).get(key);
  if (!properties) {
    const properties = { rows: 3, spellcheck: false, ariaLabel: "Payload, as JSON", value: toJson(example) };
    const element = getOrCreate("", () => el("textarea", properties));
    const box = el("details", { open: element.value !== "{}" }, el("summary", {}, element.ariaLabel), element);
    return [[box], () => parseJson("The payload", element.value)];
  }
  const fields = Object.entries(properties).map(([name, schema]) => {
    const isRequired = required.includes(name);
    const value = isRequired && Object.hasOwn(example, name) ? example[name] : schema.default;
    const key = toJson([name, isRequired, { ...schema, description: null }]);
    const [element, readValue] = getOrCreate(key, () => createInput(name, schema, value, isRequired));
    const limits = element.tagName === "INPUT" && (describeSchema(schema) || "text, or JSON");
    const hint = [schema.description, limits, !isRequired && "optional"].filter(Boolean).join(" · ");
    return { name, readValue, label: el("label", {}, name, element, el("small", {}, hint)) };
  });
  const entries = () => fields.map(({ name, readValue }) => [name, readValue()]).filter(([, value]) => value !== undefined);
  return [fields.map(({ label }) => label), () => Object.fromEntries(entries())];
}
