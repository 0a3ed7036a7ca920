// Remember the order in which the keys of a rule's dict have arrived.
//
// A JavaScript object keeps the order of its keys, except that it lists those that look like integers first, in
// ascending order. An order book {"10": 3, "2": 5} would therefore be reversed. The decoders still return plain objects,
// and note the order of each object with such a key here. This module runs in browsers and in Node.js.

/** @type {WeakMap<object, string[]>} */
const keyOrders = new WeakMap();

/** Return whether JavaScript may move a key to the front of an object. */
export const isIntegerKey = (key) => /^\d+$/.test(key);

/** Create a plain object from [key, value] pairs, whose order `entries` returns. */
export function createOrderedObject(pairs) {
  const object = Object.fromEntries(pairs);
  if (pairs.some(([key]) => isIntegerKey(key))) keyOrders.set(object, pairs.map(([key]) => `${key}`));
  return object;
}

/**
 * Return the [key, value] pairs of a dict from a view, an event, a result or the state, in the order of the rule.
 *
 * `Object.entries` has the same order, except that it puts keys such as "10" and "2" first and sorts them. Pass the
 * object that the client has returned, because a copy has lost their order. Keys that were added later come last.
 * @template [Value=any]
 * @param {Record<string, Value>} dict
 * @returns {[string, Value][]}
 */
export function entries(dict) {
  const order = keyOrders.get(dict);
  if (!order) return Object.entries(dict);
  const keys = new Set([...order.filter((key) => Object.hasOwn(dict, key)), ...Object.keys(dict)]);
  return Array.from(keys, (key) => [key, dict[key]]);
}

/** Return a stand-in for a value, whose keys `JSON.stringify` writes in the order of `entries`. */
export const withKeysInOrder = (value) =>
  keyOrders.has(value) ? new Proxy(value, { ownKeys: () => entries(value).map(([key]) => key) }) : value;
