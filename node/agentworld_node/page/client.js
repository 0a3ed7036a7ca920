// A client of gateways: it reads, follows, submits, and proves what they say. Runs in browsers and in Node.js.
//
// An address is relative to that of the page; other programs give whole ones. clients/typescript makes a package of it.

import { findSchemaViolation } from "./payloads.js";
import { check, checkBlock, checkNextDirectory, decodeMessage, verifyStateProof } from "./proof.js";
import { contentId, decode, encode, fromJson, signAction, unhex, utf8 } from "./wire.js";

export { makeKey, readKey } from "./keys.js";
export { contentId, decode, encode, fromJson, hex, toJson, unhex } from "./wire.js";

const MAX_IDENTICAL_RETRIES = 20; // so often the same answer is taken for one that may change
const STREAM_IDLE_TIMEOUT_MS = 60_000; // a stream that is so long without a sign of life has ended
const DESCRIPTION_TIMEOUT_MS = 5000; // so long an action waits for the description of the world
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
/** @type {(gateway: string) => string} */
const withTrailingSlash = (gateway) => gateway.replace(/[^/]$/, "$&/");

/** An answer of a gateway that is an error, or none; `code` is one of docs/wire-messages.md, or empty. */
export class GatewayError extends Error {
  /** @param {string} message @param {{ code?: string, retryable?: boolean }} [error] */
  constructor(message, { code = "", retryable = true } = {}) {
    super(message);
    this.code = code;
    this.retryable = retryable;
  }
}

/** An action was refused, and has changed nothing; `code` says why for programs. */
export class ActionNotTaken extends Error {
  /** @param {string} message @param {string} code */
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

/** Nobody has said what became of an action: submit the same `action` again, which counts once. */
export class OutcomeUnknown extends Error {
  /** @param {string} message @param {SignedAction} action */
  constructor(message, action) {
    super(message);
    this.action = action;
  }
}

/**
 * Returns what an error of the gateway says, as the command line does.
 * @param {{ field?: string, message: string, remedy?: string }} error
 */
export function inWords({ field, message, remedy }) {
  return `${field ? `${field}: ` : ""}${message}${remedy ? `; ${remedy}` : ""}`;
}

/** Returns an address with that of the page before it, or nothing for what is none. */
function resolveUrl(address) {
  try {
    return new URL(address, globalThis.location?.href).href;
  } catch {
    return "";
  }
}

/** Returns an answer. Asks again when the gateway says so; throws an Error that says what is wrong. */
async function request(address, accept, { headers = {}, ...options } = {}) {
  if (!/^https?:/.test(resolveUrl(address))) {
    const message = `gateway: ${address} is no address of the web; give one such as http://127.0.0.1:8080`;
    throw new GatewayError(message, { code: "invalid_field", retryable: false });
  }
  for (let [lastMessage, retries] = ["", 0]; ; retries++) {
    const response = await fetch(address, { headers: { Accept: accept, ...headers }, ...options }).catch((error) => {
      throw options.signal?.aborted ? error : new GatewayError("the gateway does not answer");
    });
    if (response.ok) return response;
    const { error, status } = (await response.json().catch(() => null)) ?? {};
    const pendingMessage = status === "pooled" && "not in a block yet; it may still come";
    const message = error ? inWords(error) : pendingMessage || `the gateway answers ${response.status}`;
    if (message !== lastMessage || error?.code === "paused") [lastMessage, retries] = [message, 0]; // something goes on there
    if (!error?.retry_after_ms || retries === MAX_IDENTICAL_RETRIES) throw new GatewayError(message, error);
    await sleep(error.retry_after_ms);
  }
}

/**
 * Returns an answer; numbers beyond 2^53 are BigInt.
 * @param {string} address
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function get(address, signal) {
  return fromJson(await (await request(address, "application/json", { signal })).text());
}

const descriptionCache = new Map(); // by gateway the last one that was asked for, or null where none came

/**
 * Returns what can be done in a world: the `actions` of every world, and its `modules` with theirs, as JSON Schema.
 * @param {{ gateway?: string, signal?: AbortSignal }} [where]
 * @returns {Promise<any>}
 */
export function description({ gateway = "", signal } = {}) {
  const pending = get(`${withTrailingSlash(gateway)}v1/description`, signal);
  descriptionCache.set(withTrailingSlash(gateway), pending.catch(() => null)); // then the world alone says what it refuses
  return pending;
}

/** Throws ActionNotTaken for a payload that a module would refuse by its schema, which is read anew before that. */
async function checkPayload(gateway, kind, payload) {
  if (descriptionCache.has(gateway) && !findSchemaViolation(await descriptionCache.get(gateway), kind, payload)) return;
  description({ gateway, signal: AbortSignal.timeout(DESCRIPTION_TIMEOUT_MS) });
  const violation = findSchemaViolation(await descriptionCache.get(gateway), kind, payload);
  if (violation) throw new ActionNotTaken(`refused: ${violation}`, "denied");
}

/**
 * Yields the rows of a module's table as [key, row], in the order of keys: those whose keys begin so, behind `after`.
 *
 * All are those after one block: the newest, or that of `height`.
 * @param {{
 *   gateway?: string, module: string, table: string, begins?: string, after?: string, height?: number,
 *   signal?: AbortSignal,
 * }} which
 * @returns {AsyncGenerator<[string, any], void, void>}
 */
export async function* rows({ gateway = "", module, table, begins = "", after = "", height, signal }) {
  const tablePrefix = `row/${module}/${table}/`;
  for (let next = after && tablePrefix + after; next !== null; ) {
    const query = new URLSearchParams({ prefix: tablePrefix + begins, after: next, limit: "256" });
    if (height !== undefined) query.set("height", `${height}`);
    const page = await get(`${withTrailingSlash(gateway)}v1/state?${query}`, signal);
    ({ height, next } = page);
    for (const { key, value_cbor: row } of page.entries) yield [key.slice(tablePrefix.length), decode(unhex(row))];
  }
}

/**
 * A block as followers get it. `events` are described in docs/events.md; numbers beyond 2^53 are BigInt.
 * @typedef {{
 *   height: number, timestamp_ms: number, block_hash: string,
 *   events: { event_id: number, tick: number, kind: string, payload: any, caused_by: string }[],
 *   outcomes: { id: string, actor: string, kind: string, ok: boolean, code: string }[],
 * }} BlockEvents
 */

/**
 * Yields each block once from a height on, or from the next one on, and goes on after a failure where it was.
 *
 * `kind` ("lake.*,agent.moved") and `agent` leave out other events. Throws when a gateway refuses, or answers nobody for
 * `patience` milliseconds.
 * @param {{
 *   gateway?: string, from?: number, kind?: string, agent?: string, signal?: AbortSignal, patience?: number,
 * }} [what]
 * @returns {AsyncGenerator<BlockEvents, void, void>}
 */
export async function* follow({ gateway = "", from, kind = "", agent = "", signal, patience = 300_000 } = {}) {
  const baseUrl = withTrailingSlash(gateway);
  let next = from;
  for (let lastContact = Date.now(); ; await sleep(1000)) {
    const connection = new AbortController();
    let timer;
    const restartIdleTimer = () => {
      clearTimeout(timer);
      timer = setTimeout(() => connection.abort(), STREAM_IDLE_TIMEOUT_MS);
    };
    try {
      signal?.throwIfAborted();
      signal?.addEventListener("abort", () => connection.abort(), { signal: connection.signal });
      restartIdleTimer();
      next ??= (await get(`${baseUrl}v1/status`, connection.signal)).head.height + 1;
      const query = new URLSearchParams({ from: next, ...(kind && { kind }), ...(agent && { agent }) });
      const response = await request(`${baseUrl}v1/events?${query}`, "text/event-stream", { signal: connection.signal });
      for await (const { event, id, data } of readServerSentEvents(response.body, restartIdleTimer)) {
        lastContact = Date.now();
        if (event === "problem") throw new GatewayError(inWords(data.error), { ...data.error, retryable: false });
        clearTimeout(timer); // who takes long over a block is not waiting for the gateway
        if (data) yield data;
        next = (data?.height ?? Number(id)) + 1; // without data, nothing else was wanted up to there
        restartIdleTimer();
      }
      lastContact = Date.now();
    } catch (error) {
      signal?.throwIfAborted();
      if ((error instanceof GatewayError && !error.retryable) || Date.now() - lastContact > patience) throw error;
    } finally {
      clearTimeout(timer);
      connection.abort(); // also when nobody wants more
    }
  }
}

/** Yields the server-sent events of a body; `heard` is called whenever something comes. */
async function* readServerSentEvents(body, onChunk) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  for (let buffered = ""; ; ) {
    const { done, value } = await reader.read();
    if (done) return;
    onChunk();
    const messages = (buffered + value).split("\n\n");
    buffered = messages.pop();
    for (const message of messages) {
      const fields = Object.fromEntries(message.split("\n").map((line) => line.split(/: ?(.*)/s, 2)));
      if (fields.data || fields.id) yield { ...fields, data: fields.data && fromJson(fields.data) };
    }
  }
}

const noop = () => {};
const lastSubmissions = new WeakMap(); // of each agent, the last action that it has submitted

/** Submits what an agent signs when its action before has come: a world refuses what comes after a later one. */
async function submitInOrder(agent, pendingAction) {
  const previousDelivered = Promise.resolve(lastSubmissions.get(agent)?.ensureDelivered());
  // To know that an action has come, who follows sends it once more: it counts once, and the answer does not wait.
  const deliver = () => previousDelivered.then(async () => postAction(agent, await pendingAction, "")).catch(() => {});
  const submission = { ensureDelivered: () => (submission.delivery ??= deliver()), delivery: null };
  lastSubmissions.set(agent, submission);
  try {
    await Promise.allSettled([pendingAction, previousDelivered]); // also what is not signed keeps its place
    return await submitAndWait(agent, await pendingAction);
  } finally {
    submission.ensureDelivered = noop;
  }
}

async function submitAndWait(agent, action) {
  let receipt;
  try {
    receipt = await postAction(agent, action, "?wait=committed");
  } catch (error) {
    if (error.code && !error.retryable) throw new ActionNotTaken(error.message, error.code);
    throw new OutcomeUnknown(error.message, action);
  }
  if (!receipt.ok) throw new ActionNotTaken(`refused: ${receipt.message}`, receipt.code);
  return receipt;
}

async function postAction({ gateway }, { bytes }, query) {
  const options = { method: "POST", headers: { "Content-Type": "application/cbor" }, body: bytes };
  return fromJson(await (await request(`${gateway}v1/actions${query}`, "application/json", options)).text());
}

/** @typedef {{ id: string, bytes: Uint8Array }} SignedAction */

/**
 * What became of an action; `results` is what its module answers.
 * @typedef {{ action_id: string, height: number, position: number, ok: boolean, results?: any }} Receipt
 */

/**
 * An agent of a world. With the `Actions` of `agentworld types typescript`, kinds and payloads have types.
 * @template [Actions=Record<string, Record<string, any>>]
 */
export class Agent {
  /**
   * `key` is a private key of WebCrypto, `publicKey` its 32 bytes: makeKey and readKey return both.
   * @param {import("./keys.js").Key & { world: string, id: string, gateway?: string }} who
   */
  constructor({ world, id, key, publicKey, gateway = "" }) {
    this.world = world;
    this.id = id;
    /** @type {import("./keys.js").PrivateKey} */
    this.key = key;
    /** @type {Uint8Array} */
    this.publicKey = publicKey;
    this.gateway = withTrailingSlash(gateway);
    this.nonce = 0;
  }

  /**
   * Returns a signed action, which can be submitted at any time within ten minutes.
   * @template {keyof Actions & string} Kind
   * @param {Kind} kind
   * @param {Actions[Kind]} payload
   * @returns {Promise<SignedAction>}
   */
  async sign(kind, payload) {
    return signAction(prepareAction(this, kind, payload));
  }

  /**
   * Submits a signed action, and returns its receipt when it is in a block. However often this is done, it counts once.
   * Throws ActionNotTaken or OutcomeUnknown.
   * @param {SignedAction} action
   * @returns {Promise<Receipt>}
   */
  async submit(action) {
    return submitInOrder(this, Promise.resolve(action));
  }

  /**
   * Signs and submits an action. What an agent does counts in this order, also when nobody waits for the answers.
   * What does not fit the schema of a module is refused before it is signed.
   * @template {keyof Actions & string} Kind
   * @param {Kind} kind
   * @param {Actions[Kind]} payload
   * @returns {Promise<Receipt>}
   */
  async act(kind, payload) {
    const action = prepareAction(this, kind, decode(encode(payload))); // as it is now
    return submitInOrder(this, checkPayload(this.gateway, kind, action.payload).then(() => signAction(action)));
  }

  /**
   * Leaves the world, and throws as `act` does. With `agent.register` the agent comes back.
   * @returns {Promise<Receipt>}
   */
  async leave() {
    return this.act("agent.leave", {});
  }
}

/** Returns all that the next action of an agent is signed with. */
function prepareAction(agent, kind, payload) {
  const { world, id, key, publicKey } = agent;
  const time = Date.now();
  const nonce = (agent.nonce = Math.max(agent.nonce + 1, time * 1000));
  return { world, actor: id, kind, payload, nonce, time, key, publicKey };
}

/** Proves what a gateway says. Only the hash of the genesis is trusted. */
export class Prover {
  #directories = [];
  /** @type {Promise<any>} */
  #lastLookup = Promise.resolve();

  /**
   * `gateway` is an address, or nothing for that of the page.
   * @param {string} genesisHash
   * @param {string} [gateway]
   */
  constructor(genesisHash, gateway = "") {
    this.genesisHash = genesisHash;
    this.gateway = withTrailingSlash(gateway);
  }

  async #fetchCbor(path) {
    return new Uint8Array(await (await request(this.gateway + path, "application/cbor")).arrayBuffer());
  }

  #getDirectory(epoch) {
    // One question after the other, since each directory is checked against the one before it.
    const result = this.#lastLookup.then(() => this.#fetchDirectories(epoch));
    this.#lastLookup = result.catch(() => {});
    return result;
  }

  async #fetchDirectories(epoch) {
    if (!this.#directories.length) {
      const genesis = await this.#fetchCbor("v1/genesis");
      check(contentId(genesis) === this.genesisHash, "the gateway has another genesis");
      this.#directories = [decodeMessage("genesis", genesis).directory];
    }
    while (this.#directories.length < epoch) {
      const next = decodeMessage("directory", await this.#fetchCbor(`v1/directories/${this.#directories.length + 1}`));
      await checkNextDirectory(this.#directories.at(-1), next);
      this.#directories.push(next);
    }
    return this.#directories[epoch - 1];
  }

  /**
   * Returns the newest block that the gateway names, or null before the first.
   * @returns {Promise<import("./proof.js").Bundle | null>}
   */
  async head() {
    const { head } = await get(`${this.gateway}v1/status`);
    return head.height ? this.block(head.height) : null;
  }

  /**
   * Returns a block that a quorum has signed.
   * @param {number} height
   * @returns {Promise<import("./proof.js").Bundle>}
   */
  async block(height) {
    const bundle = decodeMessage("block_bundle", await this.#fetchCbor(`v1/blocks/${height}`));
    check(bundle.block.height === height, "the gateway has sent another block");
    await checkBlock(bundle, await this.#getDirectory(bundle.block.directory_epoch));
    return bundle;
  }

  /**
   * Returns the value of a state key after a block or after the newest one, with the block that proves it. The value is
   * null if there was none.
   * @param {string} key
   * @param {number} [height]
   * @returns {Promise<import("./proof.js").Bundle & { value: any }>}
   */
  async value(key, height) {
    const path = key.split("/").map(encodeURIComponent).join("/");
    const response = await get(`${this.gateway}v1/state/${path}?proof=1${height ? `&height=${height}` : ""}`);
    const bundle = await this.block(height ?? response.height);
    const { nodes } = decodeMessage("state_proof", unhex(response.proof));
    const encoded = verifyStateProof(bundle.block.state_root, utf8.encode(key), nodes);
    return { ...bundle, value: encoded && decode(encoded) };
  }

  /**
   * Returns an action of a block with its receipt, and the block that proves them.
   * @param {string} id
   * @param {number} height
   * @returns {Promise<import("./proof.js").Bundle & { action: any, receipt: any }>}
   */
  async action(id, height) {
    const bundle = await this.block(height);
    const { block, batch } = bundle;
    check(contentId(encode(batch.encoded)) === block.action_root, "the actions are not those of the block");
    const bytes = await this.#fetchCbor(`v1/blobs/${block.receipts_root}`);
    check(contentId(bytes) === block.receipts_root, "the receipts are not those of the block");
    const receipt = decodeMessage("receipts", bytes).receipts.find((candidate) => candidate.action_id === id);
    const action = batch.actions[receipt?.position];
    check(action?.action_id === id, "the block has no such action");
    return { ...bundle, action, receipt };
  }
}
