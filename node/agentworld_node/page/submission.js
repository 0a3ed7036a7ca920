// Submit an agent's actions in the order of the calls, also across a change of its key.
//
// A world refuses an action that arrives after one with a higher nonce, or after its key was replaced. Each agent
// therefore has a queue, which passes its actions to the outbox in order. A key change waits for the outcome of all
// earlier actions, and later actions are signed only after it has ended.

import { Outbox } from "./outbox.js";

const noop = () => {};
const queues = new WeakMap();

/**
 * Return an agent's queue. Its promises never reject.
 *
 * `keyReady` resolves when a new action may be signed, and `idle` when everything in the queue has an outcome. `signed`
 * resolves when the latest action has entered the `outbox`, or could not be signed. `pending` counts the calls of
 * `act` that have a nonce but no outcome.
 */
export function queueOf(agent) {
  if (!queues.has(agent)) {
    const done = Promise.resolve();
    const outbox = new Outbox(agent, () => holdNewActions(agent));
    queues.set(agent, { keyReady: done, idle: done, signed: done, pending: 0, outbox });
  }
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

/** Sign the result of `prepareAction`, such that the agent can sign it again if its nonce turns out to be used. */
export const signDraft = (agent, fields) => queueOf(agent).outbox.drafts.sign(fields);

/**
 * Submit an action behind the agent's previous one, and return its receipt.
 *
 * `pendingAction` is a promise of the signed action.
 */
export function submitInOrder(agent, pendingAction) {
  const queue = queueOf(agent);
  // Wait for the previous action even if signing fails, or the next action could overtake it.
  const turn = Promise.allSettled([queue.signed, pendingAction]).then(() => pendingAction);
  const outcome = turn.then((action) => queue.outbox.send(action));
  queue.signed = turn.then(noop, noop);
  return outcome;
}

/** Submit an action ahead of those that wait for a key, and return its receipt. Throws like `Agent.submit`. */
export const submitAndWait = (agent, action) => queueOf(agent).outbox.send(action);
