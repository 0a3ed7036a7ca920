// A client of gateways: it reads, follows, submits, and proves what they say. Runs in browsers and in Node.js.
//
// An address is relative to that of the page; other programs give whole ones. clients/typescript makes a package of it.

import { refusalOf } from "./payloads.js";
import { check, checkBlock, checkNextDirectory, message, provedValue } from "./proof.js";
import { contentId, decode, encode, fromJson, signedAction, unhex, utf8 } from "./wire.js";

export { makeKey, readKey } from "./keys.js";
export { contentId, decode, encode, fromJson, hex, toJson, unhex } from "./wire.js";

const REPEATED = 20; // so often the same answer is taken for one that may change
const SILENT_MS = 60_000; // a stream that is so long without a sign of life has ended
const DESCRIPTION_MS = 5000; // so long an action waits for the description of the world
const pause = (ms) => new Promise((done) => setTimeout(done, ms));
/** @type {(gateway: string) => string} */
const folder = (gateway) => gateway.replace(/[^/]$/, "$&/");

/** An answer of a gateway that is an error, or none; `code` is one of docs/wire-messages.md, or empty. */
export class GatewayError extends Error {
  /** @param {string} says @param {{ code?: string, retryable?: boolean }} [error] */
  constructor(says, { code = "", retryable = true } = {}) {
    super(says);
    this.code = code;
    this.retryable = retryable;
  }
}

/** An action was refused, and has changed nothing; `code` says why for programs. */
export class ActionNotTaken extends Error {
  /** @param {string} says @param {string} code */
  constructor(says, code) {
    super(says);
    this.code = code;
  }
}

/** Nobody has said what became of an action: submit the same `action` again, which counts once. */
export class OutcomeUnknown extends Error {
  /** @param {string} says @param {SignedAction} action */
  constructor(says, action) {
    super(says);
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
function whole(address) {
  try {
    return new URL(address, globalThis.location?.href).href;
  } catch {
    return "";
  }
}

/** Returns an answer. Asks again when the gateway says so; throws an Error that says what is wrong. */
async function ask(address, accept, { headers = {}, ...options } = {}) {
  if (!/^https?:/.test(whole(address))) {
    const says = `gateway: ${address} is no address of the web; give one such as http://127.0.0.1:8080`;
    throw new GatewayError(says, { code: "invalid_field", retryable: false });
  }
  for (let [before, times] = ["", 0]; ; times++) {
    const response = await fetch(address, { headers: { Accept: accept, ...headers }, ...options }).catch((error) => {
      throw options.signal?.aborted ? error : new GatewayError("the gateway does not answer");
    });
    if (response.ok) return response;
    const { error, status } = (await response.json().catch(() => null)) ?? {};
    const waits = status === "pooled" && "not in a block yet; it may still come";
    const says = error ? inWords(error) : waits || `the gateway answers ${response.status}`;
    if (says !== before || error?.code === "paused") [before, times] = [says, 0]; // something goes on there
    if (!error?.retry_after_ms || times === REPEATED) throw new GatewayError(says, error);
    await pause(error.retry_after_ms);
  }
}

/**
 * Returns an answer; numbers beyond 2^53 are BigInt.
 * @param {string} address
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function get(address, signal) {
  return fromJson(await (await ask(address, "application/json", { signal })).text());
}

const descriptions = new Map(); // by gateway the last one that was asked for, or null where none came

/**
 * Returns what can be done in a world: the `actions` of every world, and its `modules` with theirs, as JSON Schema.
 * @param {{ gateway?: string, signal?: AbortSignal }} [where]
 * @returns {Promise<any>}
 */
export function description({ gateway = "", signal } = {}) {
  const found = get(`${folder(gateway)}v1/description`, signal);
  descriptions.set(folder(gateway), found.catch(() => null)); // then the world alone says what it refuses
  return found;
}

/** Throws ActionNotTaken for a payload that a module would refuse by its schema, which is read anew before that. */
async function checkPayload(gateway, kind, payload) {
  if (descriptions.has(gateway) && !refusalOf(await descriptions.get(gateway), kind, payload)) return;
  description({ gateway, signal: AbortSignal.timeout(DESCRIPTION_MS) });
  const why = refusalOf(await descriptions.get(gateway), kind, payload);
  if (why) throw new ActionNotTaken(`refused: ${why}`, "denied");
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
  const start = `row/${module}/${table}/`;
  for (let next = after && start + after; next !== null; ) {
    const query = new URLSearchParams({ prefix: start + begins, after: next, limit: "256" });
    if (height !== undefined) query.set("height", `${height}`);
    const part = await get(`${folder(gateway)}v1/state?${query}`, signal);
    ({ height, next } = part);
    for (const { key, value_cbor: row } of part.entries) yield [key.slice(start.length), decode(unhex(row))];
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
  const start = folder(gateway);
  let next = from;
  for (let heard = Date.now(); ; await pause(1000)) {
    const silence = new AbortController();
    let timer;
    const wait = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENT_MS);
    };
    try {
      signal?.throwIfAborted();
      signal?.addEventListener("abort", () => silence.abort(), { signal: silence.signal });
      wait();
      next ??= (await get(`${start}v1/status`, silence.signal)).head.height + 1;
      const query = new URLSearchParams({ from: next, ...(kind && { kind }), ...(agent && { agent }) });
      const response = await ask(`${start}v1/events?${query}`, "text/event-stream", { signal: silence.signal });
      for await (const { event, id, data } of messagesOf(response.body, wait)) {
        heard = Date.now();
        if (event === "problem") throw new GatewayError(inWords(data.error), { ...data.error, retryable: false });
        clearTimeout(timer); // who takes long over a block is not waiting for the gateway
        if (data) yield data;
        next = (data?.height ?? Number(id)) + 1; // without data, nothing else was wanted up to there
        wait();
      }
      heard = Date.now();
    } catch (error) {
      signal?.throwIfAborted();
      if ((error instanceof GatewayError && !error.retryable) || Date.now() - heard > patience) throw error;
    } finally {
      clearTimeout(timer);
      silence.abort(); // also when nobody wants more
    }
  }
}

/** Yields the server-sent events of a body; `heard` is called whenever something comes. */
async function* messagesOf(body, heard) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { done, value } = await reader.read();
    if (done) return;
    heard();
    const messages = (rest + value).split("\n\n");
    rest = messages.pop();
    for (const message of messages) {
      const fields = Object.fromEntries(message.split("\n").map((line) => line.split(/: ?(.*)/s, 2)));
      if (fields.data || fields.id) yield { ...fields, data: fields.data && fromJson(fields.data) };
    }
  }
}

const answered = () => {};
const newest = new WeakMap(); // of each agent, the last action that it has submitted

/** Submits what an agent signs when its action before has come: a world refuses what comes after a later one. */
async function inOrder(agent, signing) {
  const before = Promise.resolve(newest.get(agent)?.arrive());
  // To know that an action has come, who follows sends it once more: it counts once, and the answer does not wait.
  const comes = () => before.then(async () => post(agent, await signing, "")).catch(() => {});
  const mine = { arrive: () => (mine.arrival ??= comes()), arrival: null };
  newest.set(agent, mine);
  try {
    await Promise.allSettled([signing, before]); // also what is not signed keeps its place
    return await committed(agent, await signing);
  } finally {
    mine.arrive = answered;
  }
}

async function committed(agent, action) {
  let receipt;
  try {
    receipt = await post(agent, action, "?wait=committed");
  } catch (error) {
    if (error.code && !error.retryable) throw new ActionNotTaken(error.message, error.code);
    throw new OutcomeUnknown(error.message, action);
  }
  if (!receipt.ok) throw new ActionNotTaken(`refused: ${receipt.message}`, receipt.code);
  return receipt;
}

async function post({ gateway }, { bytes }, query) {
  const options = { method: "POST", headers: { "Content-Type": "application/cbor" }, body: bytes };
  return fromJson(await (await ask(`${gateway}v1/actions${query}`, "application/json", options)).text());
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
    this.gateway = folder(gateway);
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
    return signedAction(nextAction(this, kind, payload));
  }

  /**
   * Submits a signed action, and returns its receipt when it is in a block. However often this is done, it counts once.
   * Throws ActionNotTaken or OutcomeUnknown.
   * @param {SignedAction} action
   * @returns {Promise<Receipt>}
   */
  async submit(action) {
    return inOrder(this, Promise.resolve(action));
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
    const action = nextAction(this, kind, decode(encode(payload))); // as it is now
    return inOrder(this, checkPayload(this.gateway, kind, action.payload).then(() => signedAction(action)));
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
function nextAction(agent, kind, payload) {
  const { world, id, key, publicKey } = agent;
  const time = Date.now();
  const nonce = (agent.nonce = Math.max(agent.nonce + 1, time * 1000));
  return { world, actor: id, kind, payload, nonce, time, key, publicKey };
}

/** Proves what a gateway says. Only the hash of the genesis is trusted. */
export class Prover {
  #directories = [];
  /** @type {Promise<any>} */
  #last = Promise.resolve();

  /**
   * `gateway` is an address, or nothing for that of the page.
   * @param {string} genesisHash
   * @param {string} [gateway]
   */
  constructor(genesisHash, gateway = "") {
    this.genesisHash = genesisHash;
    this.gateway = folder(gateway);
  }

  async #bytes(path) {
    return new Uint8Array(await (await ask(this.gateway + path, "application/cbor")).arrayBuffer());
  }

  #directory(epoch) {
    // One question after the other, since each directory is checked against the one before it.
    const found = this.#last.then(() => this.#fetchedDirectory(epoch));
    this.#last = found.catch(() => {});
    return found;
  }

  async #fetchedDirectory(epoch) {
    if (!this.#directories.length) {
      const genesis = await this.#bytes("v1/genesis");
      check(contentId(genesis) === this.genesisHash, "the gateway has another genesis");
      this.#directories = [message("genesis", genesis).directory];
    }
    while (this.#directories.length < epoch) {
      const next = message("directory", await this.#bytes(`v1/directories/${this.#directories.length + 1}`));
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
    const bundle = message("block_bundle", await this.#bytes(`v1/blocks/${height}`));
    check(bundle.block.height === height, "the gateway has sent another block");
    await checkBlock(bundle, await this.#directory(bundle.block.directory_epoch));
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
    const answer = await get(`${this.gateway}v1/state/${path}?proof=1${height ? `&height=${height}` : ""}`);
    const bundle = await this.block(height ?? answer.height);
    const { nodes } = message("state_proof", unhex(answer.proof));
    const found = provedValue(bundle.block.state_root, utf8.encode(key), nodes);
    return { ...bundle, value: found && decode(found) };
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
    const bytes = await this.#bytes(`v1/blobs/${block.receipts_root}`);
    check(contentId(bytes) === block.receipts_root, "the receipts are not those of the block");
    const receipt = message("receipts", bytes).receipts.find((one) => one.action_id === id);
    const action = batch.actions[receipt?.position];
    check(action?.action_id === id, "the block has no such action");
    return { ...bundle, action, receipt };
  }
}
