// Deliver an agent's signed actions once and in order, over its socket or over HTTP.
//
// A world refuses an action that arrives after one with a higher nonce, and a gateway that crashes forgets the actions
// that it has accepted. An action therefore stays in the outbox until it is committed or finally refused, and every
// new socket and every request starts with the oldest action there. The gateway keeps the order within a socket and
// within a request, so no action overtakes another, whichever of them a proxy drops, delays or repeats.
//
// The actions of a failed socket are always repeated over HTTP. An action for which the gateway closes a socket thus
// gets its error, and is not sent on one socket after another.

import { AccessDenied, ActionNotTaken, GatewayError, inWords, OutcomeUnknown } from "./errors.js";
import { sleep } from "./retries.js";
import { SocketConnector } from "./socket.js";
import { isFinalResult, MIN_BYTES_PER_TIMEOUT, readJson, request } from "./transport.js";
import { encode } from "./wire.js";

const [MAX_BATCH_ACTIONS, MAX_BATCH_BYTES] = [128, 250_000];
const [COMMIT_WAIT_MS, UPLOAD_TIMEOUT_MS] = [30_000, 20_000];
const ACTIONS_SCHEMA = 31;

export class Outbox {
  /** Called with an AccessDenied. If it resolves to true, the actions are sent again instead of failing. */
  awaitAccess = async (_denial) => false;
  #agent;
  #connector = new SocketConnector();
  #entries = new Set(); // each is { action, resolve, reject, socketResult }, the oldest first
  #socket = null; // the socket that has taken the latest action
  #steps = Promise.resolve();
  #batchSize = MAX_BATCH_ACTIONS;

  constructor(agent) {
    this.#agent = agent;
  }

  /** Send an action behind the earlier ones, and return its receipt. Throws the errors that `Agent.submit` lists. */
  send(action) {
    return new Promise((resolve, reject) => {
      const entry = { action, resolve, reject, socketResult: null };
      this.#entries.add(entry);
      this.#schedule(() => this.#transmit(entry));
    });
  }

  /** Run a step after the earlier ones. If it fails, all actions fail, so that they can be resubmitted in order. */
  #schedule(step) {
    this.#steps = this.#steps.then(step).catch((error) => {
      for (const entry of this.#entries) this.#fail(entry, error);
    });
  }

  async #transmit(entry) {
    if (!this.#entries.has(entry)) return;
    const socket = hasBytes(entry) ? await this.#connector.connect(this.#agent) : null;
    if (socket !== this.#socket || !socket?.takesActions) await this.#finishSocket();
    if (!this.#entries.has(entry)) return;
    if (!socket?.takesActions) return this.#postUpTo(entry);
    this.#socket = socket;
    entry.socketResult = socket.send(entry.action).then((result) => {
      if (result) this.#settle(entry, result);
      else this.#schedule(() => this.#entries.has(entry) && this.#finishSocket());
    });
  }

  /** Wait for the results of the latest socket, and repeat the actions that got none. */
  async #finishSocket() {
    const sent = [...this.#entries].filter(({ socketResult }) => socketResult);
    await Promise.all(sent.map(({ socketResult }) => socketResult));
    for (const entry of sent) await this.#postUpTo(entry);
  }

  async #postUpTo(entry) {
    while (this.#entries.has(entry)) {
      const batch = this.#nextBatch();
      try {
        await this.#post(batch);
      } catch (error) {
        if (error instanceof AccessDenied && (await this.awaitAccess(error))) continue;
        if (!mayConcernOneAction(error)) throw error;
        if (batch.length === 1) this.#fail(batch[0], error);
        this.#batchSize = 1; // a malformed action or a proxy's size limit fails a whole request
      }
    }
  }

  #nextBatch() {
    const batch = [];
    let size = 0;
    for (const entry of this.#entries) {
      size += hasBytes(entry) ? entry.action.bytes.length : Infinity;
      if (batch.length && (batch.length === this.#batchSize || size > MAX_BATCH_BYTES)) break;
      batch.push(entry);
    }
    return batch;
  }

  async #post(batch) {
    const results = await postActions(this.#agent, batch.map(({ action }) => action?.bytes));
    // The refusal of a later action may be due to a missing earlier one, such as the registration.
    const firstOpen = results.findIndex((result) => !isFinalResult(result));
    const settled = firstOpen < 0 ? batch : batch.slice(0, firstOpen);
    settled.forEach((entry, index) => this.#settle(entry, results[index]));
    // Without progress, the oldest action is sent alone, because `request` then retries it and bounds the wait.
    this.#batchSize = firstOpen < 0 ? Math.min(2 * this.#batchSize, MAX_BATCH_ACTIONS) : Math.max(1, firstOpen);
    if (firstOpen >= 0) await sleep(Math.min(results[firstOpen].error?.retry_after_ms ?? 0, COMMIT_WAIT_MS));
  }

  #settle(entry, result) {
    this.#entries.delete(entry);
    if (result.error) entry.reject(new ActionNotTaken(inWords(result.error), result.error.code));
    else if (result.ok) entry.resolve(result);
    else entry.reject(new ActionNotTaken(`refused: ${result.message}`, result.code));
  }

  #fail(entry, error) {
    const { action, reject } = entry;
    this.#entries.delete(entry);
    if (error instanceof AccessDenied) reject(Object.assign(new AccessDenied(error.message, error), error, { action }));
    else if (error.code && error.retryable === false) reject(new ActionNotTaken(error.message, error.code));
    else reject(new OutcomeUnknown(error.message, action));
  }
}

const hasBytes = ({ action }) => action?.bytes instanceof Uint8Array;

/** Return whether the error of a request may be due to one of its actions, so that the others can still succeed. */
function mayConcernOneAction(error) {
  if (error instanceof AccessDenied) return error.code === "invalid_signature" || error.reason === "other_agent";
  return Boolean(error.code) && error.retryable === false;
}

/** Post encoded actions in one request, and return a result for each. The result of a single action is final. */
async function postActions({ gateway, credentials }, actions) {
  const isSingle = actions.length === 1;
  const body = isSingle ? actions[0] : await encodeBatch(actions);
  const response = await request(`${gateway}v1/actions?wait=committed`, "application/json", {
    ...credentials,
    method: "POST",
    headers: { "Content-Type": "application/cbor" },
    body,
    timeoutMs: COMMIT_WAIT_MS + UPLOAD_TIMEOUT_MS * (1 + Math.floor((body?.length ?? 0) / MIN_BYTES_PER_TIMEOUT)),
    read: readJson,
  });
  if (isSingle && isFinalResult(response)) return [response];
  if (!isSingle && response.results?.length === actions.length) return response.results;
  throw new GatewayError("the response lacks the results of the actions; check that the URL is that of a gateway");
}

/** Return the CBOR of the message `Actions` for up to 255 encoded actions. */
async function encodeBatch(actions) {
  const listHead = actions.length < 24 ? [0x80 + actions.length] : [0x98, actions.length];
  const head = Uint8Array.of(0x82, ...encode(ACTIONS_SCHEMA), ...listHead);
  return new Uint8Array(await new Blob([head, ...actions]).arrayBuffer());
}
