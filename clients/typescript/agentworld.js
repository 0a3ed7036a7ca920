// Deterministic CBOR, BLAKE3, and signed actions, as docs/wire.md describes them. Runs in browsers and in Node.js.

/** @type {(bytes: Uint8Array) => string} */
const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
/** @type {(text: string) => Uint8Array} */
const unhex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
const utf8 = new TextEncoder();
const text8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Returns the one encoding of a value: null, a boolean, whole number, text, bytes, list, or map with text as keys.
 * @param {any} value
 * @returns {Uint8Array}
 */
function encode(value) {
  const out = [];
  put(out, value);
  return Uint8Array.from(out);
}

function head(out, major, number) {
  const n = BigInt(number);
  const power = n < 24n ? -1 : [8n, 16n, 32n, 64n].findIndex((bits) => n >> bits === 0n);
  if (power === -1 && n >= 24n) throw new RangeError(`${n} has more than 64 bits`);
  out.push((major << 5) | (power < 0 ? Number(n) : 24 + power));
  for (let left = power < 0 ? 0 : 8 * 2 ** power; left > 0; left -= 8) out.push(Number((n >> BigInt(left - 8)) & 255n));
}

function putBytes(out, major, bytes) {
  head(out, major, bytes.length);
  for (const byte of bytes) out.push(byte);
}

function put(out, value) {
  if (value === null) out.push(0xf6);
  else if (typeof value === "boolean") out.push(value ? 0xf5 : 0xf4);
  else if (typeof value === "bigint" || Number.isSafeInteger(value)) {
    if (value < -(2n ** 63n)) throw new RangeError(`${value} is below -2^63`);
    if (value < 0) head(out, 1, -1n - BigInt(value));
    else head(out, 0, value);
  } else if (typeof value === "string") {
    if (value.isWellFormed?.() === false) throw new TypeError("text has half a character");
    putBytes(out, 3, utf8.encode(value));
  } else if (value instanceof Uint8Array) putBytes(out, 2, value);
  else if (Array.isArray(value)) {
    head(out, 4, value.length);
    for (const item of value) put(out, item);
  } else if (typeof value === "object") {
    const keys = Object.keys(value).map((key) => [hex(encode(key)), key]);
    keys.sort(([a], [b]) => a.length - b.length || (a < b ? -1 : 1)); // the shorter first
    head(out, 5, keys.length);
    for (const [, key] of keys) {
      put(out, key);
      put(out, value[key]);
    }
  } else throw new TypeError("only whole numbers, text, true, false, null, lists and objects can be sent");
}

/**
 * Returns the value that bytes encode; numbers beyond 2^53 become BigInt. Throws for what is no CBOR of ours.
 * @param {Uint8Array} bytes
 * @returns {any}
 */
function decode(bytes) {
  let at = 0;
  const piece = (length) => {
    if (at + length > bytes.length) throw new RangeError("ends too early");
    return bytes.subarray(at, (at += length));
  };
  const take = () => {
    const [first] = piece(1);
    const major = first >> 5;
    let n = first & 31;
    if (major === 7) {
      if (!(n >= 20 && n <= 22)) throw new TypeError("is no value of a world");
      return [false, true, null][n - 20];
    }
    if (n > 27) throw new TypeError("has no length");
    if (n > 23) {
      const long = piece(2 ** (n - 24)).reduce((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
      n = long <= Number.MAX_SAFE_INTEGER ? Number(long) : long;
    }
    if (major === 0) return n;
    if (major === 1) return typeof n === "bigint" || n === Number.MAX_SAFE_INTEGER ? -1n - BigInt(n) : -1 - n;
    if (major === 2) return piece(n).slice();
    if (major === 3) return text8.decode(piece(n));
    if (major === 6 || n > bytes.length) throw new TypeError("is no value of a world");
    if (major === 4) return Array.from({ length: n }, take);
    return Object.fromEntries(Array.from({ length: n }, () => [take(), take()]));
  };
  const value = take();
  if (at < bytes.length) throw new RangeError("goes on behind its end");
  return value;
}

const LARGE = `${Math.random()} `; // before large numbers in JSON: no text of others begins with it

/**
 * Returns the value of a text in JSON; numbers beyond 2^53 become BigInt, as by `decode`.
 * @param {string} text
 * @returns {any}
 */
function fromJson(text) {
  // Nonces have 16 digits, and are below 2^53 for as long as they do not begin with 9.
  if (!/(^|[\s:,[-])(9|\d\d)\d{15}/.test(text)) return JSON.parse(text);
  const marked = text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"[\]{}:,]+/g, (part) =>
    /^-?\d{16,}$/.test(part) && !Number.isSafeInteger(Number(part)) ? `"${LARGE}${part}"` : part);
  const read = (_, value) =>
    typeof value === "string" && value.startsWith(LARGE) ? BigInt(value.slice(LARGE.length)) : value;
  return JSON.parse(marked, read);
}

/**
 * Returns a value as text in JSON, with BigInt as numbers, which `JSON.stringify` refuses.
 * @param {any} value
 * @returns {string}
 */
function toJson(value) {
  const text = JSON.stringify(value, (_, one) => (typeof one === "bigint" ? `${LARGE}${one}` : one));
  return text.replace(new RegExp(`"${LARGE}(-?\\d+)"`, "g"), "$1");
}

const START = [0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19];
const ORDER = [2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8];
const [CHUNK_START, CHUNK_END, PARENT, ROOT] = [1, 2, 4, 8];

function compress(chain, words, counter, size, flags) {
  const s = Uint32Array.of(...chain, ...START.slice(0, 4), counter, 0, size, flags);
  const turn = (x, n) => (x >>> n) | (x << (32 - n));
  const mix = (a, b, c, d, x, y) => {
    s[a] += s[b] + x;
    s[d] = turn(s[d] ^ s[a], 16);
    s[c] += s[d];
    s[b] = turn(s[b] ^ s[c], 12);
    s[a] += s[b] + y;
    s[d] = turn(s[d] ^ s[a], 8);
    s[c] += s[d];
    s[b] = turn(s[b] ^ s[c], 7);
  };
  for (let m = words, round = 0; round < 7; round++, m = ORDER.map((i) => m[i])) {
    for (let i = 0; i < 4; i++) mix(i, 4 + i, 8 + i, 12 + i, m[2 * i], m[2 * i + 1]);
    for (let i = 0; i < 4; i++)
      mix(i, 4 + ((i + 1) & 3), 8 + ((i + 2) & 3), 12 + ((i + 3) & 3), m[8 + 2 * i], m[9 + 2 * i]);
  }
  return s.slice(0, 8).map((x, i) => x ^ s[i + 8]);
}

function hashed(bytes, counter, root) {
  if (bytes.length > 1024) {
    let left = 1024;
    while (left * 2 < bytes.length) left *= 2;
    const first = hashed(bytes.subarray(0, left), counter, 0);
    return compress(START, [...first, ...hashed(bytes.subarray(left), counter + left / 1024, 0)], 0, 64, PARENT | root);
  }
  let chain = START;
  for (let at = 0; at === 0 || at < bytes.length; at += 64) {
    const block = new Uint8Array(64);
    block.set(bytes.subarray(at, at + 64));
    const view = new DataView(block.buffer);
    const words = Array.from({ length: 16 }, (_, i) => view.getUint32(4 * i, true));
    const flags = (at ? 0 : CHUNK_START) | (at + 64 >= bytes.length ? CHUNK_END | root : 0);
    chain = compress(chain, words, counter, Math.min(64, bytes.length - at), flags);
  }
  return chain;
}

/**
 * Returns the content id of bytes: their BLAKE3 in hexadecimal.
 * @param {Uint8Array} bytes
 * @returns {string}
 */
function contentId(bytes) {
  const out = new DataView(new ArrayBuffer(32));
  hashed(bytes, 0, ROOT).forEach((word, i) => out.setUint32(4 * i, word, true));
  return hex(new Uint8Array(out.buffer));
}

/** What signs and checks is not there: the message says what has it. */
class CannotSign extends Error {}

/** @type {Promise<typeof crypto.subtle> | undefined} */
let tried;

/** Returns what signs and checks; throws CannotSign. */
const signing = () => (tried ??= findSigning());

async function findSigning() {
  const subtle = globalThis.crypto?.subtle;
  if (!subtle) throw new CannotSign("browsers sign and check only on pages from https:// and from this machine");
  await subtle.generateKey("Ed25519", false, ["sign", "verify"]).catch(() => {
    const says = "this browser is too old to sign and check (Ed25519)";
    throw new CannotSign(`${says}; Chrome and Edge can from 137 on, Firefox from 129, Safari from 17`);
  });
  return subtle;
}

/** Returns a signed action, ready to be posted; `key` is a private key of WebCrypto, `publicKey` its 32 bytes. */
async function signedAction({ world, actor, kind, payload, nonce, time, key, publicKey }) {
  const body = encode(payload);
  const none = new Uint8Array();
  const message = (id, signature) =>
    encode([1, world, id, actor, kind, body, contentId(body), nonce, time, signature, publicKey]);
  const id = contentId(message("", none));
  const signed = Uint8Array.of(...utf8.encode(`agentworld/v1/action/${world}`), 0, ...message(id, none));
  return { id, bytes: message(id, new Uint8Array(await (await signing()).sign("Ed25519", key, signed))) };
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
  const subtle = await signing();
  const { privateKey } = await subtle.generateKey(ALGORITHM, true, ["sign", "verify"]);
  const secret = new Uint8Array(await subtle.exportKey("pkcs8", privateKey));
  const lines = btoa(String.fromCharCode(...secret)).match(/.{1,64}/g).join("\n");
  const pem = `-----BEGIN PRIVATE KEY-----\n${lines}\n-----END PRIVATE KEY-----\n`;
  return { ...(await readKey(pem)), pem };
}

/**
 * Returns the key of a file, such as `agentworld keys generate` makes.
 * @param {string} pem its text
 * @returns {Promise<Key>}
 */
async function readKey(pem) {
  const wrong = () => {
    throw new Error("this is no file of a private Ed25519 key; `agentworld keys generate` makes one");
  };
  const subtle = await signing();
  const importKey = (secret, readable) => subtle.importKey("pkcs8", secret, ALGORITHM, readable, ["sign"]);
  const [, text] = pem.match(/-----BEGIN PRIVATE KEY-----([^-]+)-----END PRIVATE KEY-----/) ?? wrong();
  try {
    const secret = Uint8Array.from(atob(text.replace(/\s/g, "")), (letter) => letter.charCodeAt(0));
    // Only what may be read out says its public part.
    const { x } = await subtle.exportKey("jwk", await importKey(secret, true));
    const letters = atob(x.replaceAll("-", "+").replaceAll("_", "/"));
    return { key: await importKey(secret, false), publicKey: Uint8Array.from(letters, (one) => one.charCodeAt(0)) };
  } catch {
    return wrong();
  }
}

// What a world says, proved from the hash of its genesis: rules of docs/wire.md. Runs in browsers and in Node.js.


/**
 * The number of messages and their fields in order, as far as they are read. Behind a colon is what a field holds; one
 * with a question mark may be absent.
 */
const FIELDS = {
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
function check(holds, says) {
  if (!holds) throw new Error(says);
}

const same = (one, other) => hex(encode(one)) === hex(encode(other));
const unique = (list) => new Set(list).size === list.length;

/** Returns a message from a decoded list, which it keeps as `encoded`. */
function messageIn(name, list) {
  const [number, ...fields] = FIELDS[name];
  const least = fields.filter((field) => !field.endsWith("?")).length;
  check(Array.isArray(list) && list[0] === number && list.length > least, `is no ${name}`);
  const message = { encoded: list };
  fields.forEach((field, place) => {
    const [key, inner] = field.split(/[:?]/);
    const value = list[place + 1] ?? null;
    if (!inner || value === null) message[key] = value;
    else if (inner.endsWith("[]")) message[key] = value.map((one) => messageIn(inner.slice(0, -2), one));
    else message[key] = messageIn(inner, value);
  });
  return message;
}

/** Returns the message that bytes encode; throws for bytes that are not its only encoding. */
function message(name, bytes) {
  const list = decode(bytes);
  check(hex(encode(list)) === hex(bytes), `is no ${name}: there is a shorter encoding`);
  return messageIn(name, list);
}

/** True if a signature fits bytes and a public key. */
async function isSigned(publicKey, signature, bytes) {
  const subtle = await signing();
  const key = await subtle.importKey("raw", publicKey, "Ed25519", false, ["verify"]);
  return subtle.verify("Ed25519", key, signature, bytes);
}

const signedBytes = (kind, world, unsigned) =>
  Uint8Array.of(...utf8.encode(`agentworld/v1/${kind}/${world}`), 0, ...encode(unsigned));

// Directories: who may sign. The governance of each one signs the next.

const SIGNATURES = FIELDS.directory.findIndex((field) => String(field).startsWith("signatures"));
const unsignedDirectory = ({ encoded }) => encoded.map((item, place) => (place === SIGNATURES ? [] : item));

/** Returns the hash by which blocks and the next epoch name a directory. */
const directoryHash = (directory) => contentId(encode(unsignedDirectory(directory)));

/** Throws unless a directory may follow another one. */
async function checkNextDirectory(before, next) {
  check(next.world_id === before.world_id, "the directory is of another world");
  check(next.epoch === before.epoch + 1, `the directory after epoch ${before.epoch} has the epoch ${next.epoch}`);
  check(next.previous_hash === directoryHash(before), "the directory follows another one");
  checkShape(next);
  const kept = new Set(next.revoked.map((one) => `${one.key_id} ${one.statement}`));
  check(before.revoked.every((one) => kept.has(`${one.key_id} ${one.statement}`)), "a revocation was undone");
  const keys = new Map([...before.governance, ...next.governance].map((key) => [key.key_id, key]));
  const signers = next.signatures.map((one) => one.key_id);
  check(unique(signers), "a key has signed the directory twice");
  const signed = signedBytes("directory", next.world_id, unsignedDirectory(next));
  for (const { key_id: id, signature } of next.signatures) {
    check(keys.has(id), "a stranger has signed the directory");
    check(await isSigned(keys.get(id).public_key, signature, signed), "a signature of the directory is wrong");
  }
  const revoked = ({ revoked }, { key_id: id }) => revoked.some((one) => one.key_id === id);
  for (const directory of [before, next]) {
    const able = directory.governance.filter((key) => signers.includes(key.key_id) && !revoked(directory, key));
    const enough = able.length >= directory.governance_threshold;
    check(enough || (directory === next && !governanceChanged(before, next)), "too few have signed the directory");
  }
}

function governanceChanged(before, next) {
  const of = ({ governance, governance_threshold: least }) => [least, ...governance.map((key) => key.key_id).sort()];
  return !same(of(before), of(next));
}

function checkShape({ members, governance, revoked, ...directory }) {
  const keys = members.flatMap((member) => member.keys);
  const gone = revoked.map((one) => one.key_id);
  const peers = members.map((member) => member.peer_id).filter(Boolean);
  const weight = members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  check(["Byzantine", "Crash"].includes(directory.fault_model), "the directory has an unknown fault model");
  check(directory.activation_delay >= 0 && directory.activation_delay <= 1024, "the directory has a wrong delay");
  const { expires_at_ms: expires, governance_threshold: threshold } = directory;
  check(expires === null || expires > directory.issued_at_ms, "the directory expires before it was issued");
  check(members.length && members.every((one) => one.weight >= 1 && one.keys.length), "the directory lacks members");
  check(weight < 1n << 63n, "the weights are too large");
  check(threshold >= 1 && threshold <= governance.length, "the directory has a wrong threshold");
  const ids = [keys, governance].map((list) => list.map((key) => key.key_id));
  for (const list of [members.map((one) => one.member_id), peers, ...ids])
    check(unique(list), "the directory has something twice");
  check(unique(gone) && same(gone, [...gone].sort()), "the revoked keys are not in order");
  for (const { key_id: id, public_key: key } of [...keys, ...governance]) {
    check(key.length === 32 && contentId(key).startsWith(id) && id.length === 32, "a key has another id");
    check(!gone.includes(id), "a revoked key is in use");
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
  const later = certificate.term - block.term || certificate.attempt - block.attempt;
  check(later >= 0, "the votes are older than the block");
  const waiting = new Map(directory.members.map((member) => [member.member_id, member]));
  let weight = 0n;
  for (const { validator_id: id, key_id: keyId, signature } of certificate.votes) {
    const key = waiting.get(id)?.keys.find((one) => one.key_id === keyId);
    check(key, `${id} has voted before, or has no such key`);
    const { world_id: world, height, term, attempt, directory_epoch: epoch } = certificate;
    const vote = [22, world, height, term, attempt, PRECOMMIT, hash, epoch, id, keyId, new Uint8Array()];
    const signed = signedBytes("vote", world, vote);
    check(await isSigned(key.public_key, signature, signed), `the vote of ${id} is wrong`);
    weight += BigInt(waiting.get(id).weight);
    waiting.delete(id);
  }
  const all = directory.members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  const enough = directory.fault_model === "Crash" ? 2n * weight > all : 3n * weight > 2n * all;
  check(enough, "the votes are no quorum");
}

// The state tree: a path of nodes leads from the state root to the value.

const half = (key, place) => (place & 1 ? key[place >> 1] & 15 : key[place >> 1] >> 4);
function isBelow(prefix, key, depth) {
  if (2 * key.length < depth) return false;
  for (let place = 0; place < depth; place++) if (half(prefix, place) !== half(key, place)) return false;
  return true;
}

/** Returns the bytes that a key has under a state root, or null if it is proved that there are none. */
function provedValue(root, key, nodes) {
  let expected = root;
  let value = null;
  for (const bytes of nodes) {
    check(expected !== null && contentId(bytes) === expected, "the path does not lead from the state root");
    [expected, value] = nextOnPath(bytes, key);
  }
  check(expected === null, "the path ends too early");
  return value;
}

function nextOnPath(bytes, key) {
  if (decode(bytes)[0] === FIELDS.tree_leaf[0]) {
    const { keys, values } = message("tree_leaf", bytes);
    const place = keys.findIndex((one) => hex(one) === hex(key));
    return [null, place < 0 ? null : values[place]];
  }
  const { depth, prefix, slots, children } = message("tree_inner", bytes);
  if (!isBelow(prefix, key, depth)) return [null, null];
  const slot = 2 * key.length === depth ? 0 : 1 + half(key, depth);
  if (!((slots >> slot) & 1)) return [null, null];
  let before = 0;
  for (let bit = 0; bit < slot; bit++) before += (slots >> bit) & 1;
  return [hex(children.subarray(32 * before, 32 * before + 32)), null];
}

// What is wrong with a payload, by the JSON Schema that a module has for it: the same as payloads.py of the node says.


const isObject = (one) => Object.getPrototypeOf(one ?? 0) === Object.prototype;
const TYPES = {
  // the size of a value of this type, its words, and the names of its limits
  integer: [(one) => ["number", "bigint"].includes(typeof one) && one, "a whole number", "minimum", "maximum", "from"],
  string: [(one) => typeof one === "string" && [...one].length, "text", "minLength", "maxLength", "of", " characters"],
  array: [(one) => Array.isArray(one) && one.length, "a list", "minItems", "maxItems", "of", " items"],
  boolean: [(one) => typeof one === "boolean", "true or false"],
  object: [isObject, "an object"],
};

/** Returns why modules would refuse a payload, in a sentence; nothing when their description takes it. */
function refusalOf(description, kind, payload) {
  for (const [id, { actions }] of Object.entries(description?.modules ?? {})) {
    const { properties = {}, required = [], additionalProperties } = Object.hasOwn(actions, kind) ? actions[kind] : {};
    const names = Object.keys(properties);
    const has = (name) => Object.hasOwn(payload, name);
    const takes = `it takes ${names.join(", ") || "nothing"}`;
    const other = additionalProperties === false ? Object.keys(payload).find((one) => !names.includes(one)) : undefined;
    const missing = required.find((name) => !has(name));
    const wrong = names.find((name) => has(name) && !fits(properties[name], payload[name]));
    if (other !== undefined) return `${id} refuses it: ${kind} has no ${other}; ${takes}`;
    if (missing) return `${id} refuses it: ${kind} needs ${missing}; ${takes}`;
    if (!wrong) continue;
    const given = toJson(payload[wrong]).slice(0, 80);
    return `${id} refuses it: ${wrong} must be ${meaning(properties[wrong])}, not ${given}`;
  }
  return "";
}

function fits(schema, value) {
  if (schema.enum) return schema.enum.some((one) => hex(encode(one)) === hex(encode(value)));
  const [name, orNull] = [schema.type].flat();
  if (!name || (orNull && value === null)) return true;
  const [sizeOf, , least, most] = TYPES[name];
  const [size, inner] = [sizeOf(value), schema.items ?? schema.additionalProperties];
  if (size === false || size < schema[least] || size > schema[most]) return false;
  return !inner || Object.values(value).every((item) => fits(inner, item));
}

/** Returns text as it is, and other values as JSON. */
const shown = (value) => (typeof value === "string" ? value : value === undefined ? "" : toJson(value));

/** Returns what a value should be, such as "a whole number from 1 to 10"; nothing where it may be any. */
function meaning(schema) {
  if (schema.enum) return `one of ${schema.enum.map(shown).join(", ")}`;
  const [name, orNull] = [schema.type].flat();
  if (!name) return "";
  const [, says, least, most, begins, ends = ""] = TYPES[name];
  const [low, high] = [schema[least], schema[most]];
  const to = (high ?? low) === low ? "" : ` to ${high}`;
  const range = low !== undefined ? ` ${begins} ${low}${to}` : high !== undefined ? ` of at most ${high}` : "";
  const inner = meaning(schema.items ?? schema.additionalProperties ?? {});
  return `${says}${range && range + ends}${inner && `, each ${inner}`}${orNull ? " or null" : ""}`;
}

// A client of gateways: it reads, follows, submits, and proves what they say. Runs in browsers and in Node.js.
//
// An address is relative to that of the page; other programs give whole ones. clients/typescript makes a package of it.


export { makeKey, readKey };
export { contentId, decode, encode, fromJson, hex, toJson, unhex };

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
   * @param {Key & { world: string, id: string, gateway?: string }} who
   */
  constructor({ world, id, key, publicKey, gateway = "" }) {
    this.world = world;
    this.id = id;
    /** @type {PrivateKey} */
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
   * @returns {Promise<Bundle & { value: any }>}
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
   * @returns {Promise<Bundle & { action: any, receipt: any }>}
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
