// Submit an agent's actions in the order of the calls, also across a change of its key.
//
// A world refuses an action that arrives after one with a higher nonce, or after its key was replaced. Each agent
// therefore has a queue. An action is posted once the previous one has reached the gateway. A key change waits for the
// outcome of all earlier actions, and later actions are signed only after it has ended.

import { AccessDenied, ActionNotTaken, OutcomeUnknown } from "./errors.js";
import { request } from "./transport.js";
import { fromJson } from "./wire.js";

const noop = () => {};
const queues = new WeakMap();

/**
 * Return an agent's queue. Its promises never reject.
 *
 * `keyReady` resolves when a new action may be signed, and `idle` when everything in the queue has an outcome. `last`
 * is the most recent submission.
 */
export function queueOf(agent) {
  if (!queues.has(agent)) queues.set(agent, { keyReady: Promise.resolve(), idle: Promise.resolve(), last: null });
  return queues.get(agent);
}

/** Make the agent's next key change wait for `outcome`, and return `outcome`. */
export function trackOutcome(agent, outcome) {
  const queue = queueOf(agent);
  queue.idle = Promise.allSettled([queue.idle, outcome]).then(noop);
  return outcome;
}

/** Delay the signing of new actions until everything that is now in the agent's queue has an outcome. */
export function holdNewActions(agent) {
  const queue = queueOf(agent);
  queue.keyReady = queue.idle;
}

/** Allocate the agent's next nonce, and return the arguments for `signAction`. */
export function prepareAction(agent, kind, payload) {
  const { world, id, key, publicKey } = agent;
  const time = Date.now();
  const nonce = (agent.nonce = Math.max(agent.nonce + 1, time * 1000));
  return { world, actor: id, kind, payload, nonce, time, key, publicKey };
}

/**
 * Submit an action once the agent's previous action has reached the gateway, and return its receipt.
 *
 * `pendingAction` is a promise of the signed action.
 */
export async function submitInOrder(agent, pendingAction) {
  const queue = queueOf(agent);
  const previousDelivered = Promise.resolve(queue.last?.ensureDelivered());
  // The request below returns only when the action is committed, which is too long for the next action to wait. The
  // next action therefore posts this one again without waiting for a block. Duplicates are executed only once.
  const deliver = () => previousDelivered.then(async () => postAction(agent, await pendingAction, "")).catch(() => {});
  const submission = { ensureDelivered: () => (submission.delivery ??= deliver()), delivery: null };
  queue.last = submission;
  try {
    // Wait for the previous action even if signing fails, or the next action could overtake it.
    await Promise.allSettled([pendingAction, previousDelivered]);
    return await submitAndWait(agent, await pendingAction);
  } finally {
    submission.ensureDelivered = noop;
  }
}

/** Post an action and return its receipt once it is committed. Throws the errors that `Agent.submit` lists. */
export async function submitAndWait(agent, action) {
  let receipt;
  try {
    receipt = await postAction(agent, action, "?wait=committed");
  } catch (error) {
    if (error instanceof AccessDenied) throw Object.assign(error, { action });
    if (error.code && !error.retryable) throw new ActionNotTaken(error.message, error.code);
    throw new OutcomeUnknown(error.message, action);
  }
  if (!receipt.ok) throw new ActionNotTaken(`refused: ${receipt.message}`, receipt.code);
  return receipt;
}

async function postAction({ gateway, credentials }, { bytes }, query) {
  const options = { method: "POST", headers: { "Content-Type": "application/cbor" }, body: bytes, ...credentials };
  return fromJson(await (await request(`${gateway}v1/actions${query}`, "application/json", options)).text());
}
