// An agent's WebSocket to its gateway, which takes one action in each message and returns one result for each.
//
// The socket handles only the normal case. If it cannot be opened, ends or falls silent, or if an action must be
// retried, the result is null and the caller repeats the action over HTTP. Retries, the renewal of tokens and the
// errors of connections are therefore implemented once, in `request`. A later action opens a new socket.

import { resolveToken } from "./credentials.js";
import { resolveTrust } from "./environment.js";
import { rememberGateway, sleep } from "./retries.js";
import { isFinalResult, MIN_BYTES_PER_TIMEOUT, resolveTarget } from "./transport.js";
import { openWebSocket, supportsWebSocket } from "./websocket.js";
import { decode } from "./wire.js";

const HANDSHAKE_WAIT_MS = 2000; // after this time, actions use HTTP while the handshake continues
const HANDSHAKE_TIMEOUT_MS = 10_000;
const RESULT_TIMEOUT_MS = 15_000; // a socket that owes results and sends none for this long counts as broken
const MAX_IDLE_MS = 45_000; // less than the 60 s after which many proxies drop a quiet connection
const MAX_RESEND_DELAY_MS = 1000; // the first refused action must not wait for the longer delays of later ones
const MAX_UNANSWERED = 256; // by default, the mempool refuses an agent's further actions
const MAX_SOCKETS = 2048; // further agents of a program use HTTP, so that it does not run out of file descriptors
// After a socket that has returned no result or has lasted less than STABLE_MS, the agent uses HTTP for a while.
const STABLE_MS = 10_000;
const [FIRST_BACKOFF_MS, BACKOFF_FACTOR, MAX_BACKOFF_MS] = [1000, 4, 300_000];

/** One connection. Once it is retired, it takes no new actions, and closes after the results that it still owes. */
export class ActionSocket {
  #closing = new AbortController();
  #unanswered = new Map(); // action id -> { result, resolve, size }
  #isOpen = false;
  #isRetired = false;
  #openedAt = Date.now();
  #answeredAt = 0;
  #onRetired;
  #sendMessage;
  #endHandshakeWait;
  #timer;

  /** Start to connect. `onRetired` is called once, with whether the connection has been stable. */
  constructor({ url, token, ca }, onRetired) {
    const { signal } = this.#closing;
    this.#onRetired = onRetired;
    this.#sendMessage = openWebSocket(url, {
      token,
      trust: resolveTrust(url, ca, signal),
      signal,
      onOpen: () => this.#onOpen(url),
      onMessage: (message) => this.#onMessage(message),
      onClose: () => this.#close(),
    });
    this.handshakeWait = new Promise((resolve) => {
      const timer = setTimeout(resolve, HANDSHAKE_WAIT_MS);
      this.#endHandshakeWait = () => resolve(clearTimeout(timer));
    });
    this.#closeAfter(HANDSHAKE_TIMEOUT_MS);
  }

  get takesActions() {
    return this.#isOpen && !this.#isRetired;
  }

  /** Whether the idle timer is overdue, as after the computer has slept. The connection is then probably dead. */
  get isStale() {
    return !this.#unanswered.size && Date.now() - Math.max(this.#openedAt, this.#answeredAt) > MAX_IDLE_MS;
  }

  /** Wait until fewer than MAX_UNANSWERED actions are in flight. */
  async waitForRoom() {
    if (this.#unanswered.size >= MAX_UNANSWERED) await this.#unanswered.values().next().value.result;
  }

  /** Send an action, and return a promise of its result, or of null if it must be repeated over HTTP. */
  send({ id, bytes }) {
    if (!this.#unanswered.has(id)) {
      const entry = { size: bytes.length };
      entry.result = new Promise((resolve) => (entry.resolve = resolve));
      this.#unanswered.set(id, entry);
      if (this.#unanswered.size === 1) this.#closeAfter(this.#resultTimeoutMs());
      this.#sendMessage(bytes);
    }
    return this.#unanswered.get(id).result;
  }

  retire() {
    if (!this.#isRetired) this.#onRetired(this.#answeredAt > 0 && Date.now() - this.#openedAt >= STABLE_MS);
    this.#isRetired = true;
    if (this.#unanswered.size) return;
    clearTimeout(this.#timer);
    this.#endHandshakeWait();
    this.#closing.abort();
  }

  #onOpen(url) {
    rememberGateway(url);
    this.#isOpen = true;
    this.#endHandshakeWait();
    this.#closeAfter(MAX_IDLE_MS);
  }

  #onMessage(message) {
    let result;
    try {
      result = decode(message);
    } catch {
      return this.#close(); // the peer is not a gateway, which the HTTP request will report
    }
    const entry = this.#unanswered.get(result?.action_id);
    if (!entry) return this.#close();
    this.#unanswered.delete(result.action_id);
    this.#answeredAt = Date.now();
    this.#closeAfter(this.#unanswered.size ? this.#resultTimeoutMs() : MAX_IDLE_MS);
    const needsHttp = !isFinalResult(result);
    const delayMs = Math.min(result.error?.retry_after_ms ?? 0, MAX_RESEND_DELAY_MS);
    entry.resolve(needsHttp ? sleep(delayMs).then(() => null) : result);
    // After a temporary refusal, the gateway refuses all later actions on this connection, so that none overtakes it.
    if (needsHttp || this.#isRetired) this.retire();
  }

  /** Return how long the next result may take. The progress of an upload is not visible, so its size is allowed for. */
  #resultTimeoutMs() {
    const [oldest] = this.#unanswered.values();
    return RESULT_TIMEOUT_MS * (1 + Math.floor(oldest.size / MIN_BYTES_PER_TIMEOUT));
  }

  /** Replace the connection's deadline. The timer keeps Node.js alive only while an action waits for its result. */
  #closeAfter(ms) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#close(), ms);
    if (!this.#unanswered.size) this.#timer.unref?.();
  }

  #close() {
    for (const { resolve } of this.#unanswered.values()) resolve(null);
    this.#unanswered.clear();
    this.retire();
  }
}

const openSockets = new Map(); // URL and agent id -> the socket that is not retired

/** Opens the sockets of one agent, one after the other. Calls of `connect` must not overlap. */
export class SocketConnector {
  /** @type {ActionSocket | null} */
  #socket = null;
  /** @type {any} */
  #target = {};
  #backoffMs = 0;
  #retryAt = 0;

  /** Return a socket with the agent's current gateway and credentials, or null if the next action must use HTTP. */
  async connect({ id, gateway, credentials }) {
    if (!supportsWebSocket() || performance.now() < this.#retryAt) return null;
    try {
      const { url, token } = resolveTarget(`${gateway}v1/socket`, credentials.token);
      const target = { url, token: await resolveToken(token), ca: credentials.ca };
      const hasChanged = Object.keys(target).some((name) => target[name] !== this.#target[name]);
      if (hasChanged || this.#socket?.isStale) this.#socket?.retire();
      if (performance.now() < this.#retryAt) return null;
      this.#target = target;
      this.#socket ??= this.#open(`${url} ${id}`);
    } catch {
      return null; // the HTTP request uses the same address, token and CA, and reports what is wrong with them
    }
    const socket = this.#socket;
    if (!socket) return null;
    await socket.handshakeWait;
    await socket.waitForRoom();
    return socket.takesActions ? socket : null;
  }

  #open(name) {
    // A program may create a new Agent object for each action. Their idle sockets would use up the agent's share of the
    // gateway's connections.
    openSockets.get(name)?.retire();
    if (openSockets.size >= MAX_SOCKETS) return null;
    const socket = new ActionSocket(this.#target, (wasStable) => {
      openSockets.delete(name);
      this.#onRetired(wasStable);
    });
    openSockets.set(name, socket);
    return socket;
  }

  #onRetired(wasStable) {
    const longer = Math.min(this.#backoffMs * BACKOFF_FACTOR || FIRST_BACKOFF_MS, MAX_BACKOFF_MS);
    this.#backoffMs = wasStable ? 0 : longer;
    // The jitter keeps the agents of a restarted gateway from reconnecting together.
    this.#retryAt = performance.now() + this.#backoffMs * (0.5 + Math.random() / 2);
    this.#socket = null;
  }
}
