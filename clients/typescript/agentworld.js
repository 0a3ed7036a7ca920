// Deterministic CBOR, BLAKE3, and signed actions, as docs/wire.md describes them. Runs in browsers and in Node.js.

/** @type {(bytes: Uint8Array) => string} */
const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
/** @type {(text: string) => Uint8Array} */
const unhex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
const utf8 = new TextEncoder();
const utf8Decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Returns the one encoding of a value: null, a boolean, whole number, text, bytes, list, or map with text as keys.
 * @param {any} value
 * @returns {Uint8Array}
 */
function encode(value) {
  const out = [];
  writeValue(out, value);
  return Uint8Array.from(out);
}

function writeHead(out, major, number) {
  const n = BigInt(number);
  const power = n < 24n ? -1 : [8n, 16n, 32n, 64n].findIndex((bits) => n >> bits === 0n);
  if (power === -1 && n >= 24n) throw new RangeError(`${n} has more than 64 bits`);
  out.push((major << 5) | (power < 0 ? Number(n) : 24 + power));
  for (let bitsLeft = power < 0 ? 0 : 8 * 2 ** power; bitsLeft > 0; bitsLeft -= 8) out.push(Number((n >> BigInt(bitsLeft - 8)) & 255n));
}

function writeBytes(out, major, bytes) {
  writeHead(out, major, bytes.length);
  for (const byte of bytes) out.push(byte);
}

function writeValue(out, value) {
  if (value === null) out.push(0xf6);
  else if (typeof value === "boolean") out.push(value ? 0xf5 : 0xf4);
  else if (typeof value === "bigint" || Number.isSafeInteger(value)) {
    if (value < -(2n ** 63n)) throw new RangeError(`${value} is below -2^63`);
    if (value < 0) writeHead(out, 1, -1n - BigInt(value));
    else writeHead(out, 0, value);
  } else if (typeof value === "string") {
    if (value.isWellFormed?.() === false) throw new TypeError("text has half a character");
    writeBytes(out, 3, utf8.encode(value));
  } else if (value instanceof Uint8Array) writeBytes(out, 2, value);
  else if (Array.isArray(value)) {
    writeHead(out, 4, value.length);
    for (const item of value) writeValue(out, item);
  } else if (typeof value === "object") {
    const keys = Object.keys(value).map((key) => [hex(encode(key)), key]);
    keys.sort(([a], [b]) => a.length - b.length || (a < b ? -1 : 1)); // the shorter first
    writeHead(out, 5, keys.length);
    for (const [, key] of keys) {
      writeValue(out, key);
      writeValue(out, value[key]);
    }
  } else throw new TypeError("only whole numbers, text, true, false, null, lists and objects can be sent");
}

/**
 * Returns the value that bytes encode; numbers beyond 2^53 become BigInt. Throws for what is no CBOR of ours.
 * @param {Uint8Array} bytes
 * @returns {any}
 */
function decode(bytes) {
  let offset = 0;
  const readBytes = (length) => {
    if (offset + length > bytes.length) throw new RangeError("ends too early");
    return bytes.subarray(offset, (offset += length));
  };
  const readValue = () => {
    const [initialByte] = readBytes(1);
    const major = initialByte >> 5;
    let argument = initialByte & 31;
    if (major === 7) {
      if (!(argument >= 20 && argument <= 22)) throw new TypeError("is no value of a world");
      return [false, true, null][argument - 20];
    }
    if (argument > 27) throw new TypeError("has no length");
    if (argument > 23) {
      const wide = readBytes(2 ** (argument - 24)).reduce((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
      argument = wide <= Number.MAX_SAFE_INTEGER ? Number(wide) : wide;
    }
    if (major === 0) return argument;
    if (major === 1) return typeof argument === "bigint" || argument === Number.MAX_SAFE_INTEGER ? -1n - BigInt(argument) : -1 - argument;
    if (major === 2) return readBytes(argument).slice();
    if (major === 3) return utf8Decoder.decode(readBytes(argument));
    if (major === 6 || argument > bytes.length) throw new TypeError("is no value of a world");
    if (major === 4) return Array.from({ length: argument }, readValue);
    return Object.fromEntries(Array.from({ length: argument }, () => [readValue(), readValue()]));
  };
  const value = readValue();
  if (offset < bytes.length) throw new RangeError("goes on behind its end");
  return value;
}

const BIGINT_MARKER = `${Math.random()} `; // before large numbers in JSON: no text of others begins with it

/**
 * Returns the value of a text in JSON; numbers beyond 2^53 become BigInt, as by `decode`.
 * @param {string} text
 * @returns {any}
 */
function fromJson(text) {
  // Nonces have 16 digits, and are below 2^53 for as long as they do not begin with 9.
  if (!/(^|[\s:,[-])(9|\d\d)\d{15}/.test(text)) return JSON.parse(text);
  const marked = text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"[\]{}:,]+/g, (token) =>
    /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${BIGINT_MARKER}${token}"` : token);
  const revive = (_, value) =>
    typeof value === "string" && value.startsWith(BIGINT_MARKER) ? BigInt(value.slice(BIGINT_MARKER.length)) : value;
  return JSON.parse(marked, revive);
}

/**
 * Returns a value as text in JSON, with BigInt as numbers, which `JSON.stringify` refuses.
 * @param {any} value
 * @returns {string}
 */
function toJson(value) {
  const text = JSON.stringify(value, (_, item) => (typeof item === "bigint" ? `${BIGINT_MARKER}${item}` : item));
  return text.replace(new RegExp(`"${BIGINT_MARKER}(-?\\d+)"`, "g"), "$1");
}

const IV = [0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19];
const MESSAGE_PERMUTATION = [2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8];
const [CHUNK_START, CHUNK_END, PARENT, ROOT] = [1, 2, 4, 8];

function compress(chainingValue, words, counter, size, flags) {
  const state = Uint32Array.of(...chainingValue, ...IV.slice(0, 4), counter, 0, size, flags);
  const rotateRight = (x, n) => (x >>> n) | (x << (32 - n));
  const mix = (a, b, c, d, x, y) => {
    state[a] += state[b] + x;
    state[d] = rotateRight(state[d] ^ state[a], 16);
    state[c] += state[d];
    state[b] = rotateRight(state[b] ^ state[c], 12);
    state[a] += state[b] + y;
    state[d] = rotateRight(state[d] ^ state[a], 8);
    state[c] += state[d];
    state[b] = rotateRight(state[b] ^ state[c], 7);
  };
  for (let m = words, round = 0; round < 7; round++, m = MESSAGE_PERMUTATION.map((i) => m[i])) {
    for (let i = 0; i < 4; i++) mix(i, 4 + i, 8 + i, 12 + i, m[2 * i], m[2 * i + 1]);
    for (let i = 0; i < 4; i++)
      mix(i, 4 + ((i + 1) & 3), 8 + ((i + 2) & 3), 12 + ((i + 3) & 3), m[8 + 2 * i], m[9 + 2 * i]);
  }
  return state.slice(0, 8).map((x, i) => x ^ state[i + 8]);
}

function hashSubtree(bytes, counter, rootFlag) {
  if (bytes.length > 1024) {
    let leftLength = 1024;
    while (leftLength * 2 < bytes.length) leftLength *= 2;
    const leftHash = hashSubtree(bytes.subarray(0, leftLength), counter, 0);
    return compress(IV, [...leftHash, ...hashSubtree(bytes.subarray(leftLength), counter + leftLength / 1024, 0)], 0, 64, PARENT | rootFlag);
  }
  let chainingValue = IV;
  for (let offset = 0; offset === 0 || offset < bytes.length; offset += 64) {
    const block = new Uint8Array(64);
    block.set(bytes.subarray(offset, offset + 64));
    const view = new DataView(block.buffer);
    const words = Array.from({ length: 16 }, (_, i) => view.getUint32(4 * i, true));
    const flags = (offset ? 0 : CHUNK_START) | (offset + 64 >= bytes.length ? CHUNK_END | rootFlag : 0);
    chainingValue = compress(chainingValue, words, counter, Math.min(64, bytes.length - offset), flags);
  }
  return chainingValue;
}

/**
 * Returns the content id of bytes: their BLAKE3 in hexadecimal.
 * @param {Uint8Array} bytes
 * @returns {string}
 */
function contentId(bytes) {
  const out = new DataView(new ArrayBuffer(32));
  hashSubtree(bytes, 0, ROOT).forEach((word, i) => out.setUint32(4 * i, word, true));
  return hex(new Uint8Array(out.buffer));
}

/** What signs and checks is not there: the message says what has it. */
class CannotSign extends Error {}

/** @type {Promise<typeof crypto.subtle> | undefined} */
let ed25519Probe;

/** Returns what signs and checks; throws CannotSign. */
const requireEd25519 = () => (ed25519Probe ??= probeEd25519());

async function probeEd25519() {
  const subtle = globalThis.crypto?.subtle;
  if (!subtle) throw new CannotSign("browsers sign and check only on pages from https:// and from this machine");
  await subtle.generateKey("Ed25519", false, ["sign", "verify"]).catch(() => {
    const reason = "this browser is too old to sign and check (Ed25519)";
    throw new CannotSign(`${reason}; Chrome and Edge can from 137 on, Firefox from 129, Safari from 17`);
  });
  return subtle;
}

/** Returns a signed action, ready to be posted; `key` is a private key of WebCrypto, `publicKey` its 32 bytes. */
async function signAction({ world, actor, kind, payload, nonce, time, key, publicKey }) {
  const body = encode(payload);
  const empty = new Uint8Array();
  const encodeAction = (id, signature) =>
    encode([1, world, id, actor, kind, body, contentId(body), nonce, time, signature, publicKey]);
  const id = contentId(encodeAction("", empty));
  const bytesToSign = Uint8Array.of(...utf8.encode(`agentworld/v1/action/${world}`), 0, ...encodeAction(id, empty));
  return { id, bytes: encodeAction(id, new Uint8Array(await (await requireEd25519()).sign("Ed25519", key, bytesToSign))) };
}

// The keys that agents sign with, and their files, which all programs of agent-world read. Runs in Node.js, too.


/** @typedef {Awaited<ReturnType<typeof crypto.subtle.importKey>>} PrivateKey */

/**
 * The key of an agent; its private part cannot be read out of `key`.
 * @typedef {{ key: PrivateKey, publicKey: Uint8Array }} Key
 */

const ALGORITHM = "Ed25519";

/**
 * Returns a new key, with the text of its file as `pem`.
 * @returns {Promise<Key & { pem: string }>}
 */
async function makeKey() {
  const subtle = await requireEd25519();
  const { privateKey } = await subtle.generateKey(ALGORITHM, true, ["sign", "verify"]);
  const pkcs8 = new Uint8Array(await subtle.exportKey("pkcs8", privateKey));
  const base64Lines = btoa(String.fromCharCode(...pkcs8)).match(/.{1,64}/g).join("\n");
  const pem = `-----BEGIN PRIVATE KEY-----\n${base64Lines}\n-----END PRIVATE KEY-----\n`;
  return { ...(await readKey(pem)), pem };
}

/**
 * Returns the key of a file, such as `agentworld keys generate` makes.
 * @param {string} pem its text
 * @returns {Promise<Key>}
 */
async function readKey(pem) {
  const throwInvalid = () => {
    throw new Error("this is no file of a private Ed25519 key; `agentworld keys generate` makes one");
  };
  const subtle = await requireEd25519();
  const importKey = (pkcs8, extractable) => subtle.importKey("pkcs8", pkcs8, ALGORITHM, extractable, ["sign"]);
  const [, base64] = pem.match(/-----BEGIN PRIVATE KEY-----([^-]+)-----END PRIVATE KEY-----/) ?? throwInvalid();
  try {
    const pkcs8 = Uint8Array.from(atob(base64.replace(/\s/g, "")), (char) => char.charCodeAt(0));
    // Only what may be read out says its public part.
    const { x } = await subtle.exportKey("jwk", await importKey(pkcs8, true));
    const binary = atob(x.replaceAll("-", "+").replaceAll("_", "/"));
    return { key: await importKey(pkcs8, false), publicKey: Uint8Array.from(binary, (char) => char.charCodeAt(0)) };
  } catch {
    return throwInvalid();
  }
}

// What a world says, proved from the hash of its genesis: rules of docs/wire.md. Runs in browsers and in Node.js.


/**
 * The number of messages and their fields in order, as far as they are read. Behind a colon is what a field holds; one
 * with a question mark may be absent.
 */
const MESSAGE_FIELDS = {
  genesis: [9, "world_id", "created_at_ms", "parameters", "directory:directory"],
  directory: [
    6, "world_id", "epoch", "previous_hash", "members:member[]", "fault_model", "governance:key[]",
    "governance_threshold", "revoked:revoked_key[]", "activation_delay", "issued_at_ms", "expires_at_ms", "reason",
    "signatures:key_signature[]", "rules?",
  ],
  member: [4, "member_id", "peer_id", "keys:key[]", "weight", "roles"],
  key: [3, "key_id", "public_key", "generation"],
  revoked_key: [5, "key_id", "statement"],
  key_signature: [2, "key_id", "signature"],
  block_bundle: [26, "block:block", "batch:batch", "certificate:certificate"],
  block: [
    13, "world_id", "height", "prev_block_hash", "action_root", "event_root", "state_root", "journal_ref",
    "snapshot_ref", "receipts_root", "proposer_id", "timestamp_ms", "signature", "term", "attempt", "directory_epoch",
    "directory_hash", "prev_state_root", "segments", "tick", "directory_change", "key_id",
  ],
  batch: [
    10, "world_id", "batch_id", "actions:action[]", "proposer_id", "timestamp_ms", "signature", "term", "height",
    "key_id", "directory:directory",
  ],
  action: [
    1, "world_id", "action_id", "actor_id", "action_kind", "payload_cbor", "payload_hash", "nonce", "timestamp_ms",
    "signature", "public_key",
  ],
  certificate: [
    24, "world_id", "height", "term", "attempt", "block_hash", "directory_epoch", "votes:certificate_vote[]",
  ],
  certificate_vote: [23, "validator_id", "key_id", "signature"],
  receipts: [17, "receipts:receipt[]"],
  receipt: [
    15, "action_id", "height", "position", "ok", "code", "message", "first_event_id", "event_count", "results?",
  ],
  state_proof: [42, "nodes"],
  tree_leaf: [40, "keys", "values"],
  tree_inner: [41, "depth", "prefix", "slots", "children"],
};

/**
 * A block, its actions, and the votes for it; docs/wire-messages.md describes all fields.
 * @typedef {{
 *   block: {
 *     world_id: string, height: number, timestamp_ms: number, proposer_id: string, state_root: string,
 *     prev_block_hash: string, prev_state_root: string, directory_epoch: number, [field: string]: any,
 *   },
 *   batch: { actions: any[], [field: string]: any },
 *   certificate: { block_hash: string, votes: { validator_id: string, key_id: string }[], [field: string]: any },
 * }} Bundle
 */

const PRECOMMIT = 2;

/** Throws an Error that says what is wrong, unless something holds. */
function check(condition, message) {
  if (!condition) throw new Error(message);
}

const isEqual = (a, b) => hex(encode(a)) === hex(encode(b));
const isUnique = (list) => new Set(list).size === list.length;

/** Returns a message from a decoded list, which it keeps as `encoded`. */
function parseMessage(name, list) {
  const [number, ...fields] = MESSAGE_FIELDS[name];
  const requiredCount = fields.filter((field) => !field.endsWith("?")).length;
  check(Array.isArray(list) && list[0] === number && list.length > requiredCount, `is no ${name}`);
  const message = { encoded: list };
  fields.forEach((field, index) => {
    const [key, type] = field.split(/[:?]/);
    const value = list[index + 1] ?? null;
    if (!type || value === null) message[key] = value;
    else if (type.endsWith("[]")) message[key] = value.map((item) => parseMessage(type.slice(0, -2), item));
    else message[key] = parseMessage(type, value);
  });
  return message;
}

/** Returns the message that bytes encode; throws for bytes that are not its only encoding. */
function decodeMessage(name, bytes) {
  const list = decode(bytes);
  check(hex(encode(list)) === hex(bytes), `is no ${name}: there is a shorter encoding`);
  return parseMessage(name, list);
}

/** True if a signature fits bytes and a public key. */
async function verifySignature(publicKey, signature, bytes) {
  const subtle = await requireEd25519();
  const key = await subtle.importKey("raw", publicKey, "Ed25519", false, ["verify"]);
  return subtle.verify("Ed25519", key, signature, bytes);
}

const signedBytes = (kind, world, unsigned) =>
  Uint8Array.of(...utf8.encode(`agentworld/v1/${kind}/${world}`), 0, ...encode(unsigned));

// Directories: who may sign. The governance of each one signs the next.

const SIGNATURES_INDEX = MESSAGE_FIELDS.directory.findIndex((field) => String(field).startsWith("signatures"));
const unsignedDirectory = ({ encoded }) => encoded.map((item, index) => (index === SIGNATURES_INDEX ? [] : item));

/** Returns the hash by which blocks and the next epoch name a directory. */
const directoryHash = (directory) => contentId(encode(unsignedDirectory(directory)));

/** Throws unless a directory may follow another one. */
async function checkNextDirectory(previous, next) {
  check(next.world_id === previous.world_id, "the directory is of another world");
  check(next.epoch === previous.epoch + 1, `the directory after epoch ${previous.epoch} has the epoch ${next.epoch}`);
  check(next.previous_hash === directoryHash(previous), "the directory follows another one");
  checkDirectoryStructure(next);
  const revocations = new Set(next.revoked.map((entry) => `${entry.key_id} ${entry.statement}`));
  check(previous.revoked.every((entry) => revocations.has(`${entry.key_id} ${entry.statement}`)), "a revocation was undone");
  const keys = new Map([...previous.governance, ...next.governance].map((key) => [key.key_id, key]));
  const signers = next.signatures.map((entry) => entry.key_id);
  check(isUnique(signers), "a key has signed the directory twice");
  const bytes = signedBytes("directory", next.world_id, unsignedDirectory(next));
  for (const { key_id: id, signature } of next.signatures) {
    check(keys.has(id), "a stranger has signed the directory");
    check(await verifySignature(keys.get(id).public_key, signature, bytes), "a signature of the directory is wrong");
  }
  const revoked = ({ revoked }, { key_id: id }) => revoked.some((entry) => entry.key_id === id);
  for (const directory of [previous, next]) {
    const validSigners = directory.governance.filter((key) => signers.includes(key.key_id) && !revoked(directory, key));
    const meetsThreshold = validSigners.length >= directory.governance_threshold;
    check(meetsThreshold || (directory === next && !governanceChanged(previous, next)), "too few have signed the directory");
  }
}

function governanceChanged(previous, next) {
  const summarize = ({ governance, governance_threshold: threshold }) => [threshold, ...governance.map((key) => key.key_id).sort()];
  return !isEqual(summarize(previous), summarize(next));
}

function checkDirectoryStructure({ members, governance, revoked, ...directory }) {
  const keys = members.flatMap((member) => member.keys);
  const revokedIds = revoked.map((entry) => entry.key_id);
  const peers = members.map((member) => member.peer_id).filter(Boolean);
  const totalWeight = members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  check(["Byzantine", "Crash"].includes(directory.fault_model), "the directory has an unknown fault model");
  check(directory.activation_delay >= 0 && directory.activation_delay <= 1024, "the directory has a wrong delay");
  const { expires_at_ms: expires, governance_threshold: threshold } = directory;
  check(expires === null || expires > directory.issued_at_ms, "the directory expires before it was issued");
  check(members.length && members.every((member) => member.weight >= 1 && member.keys.length), "the directory lacks members");
  check(totalWeight < 1n << 63n, "the weights are too large");
  check(threshold >= 1 && threshold <= governance.length, "the directory has a wrong threshold");
  const keyIdLists = [keys, governance].map((list) => list.map((key) => key.key_id));
  for (const list of [members.map((member) => member.member_id), peers, ...keyIdLists])
    check(isUnique(list), "the directory has something twice");
  check(isUnique(revokedIds) && isEqual(revokedIds, [...revokedIds].sort()), "the revoked keys are not in order");
  for (const { key_id: id, public_key: key } of [...keys, ...governance]) {
    check(key.length === 32 && contentId(key).startsWith(id) && id.length === 32, "a key has another id");
    check(!revokedIds.includes(id), "a revoked key is in use");
  }
}

/** Throws unless a quorum of a directory has signed exactly this block. */
async function checkBlock({ block, certificate }, directory) {
  const hash = contentId(encode(block.encoded));
  check(block.world_id === directory.world_id, "the block is of another world");
  check(certificate.world_id === block.world_id, "the votes are of another world");
  check(block.directory_epoch === directory.epoch, "the block names another epoch");
  check(block.directory_hash === directoryHash(directory), "the block names another directory");
  check(certificate.directory_epoch === directory.epoch, "the votes are of another epoch");
  check(certificate.height === block.height && certificate.block_hash === hash, "the votes are for another block");
  const roundsAfterBlock = certificate.term - block.term || certificate.attempt - block.attempt;
  check(roundsAfterBlock >= 0, "the votes are older than the block");
  const notYetVoted = new Map(directory.members.map((member) => [member.member_id, member]));
  let weight = 0n;
  for (const { validator_id: id, key_id: keyId, signature } of certificate.votes) {
    const key = notYetVoted.get(id)?.keys.find((candidate) => candidate.key_id === keyId);
    check(key, `${id} has voted before, or has no such key`);
    const { world_id: world, height, term, attempt, directory_epoch: epoch } = certificate;
    const vote = [22, world, height, term, attempt, PRECOMMIT, hash, epoch, id, keyId, new Uint8Array()];
    const bytes = signedBytes("vote", world, vote);
    check(await verifySignature(key.public_key, signature, bytes), `the vote of ${id} is wrong`);
    weight += BigInt(notYetVoted.get(id).weight);
    notYetVoted.delete(id);
  }
  const totalWeight = directory.members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  const isQuorum = directory.fault_model === "Crash" ? 2n * weight > totalWeight : 3n * weight > 2n * totalWeight;
  check(isQuorum, "the votes are no quorum");
}

// The state tree: a path of nodes leads from the state root to the value.

const nibbleAt = (key, index) => (index & 1 ? key[index >> 1] & 15 : key[index >> 1] >> 4);
function hasPrefix(prefix, key, depth) {
  if (2 * key.length < depth) return false;
  for (let index = 0; index < depth; index++) if (nibbleAt(prefix, index) !== nibbleAt(key, index)) return false;
  return true;
}

/** Returns the bytes that a key has under a state root, or null if it is proved that there are none. */
function verifyStateProof(root, key, nodes) {
  let expectedHash = root;
  let value = null;
  for (const bytes of nodes) {
    check(expectedHash !== null && contentId(bytes) === expectedHash, "the path does not lead from the state root");
    [expectedHash, value] = followNode(bytes, key);
  }
  check(expectedHash === null, "the path ends too early");
  return value;
}

function followNode(bytes, key) {
  if (decode(bytes)[0] === MESSAGE_FIELDS.tree_leaf[0]) {
    const { keys, values } = decodeMessage("tree_leaf", bytes);
    const index = keys.findIndex((leafKey) => hex(leafKey) === hex(key));
    return [null, index < 0 ? null : values[index]];
  }
  const { depth, prefix, slots, children } = decodeMessage("tree_inner", bytes);
  if (!hasPrefix(prefix, key, depth)) return [null, null];
  const slot = 2 * key.length === depth ? 0 : 1 + nibbleAt(key, depth);
  if (!((slots >> slot) & 1)) return [null, null];
  let childIndex = 0;
  for (let bit = 0; bit < slot; bit++) childIndex += (slots >> bit) & 1;
  return [hex(children.subarray(32 * childIndex, 32 * childIndex + 32)), null];
}

// What is wrong with a payload, by the JSON Schema that a module has for it: the same as payloads.py of the node says.


const isObject = (value) => Object.getPrototypeOf(value ?? 0) === Object.prototype;
const TYPES = {
  // the size of a value of this type, its words, and the names of its limits
  integer: [(value) => ["number", "bigint"].includes(typeof value) && value, "a whole number", "minimum", "maximum", "from"],
  string: [(value) => typeof value === "string" && [...value].length, "text", "minLength", "maxLength", "of", " characters"],
  array: [(value) => Array.isArray(value) && value.length, "a list", "minItems", "maxItems", "of", " items"],
  boolean: [(value) => typeof value === "boolean", "true or false"],
  object: [isObject, "an object"],
};

/** Returns why modules would refuse a payload, in a sentence; nothing when their description takes it. */
function findSchemaViolation(description, kind, payload) {
  for (const [id, { actions }] of Object.entries(description?.modules ?? {})) {
    const { properties = {}, required = [], additionalProperties } = Object.hasOwn(actions, kind) ? actions[kind] : {};
    const names = Object.keys(properties);
    const has = (name) => Object.hasOwn(payload, name);
    const hint = `it takes ${names.join(", ") || "nothing"}`;
    const unknown = additionalProperties === false ? Object.keys(payload).find((name) => !names.includes(name)) : undefined;
    const missing = required.find((name) => !has(name));
    const invalid = names.find((name) => has(name) && !matchesSchema(properties[name], payload[name]));
    if (unknown !== undefined) return `${id} refuses it: ${kind} has no ${unknown}; ${hint}`;
    if (missing) return `${id} refuses it: ${kind} needs ${missing}; ${hint}`;
    if (!invalid) continue;
    const actual = toJson(payload[invalid]).slice(0, 80);
    return `${id} refuses it: ${invalid} must be ${describeSchema(properties[invalid])}, not ${actual}`;
  }
  return "";
}

function matchesSchema(schema, value) {
  if (schema.enum) return schema.enum.some((option) => hex(encode(option)) === hex(encode(value)));
  const [name, nullable] = [schema.type].flat();
  if (!name || (nullable && value === null)) return true;
  const [measure, , minKeyword, maxKeyword] = TYPES[name];
  const [size, itemSchema] = [measure(value), schema.items ?? schema.additionalProperties];
  if (size === false || size < schema[minKeyword] || size > schema[maxKeyword]) return false;
  return !itemSchema || Object.values(value).every((item) => matchesSchema(itemSchema, item));
}

/** Returns text as it is, and other values as JSON. */
const toDisplayText = (value) => (typeof value === "string" ? value : value === undefined ? "" : toJson(value));

/** Returns what a value should be, such as "a whole number from 1 to 10"; nothing where it may be any. */
function describeSchema(schema) {
  if (schema.enum) return `one of ${schema.enum.map(toDisplayText).join(", ")}`;
  const [name, nullable] = [schema.type].flat();
  if (!name) return "";
  const [, typeText, minKeyword, maxKeyword, preposition, unit = ""] = TYPES[name];
  const [min, max] = [schema[minKeyword], schema[maxKeyword]];
  const to = (max ?? min) === min ? "" : ` to ${max}`;
  const range = min !== undefined ? ` ${preposition} ${min}${to}` : max !== undefined ? ` of at most ${max}` : "";
  const itemSchema = describeSchema(schema.items ?? schema.additionalProperties ?? {});
  return `${typeText}${range && range + unit}${itemSchema && `, each ${itemSchema}`}${nullable ? " or null" : ""}`;
}

// A client of gateways: it reads, follows, submits, and proves what they say. Runs in browsers and in Node.js.
//
// An address is relative to that of the page; other programs give whole ones. clients/typescript makes a package of it.


export { makeKey, readKey };
export { contentId, decode, encode, fromJson, hex, toJson, unhex };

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
   * @param {Key & { world: string, id: string, gateway?: string }} who
   */
  constructor({ world, id, key, publicKey, gateway = "" }) {
    this.world = world;
    this.id = id;
    /** @type {PrivateKey} */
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
   * @returns {Promise<Bundle | null>}
   */
  async head() {
    const { head } = await get(`${this.gateway}v1/status`);
    return head.height ? this.block(head.height) : null;
  }

  /**
   * Returns a block that a quorum has signed.
   * @param {number} height
   * @returns {Promise<Bundle>}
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
   * @returns {Promise<Bundle & { value: any }>}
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
   * @returns {Promise<Bundle & { action: any, receipt: any }>}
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
