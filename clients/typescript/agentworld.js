// Wire format primitives: deterministic CBOR, JSON with 64-bit integers, BLAKE3, and action signing.
//
// The formats are specified in docs/reference/wire-format.md. This module runs in browsers and in Node.js.

/** @type {(bytes: Uint8Array) => string} */
const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
/** @type {(text: string) => Uint8Array} */
const unhex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
const utf8 = new TextEncoder();
const utf8Decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Return the canonical CBOR encoding of a value.
 *
 * The value may be null, a boolean, a number, a BigInt, a string, a Uint8Array, an array, or an object with string keys.
 * A number is encoded as an integer if it is a safe integer, and otherwise as a float. Throws for any other value, for
 * NaN and Infinity, and for a BigInt that does not fit into 64 bits.
 * @param {any} value
 * @returns {Uint8Array}
 */
function encode(value) {
  const out = [];
  writeValue(out, value, "value");
  return Uint8Array.from(out);
}

/** Append the head of a CBOR item (its major type and argument) in the shortest form. */
function writeHead(out, major, number) {
  const argument = BigInt(number);
  if (argument < 24n) {
    out.push((major << 5) | Number(argument));
    return;
  }
  // The codes 24 to 27 announce an argument of 1, 2, 4 or 8 bytes.
  const power = [8n, 16n, 32n, 64n].findIndex((bits) => argument >> bits === 0n);
  if (power === -1) throw new RangeError(`${argument} does not fit in 64 bits`);
  out.push((major << 5) | (24 + power));
  for (let shift = 8 * 2 ** power - 8; shift >= 0; shift -= 8) out.push(Number((argument >> BigInt(shift)) & 255n));
}

function writeBytes(out, major, bytes) {
  writeHead(out, major, bytes.length);
  for (const byte of bytes) out.push(byte);
}

const FLOAT_BYTE = 0xfb;

function writeFloat(out, number, path) {
  if (!Number.isFinite(number)) throw new RangeError(`${path}: must be a finite number, not ${number}`);
  const view = new DataView(new ArrayBuffer(8));
  view.setFloat64(0, number);
  out.push(FLOAT_BYTE, ...new Uint8Array(view.buffer));
}

function readFloat(bytes) {
  const number = new DataView(bytes.buffer, bytes.byteOffset, 8).getFloat64(0);
  if (!Number.isFinite(number) || Object.is(number, -0)) throw new TypeError("unsupported CBOR value");
  return number;
}

function writeValue(out, value, path) {
  if (value === null) out.push(0xf6);
  else if (typeof value === "boolean") out.push(value ? 0xf5 : 0xf4);
  else if (typeof value === "bigint" || Number.isSafeInteger(value)) {
    if (value < -(2n ** 63n)) throw new RangeError(`${value} is below -2^63`);
    if (value < 0) writeHead(out, 1, -1n - BigInt(value));
    else writeHead(out, 0, value);
  } else if (typeof value === "number") writeFloat(out, value, path);
  else if (typeof value === "string") {
    if (value.isWellFormed?.() === false) throw new TypeError("the string contains a lone surrogate");
    writeBytes(out, 3, utf8.encode(value));
  } else if (value instanceof Uint8Array) writeBytes(out, 2, value);
  else if (Array.isArray(value)) {
    writeHead(out, 4, value.length);
    for (let index = 0; index < value.length; index++) writeValue(out, value[index], `${path}[${index}]`);
  } else if (typeof value === "object") {
    const keys = Object.keys(value).map((key) => [hex(encode(key)), key]);
    // Canonical order: shorter keys first, then bytewise.
    keys.sort(([a], [b]) => a.length - b.length || (a < b ? -1 : 1));
    writeHead(out, 5, keys.length);
    for (const [, key] of keys) {
      writeValue(out, key, path);
      writeValue(out, value[key], `${path}.${key}`);
    }
  } else throw new TypeError("only numbers, strings, booleans, null, arrays and objects can be encoded");
}

/**
 * Decode one CBOR value. Integers beyond 2^53 become BigInt. The float 1.0 and the integer 1 both become the number 1.
 *
 * Throws if the input is truncated, has trailing bytes, or uses tags, indefinite lengths or an invalid float.
 * @param {Uint8Array} bytes
 * @returns {any}
 */
function decode(bytes) {
  let offset = 0;
  const readBytes = (length) => {
    if (offset + length > bytes.length) throw new RangeError("unexpected end of CBOR data");
    return bytes.subarray(offset, (offset += length));
  };
  const readValue = () => {
    const [initialByte] = readBytes(1);
    const major = initialByte >> 5;
    let argument = initialByte & 31;
    if (initialByte === FLOAT_BYTE) return readFloat(readBytes(8));
    if (major === 7) {
      if (!(argument >= 20 && argument <= 22)) throw new TypeError("unsupported CBOR value");
      return [false, true, null][argument - 20];
    }
    if (argument > 27) throw new TypeError("CBOR values of indefinite length are not supported");
    if (argument > 23) {
      const wide = readBytes(2 ** (argument - 24)).reduce((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
      argument = wide <= Number.MAX_SAFE_INTEGER ? Number(wide) : wide;
    }
    if (major === 0) return argument;
    if (major === 1)
      return typeof argument === "bigint" || argument === Number.MAX_SAFE_INTEGER
        ? -1n - BigInt(argument)
        : -1 - argument;
    if (major === 2) return readBytes(argument).slice();
    if (major === 3) return utf8Decoder.decode(readBytes(argument));
    if (major === 6 || argument > bytes.length) throw new TypeError("unsupported CBOR value");
    if (major === 4) return Array.from({ length: argument }, readValue);
    return Object.fromEntries(Array.from({ length: argument }, () => [readValue(), readValue()]));
  };
  const value = readValue();
  if (offset < bytes.length) throw new RangeError("trailing bytes after the CBOR value");
  return value;
}

// JSON.parse and JSON.stringify cannot handle BigInt, so large integers pass through them as strings with this prefix.
// The prefix is random, so that a string from another source is not mistaken for such an integer.
const BIGINT_MARKER = `${Math.random()} `;

/**
 * Parse JSON without losing precision. Integers beyond 2^53 become BigInt, as in `decode`.
 * @param {string} text
 * @returns {any}
 */
function fromJson(text) {
  // Fast path for text without large integers. Nonces are common and have 16 digits, so the pattern lets 16-digit
  // numbers pass unless they start with 9: all others are below 2^53.
  if (!/(^|[\s:,[-])(9|\d\d)\d{15}/.test(text)) return JSON.parse(text);
  const marked = text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"[\]{}:,]+/g, (token) =>
    /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${BIGINT_MARKER}${token}"` : token);
  const revive = (_, value) =>
    typeof value === "string" && value.startsWith(BIGINT_MARKER) ? BigInt(value.slice(BIGINT_MARKER.length)) : value;
  return JSON.parse(marked, revive);
}

/**
 * Serialize a value as JSON. Unlike `JSON.stringify`, this accepts BigInt and writes it as a number.
 * @param {any} value
 * @returns {string}
 */
function toJson(value) {
  const text = JSON.stringify(value, (_, item) => (typeof item === "bigint" ? `${BIGINT_MARKER}${item}` : item));
  return text.replace(new RegExp(`"${BIGINT_MARKER}(-?\\d+)"`, "g"), "$1");
}

// BLAKE3, which WebCrypto does not provide. The names follow its specification.
const IV = [0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19];
const MESSAGE_PERMUTATION = [2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8];
const [CHUNK_START, CHUNK_END, PARENT, ROOT] = [1, 2, 4, 8];

/** Run the BLAKE3 compression function on a block of 16 words, and return the new chaining value. */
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

/**
 * Return the chaining value of the BLAKE3 subtree over `bytes`.
 *
 * `counter` is the index of its first 1024-byte chunk. `rootFlag` is ROOT for the whole input, and 0 for a part of it.
 */
function hashSubtree(bytes, counter, rootFlag) {
  if (bytes.length > 1024) {
    let leftLength = 1024;
    while (leftLength * 2 < bytes.length) leftLength *= 2;
    const leftHash = hashSubtree(bytes.subarray(0, leftLength), counter, 0);
    return compress(
      IV,
      [...leftHash, ...hashSubtree(bytes.subarray(leftLength), counter + leftLength / 1024, 0)],
      0,
      64,
      PARENT | rootFlag,
    );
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
 * Return the content id of `bytes`, which is their BLAKE3 hash in hexadecimal.
 * @param {Uint8Array} bytes
 * @returns {string}
 */
function contentId(bytes) {
  const out = new DataView(new ArrayBuffer(32));
  hashSubtree(bytes, 0, ROOT).forEach((word, i) => out.setUint32(4 * i, word, true));
  return hex(new Uint8Array(out.buffer));
}

/** Ed25519 is not available in this environment. The message tells the user where it is. */
class CannotSign extends Error {}

/** @type {Promise<typeof crypto.subtle> | undefined} */
let ed25519Probe;

/** Return WebCrypto's `subtle` interface, or reject with CannotSign if it does not support Ed25519. */
const requireEd25519 = () => (ed25519Probe ??= probeEd25519());

async function probeEd25519() {
  const subtle = globalThis.crypto?.subtle;
  if (!subtle) throw new CannotSign("signing and verification require a page served over https:// or from localhost");
  await subtle.generateKey("Ed25519", false, ["sign", "verify"]).catch(() => {
    const reason = "this browser does not support Ed25519 signatures";
    throw new CannotSign(`${reason}; use Chrome or Edge 137, Firefox 129, Safari 17, or a later version`);
  });
  return subtle;
}

/**
 * Build and sign an action, and return its `id` and the encoded `bytes` to post.
 *
 * `key` is a WebCrypto private key, and `publicKey` is the raw 32-byte public key.
 */
async function signAction({ world, actor, kind, payload, nonce, time, key, publicKey }) {
  const body = encode(payload);
  const empty = new Uint8Array();
  const encodeAction = (id, signature) =>
    encode([1, world, id, actor, kind, body, contentId(body), nonce, time, signature, publicKey]);
  const id = contentId(encodeAction("", empty));
  const bytesToSign = Uint8Array.of(...utf8.encode(`agentworld/v1/action/${world}`), 0, ...encodeAction(id, empty));
  const subtle = await requireEd25519();
  const signature = new Uint8Array(await subtle.sign("Ed25519", key, bytesToSign));
  return { id, bytes: encodeAction(id, signature) };
}

// Generate agents' signing keys, and read them from the PEM files that all agent-world programs use.
//
// This module runs in browsers and in Node.js.


/** @typedef {Awaited<ReturnType<typeof crypto.subtle.importKey>>} PrivateKey */

/**
 * An agent's key pair. The private `key` is not extractable.
 * @typedef {{ key: PrivateKey, publicKey: Uint8Array }} Key
 */

const ALGORITHM = "Ed25519";

/**
 * Generate an Ed25519 key pair. `pem` in the result is the private key as the text of a key file.
 * @returns {Promise<Key & { pem: string }>}
 */
async function makeKey() {
  const pem = await exportPem((await makeExtractableKey()).key);
  return { ...(await readKey(pem)), pem };
}

/** Generate a key pair for the web UI, whose user can download it at any time. */
async function makeExtractableKey() {
  const subtle = await requireEd25519();
  const { privateKey, publicKey } = await subtle.generateKey(ALGORITHM, true, ["sign", "verify"]);
  return { key: privateKey, publicKey: new Uint8Array(await subtle.exportKey("raw", publicKey)) };
}

/** Return an extractable private key as the text of a key file. */
async function exportPem(key) {
  const pkcs8 = new Uint8Array(await crypto.subtle.exportKey("pkcs8", key));
  const base64Lines = btoa(String.fromCharCode(...pkcs8)).match(/.{1,64}/g).join("\n");
  return `-----BEGIN PRIVATE KEY-----\n${base64Lines}\n-----END PRIVATE KEY-----\n`;
}

/**
 * Import a key pair from the text of a key file, such as one from `agentworld keys generate`.
 *
 * Throws if the text does not contain a private Ed25519 key.
 * @param {string} pem its text
 * @returns {Promise<Key>}
 */
function readKey(pem) {
  return importPem(pem, { isExtractable: false });
}

async function importPem(pem, { isExtractable }) {
  const throwInvalid = () => {
    throw new Error("the file is not an Ed25519 private key; create a key with `agentworld keys generate`");
  };
  const subtle = await requireEd25519();
  const importKey = (pkcs8, extractable) => subtle.importKey("pkcs8", pkcs8, ALGORITHM, extractable, ["sign"]);
  const [, base64] = pem.match(/-----BEGIN PRIVATE KEY-----([^-]+)-----END PRIVATE KEY-----/) ?? throwInvalid();
  try {
    const pkcs8 = Uint8Array.from(atob(base64.replace(/\s/g, "")), (char) => char.charCodeAt(0));
    // WebCrypto reveals the public key only by exporting the private one, so import an extractable copy first.
    const { x } = await subtle.exportKey("jwk", await importKey(pkcs8, true));
    const binary = atob(x.replaceAll("-", "+").replaceAll("_", "/"));
    const publicKey = Uint8Array.from(binary, (char) => char.charCodeAt(0));
    return { key: await importKey(pkcs8, isExtractable), publicKey };
  } catch {
    return throwInvalid();
  }
}

// Light-client verification of membership directories, block certificates and state proofs.
//
// Trust starts at the genesis hash. The genesis contains the first membership directory (the signed list of
// validators), the governance keys of each directory sign the next one, and a quorum of its validators signs each
// block. A Merkle proof then links a value to the state root of a block. The rules are specified in
// docs/reference/wire-format.md.
//
// This module runs in browsers and in Node.js.


/**
 * The schema of each wire message: its schema number, then its field names in order, up to the last one that we read.
 *
 * "name:type" is a nested message, "name:type[]" is a list of them, and "name?" is a trailing field that may be absent.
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
 * A block with its batch of actions and its certificate of votes. See docs/reference/wire-messages.md for all fields.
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

/** Throw an Error with `message` unless `condition` is truthy. */
function check(condition, message) {
  if (!condition) throw new Error(message);
}

const isEqual = (a, b) => hex(encode(a)) === hex(encode(b));
const isUnique = (list) => new Set(list).size === list.length;

/** Convert a decoded CBOR list to an object with the fields of the message `name`. `encoded` keeps the list. */
function parseMessage(name, list) {
  const [number, ...fields] = MESSAGE_FIELDS[name];
  const requiredCount = fields.filter((field) => !field.endsWith("?")).length;
  check(Array.isArray(list) && list[0] === number && list.length > requiredCount, `the data is not a valid ${name}`);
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

const hasFloat = (value) =>
  Array.isArray(value) ? value.some(hasFloat) : typeof value === "number" && !Number.isSafeInteger(value);

/** Decode the wire message `name`. Throws if `bytes` are not the canonical encoding of such a message. */
function decodeMessage(name, bytes) {
  const list = decode(bytes);
  check(hex(encode(list)) === hex(bytes), `the data is not a valid ${name}: its encoding is not canonical`);
  check(!hasFloat(list), `the data is not a valid ${name}: it contains a float`);
  return parseMessage(name, list);
}

/** Return whether `signature` is a valid Ed25519 signature of `bytes` by `publicKey`. */
async function verifySignature(publicKey, signature, bytes) {
  const subtle = await requireEd25519();
  const key = await subtle.importKey("raw", publicKey, "Ed25519", false, ["verify"]);
  return subtle.verify("Ed25519", key, signature, bytes);
}

/** Return the bytes that a signature covers: a domain prefix for the kind and world, then the unsigned message. */
const signedBytes = (kind, world, unsigned) =>
  Uint8Array.of(...utf8.encode(`agentworld/v1/${kind}/${world}`), 0, ...encode(unsigned));

// Membership directories.

const SIGNATURES_INDEX = MESSAGE_FIELDS.directory.findIndex((field) => String(field).startsWith("signatures"));
const unsignedDirectory = ({ encoded }) => encoded.map((item, index) => (index === SIGNATURES_INDEX ? [] : item));

/** Return the hash by which blocks and the next directory refer to a directory. It excludes the signatures. */
const directoryHash = (directory) => contentId(encode(unsignedDirectory(directory)));

/**
 * Throw unless the membership directory `next` is a valid successor of `previous`.
 *
 * The previous governance must have signed it. If it changes the governance keys or threshold, the new governance must
 * have signed it as well.
 */
async function checkNextDirectory(previous, next) {
  check(next.world_id === previous.world_id, "the membership directory belongs to a different world");
  check(next.epoch === previous.epoch + 1, `expected directory epoch ${previous.epoch + 1}, got ${next.epoch}`);
  check(next.previous_hash === directoryHash(previous), "the membership directory has the wrong previous hash");
  checkDirectoryStructure(next);
  const revocations = new Set(next.revoked.map((entry) => `${entry.key_id} ${entry.statement}`));
  check(
    previous.revoked.every((entry) => revocations.has(`${entry.key_id} ${entry.statement}`)),
    "the membership directory omits an earlier revocation",
  );
  const keys = new Map([...previous.governance, ...next.governance].map((key) => [key.key_id, key]));
  const signers = next.signatures.map((entry) => entry.key_id);
  check(isUnique(signers), "the membership directory is signed twice by the same key");
  const bytes = signedBytes("directory", next.world_id, unsignedDirectory(next));
  for (const { key_id: id, signature } of next.signatures) {
    check(keys.has(id), "the membership directory is signed by an unknown key");
    const isValid = await verifySignature(keys.get(id).public_key, signature, bytes);
    check(isValid, "the membership directory has an invalid signature");
  }
  const revoked = ({ revoked }, { key_id: id }) => revoked.some((entry) => entry.key_id === id);
  for (const directory of [previous, next]) {
    const validSigners = directory.governance.filter((key) => signers.includes(key.key_id) && !revoked(directory, key));
    const meetsThreshold = validSigners.length >= directory.governance_threshold;
    check(
      meetsThreshold || (directory === next && !governanceChanged(previous, next)),
      "the membership directory does not have enough governance signatures",
    );
  }
}

function governanceChanged(previous, next) {
  const summarize = ({ governance, governance_threshold: threshold }) => [
    threshold,
    ...governance.map((key) => key.key_id).sort(),
  ];
  return !isEqual(summarize(previous), summarize(next));
}

/** Throw unless a directory is well-formed. This does not check its signatures or its predecessor. */
function checkDirectoryStructure({ members, governance, revoked, ...directory }) {
  const keys = members.flatMap((member) => member.keys);
  const revokedIds = revoked.map((entry) => entry.key_id);
  const peers = members.map((member) => member.peer_id).filter(Boolean);
  const totalWeight = members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  check(["Byzantine", "Crash"].includes(directory.fault_model), "the membership directory has an unknown fault model");
  check(
    directory.activation_delay >= 0 && directory.activation_delay <= 1024,
    "the membership directory has an invalid activation delay",
  );
  const { expires_at_ms: expires, governance_threshold: threshold } = directory;
  check(expires === null || expires > directory.issued_at_ms, "the membership directory expires before it was issued");
  check(
    members.length && members.every((member) => member.weight >= 1 && member.keys.length),
    "the membership directory has no members, or a member without weight or keys",
  );
  check(totalWeight < 1n << 63n, "the total voting weight is too large");
  check(threshold >= 1 && threshold <= governance.length, "the membership directory has an invalid threshold");
  const keyIdLists = [keys, governance].map((list) => list.map((key) => key.key_id));
  for (const list of [members.map((member) => member.member_id), peers, ...keyIdLists])
    check(isUnique(list), "the membership directory has a duplicate member, peer or key");
  check(isUnique(revokedIds) && isEqual(revokedIds, [...revokedIds].sort()), "the revoked keys are not in order");
  for (const { key_id: id, public_key: key } of [...keys, ...governance]) {
    check(key.length === 32 && contentId(key).startsWith(id) && id.length === 32, "a key ID does not match its key");
    check(!revokedIds.includes(id), "a revoked key is in use");
  }
}

/** Throw unless the certificate has valid votes for exactly this block from a quorum of the directory's members. */
async function checkBlock({ block, certificate }, directory) {
  const hash = contentId(encode(block.encoded));
  check(block.world_id === directory.world_id, "the block belongs to a different world");
  check(certificate.world_id === block.world_id, "the votes belong to a different world");
  check(block.directory_epoch === directory.epoch, "the block references a different directory epoch");
  check(block.directory_hash === directoryHash(directory), "the block references a different membership directory");
  check(certificate.directory_epoch === directory.epoch, "the votes belong to a different directory epoch");
  check(certificate.height === block.height && certificate.block_hash === hash, "the votes are for a different block");
  const roundsAfterBlock = certificate.term - block.term || certificate.attempt - block.attempt;
  check(roundsAfterBlock >= 0, "the votes are older than the block");
  const notYetVoted = new Map(directory.members.map((member) => [member.member_id, member]));
  let weight = 0n;
  for (const { validator_id: id, key_id: keyId, signature } of certificate.votes) {
    const key = notYetVoted.get(id)?.keys.find((candidate) => candidate.key_id === keyId);
    check(key, `${id} voted twice or with an unknown key`);
    const { world_id: world, height, term, attempt, directory_epoch: epoch } = certificate;
    const vote = [22, world, height, term, attempt, PRECOMMIT, hash, epoch, id, keyId, new Uint8Array()];
    const bytes = signedBytes("vote", world, vote);
    check(await verifySignature(key.public_key, signature, bytes), `the vote of ${id} has an invalid signature`);
    weight += BigInt(notYetVoted.get(id).weight);
    notYetVoted.delete(id);
  }
  const totalWeight = directory.members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  const isQuorum = directory.fault_model === "Crash" ? 2n * weight > totalWeight : 3n * weight > 2n * totalWeight;
  check(isQuorum, "the votes do not form a quorum");
}

// State proofs. A proof is the list of tree nodes on the path from the state root to a key.

const nibbleAt = (key, index) => (index & 1 ? key[index >> 1] & 15 : key[index >> 1] >> 4);
/** Return whether the first `depth` nibbles of `key` equal those of `prefix`. */
function hasPrefix(prefix, key, depth) {
  if (2 * key.length < depth) return false;
  for (let index = 0; index < depth; index++) if (nibbleAt(prefix, index) !== nibbleAt(key, index)) return false;
  return true;
}

/**
 * Verify a Merkle proof against a state root, and return the encoded value of `key`.
 *
 * Returns null if the proof shows that the key does not exist. Throws if the proof is invalid.
 */
function verifyStateProof(root, key, nodes) {
  let expectedHash = root;
  let value = null;
  for (const bytes of nodes) {
    check(expectedHash !== null && contentId(bytes) === expectedHash, "the proof does not match the state root");
    [expectedHash, value] = followNode(bytes, key);
  }
  check(expectedHash === null, "the Merkle proof is incomplete");
  return value;
}

/**
 * Look up `key` in one encoded tree node, and return [hash of the next node, value].
 *
 * The hash is null if the path ends at this node. The value is null unless the node is a leaf that contains the key.
 */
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
  // `slots` is a bitmap, and `children` holds a 32-byte hash for each bit that is set.
  let childIndex = 0;
  for (let bit = 0; bit < slot; bit++) childIndex += (slots >> bit) & 1;
  return [hex(children.subarray(32 * childIndex, 32 * childIndex + 32)), null];
}

// Client-side validation of action payloads against the JSON Schemas that modules declare.
//
// The checks and messages match those of the node's payloads.py.


const isObject = (value) => Object.getPrototypeOf(value ?? 0) === Object.prototype;

// For each JSON Schema type, `measure` returns false for a value of another type, and otherwise the quantity that the
// `limits` keywords apply to. The other fields are used to describe the type in words.
const TYPES = {
  integer: {
    measure: (value) => (Number.isSafeInteger(value) || typeof value === "bigint") && value,
    limits: ["minimum", "maximum"],
    noun: "a whole number",
    preposition: "from",
  },
  number: {
    measure: (value) => (Number.isFinite(value) || typeof value === "bigint") && value,
    limits: ["minimum", "maximum"],
    noun: "a number",
    preposition: "from",
  },
  string: {
    measure: (value) => typeof value === "string" && [...value].length,
    limits: ["minLength", "maxLength"],
    noun: "text",
    preposition: "of",
    unit: " characters",
  },
  array: {
    measure: (value) => Array.isArray(value) && value.length,
    limits: ["minItems", "maxItems"],
    noun: "a list",
    preposition: "of",
    unit: " items",
  },
  boolean: { measure: (value) => typeof value === "boolean", limits: [], noun: "true or false" },
  object: { measure: isObject, limits: [], noun: "an object" },
};

/** Return a sentence that explains why a module would refuse the payload, or "" if it matches every schema. */
function findSchemaViolation(description, kind, payload) {
  for (const [id, { actions }] of Object.entries(description?.modules ?? {})) {
    const { properties = {}, required = [], additionalProperties } = Object.hasOwn(actions, kind) ? actions[kind] : {};
    const names = Object.keys(properties);
    const has = (name) => Object.hasOwn(payload, name);
    const hint = `it takes ${names.join(", ") || "nothing"}`;
    const unknown =
      additionalProperties === false ? Object.keys(payload).find((name) => !names.includes(name)) : undefined;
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
  const { measure, limits: [minKeyword, maxKeyword] } = TYPES[name];
  const size = measure(value);
  const itemSchema = schema.items ?? schema.additionalProperties;
  if (size === false || size < schema[minKeyword] || size > schema[maxKeyword]) return false;
  return !itemSchema || Object.values(value).every((item) => matchesSchema(itemSchema, item));
}

/** Return a string unchanged, "" for undefined, and any other value as JSON. */
function toDisplayText(value) {
  if (typeof value === "string") return value;
  return value === undefined ? "" : toJson(value);
}

/** Describe the values that a schema allows, such as "a whole number from 1 to 10". Returns "" if it allows any. */
function describeSchema(schema) {
  if (schema.enum) return `one of ${schema.enum.map(toDisplayText).join(", ")}`;
  const [name, nullable] = [schema.type].flat();
  if (!name) return "";
  const { noun, limits: [minKeyword, maxKeyword], preposition, unit = "" } = TYPES[name];
  const [min, max] = [schema[minKeyword], schema[maxKeyword]];
  let text = noun;
  if (min !== undefined) {
    const upTo = (max ?? min) === min ? "" : ` to ${max}`;
    text += ` ${preposition} ${min}${upTo}${unit}`;
  } else if (max !== undefined) text += ` of at most ${max}${unit}`;
  const itemText = describeSchema(schema.items ?? schema.additionalProperties ?? {});
  if (itemText) text += `, each ${itemText}`;
  return nullable ? `${text} or null` : text;
}

// The errors that the gateway client throws.

/**
 * The gateway returned an error, or could not be reached.
 *
 * `code` is an error code from docs/reference/wire-messages.md, or "" if the response had none. `reason` tells some
 * errors with the same code apart. For the reason "history_pruned", `firstHeight` is the first available block.
 */
class GatewayError extends Error {
  /**
   * @param {string} message
   * @param {{ code?: string, retryable?: boolean, reason?: string, first_height?: number }} [error]
   */
  constructor(message, { code = "", retryable = true, reason = "", first_height: firstHeight } = {}) {
    super(message);
    this.code = code;
    this.retryable = retryable;
    this.reason = reason;
    if (firstHeight !== undefined) this.firstHeight = firstHeight;
  }
}

/**
 * The request needs a token (`code` is "unauthenticated", HTTP 401) or another role ("unauthorized", HTTP 403).
 *
 * `reason` names the cause, such as "missing_token", "invalid_token" or "insufficient_role". docs/reference/http-api.md
 * lists them. It is "" if a proxy has denied the request. With "malformed_token" or "token_unavailable", no request was
 * sent: the token is not a string of visible ASCII characters, or it could not be read (see `cause`).
 *
 * A denied request is repeated once if the token has changed, or if a token file or function renews it in time.
 */
class AccessDenied extends GatewayError {
  /** @param {string} message @param {{ code: string, reason?: string }} error */
  constructor(message, { code, reason = "" }) {
    super(message, { code, reason, retryable: false });
    /**
     * The action that was being submitted, if any. Submit it again instead of signing a new one, because an earlier
     * attempt may have arrived while the token was still valid.
     * @type {SignedAction | undefined}
     */
    this.action = undefined;
  }
}

/** An action was refused and had no effect. `reason` tells some errors with the same `code` apart. */
class ActionNotTaken extends Error {
  /** @param {string} message @param {string} code @param {string} [reason] */
  constructor(message, code, reason = "") {
    super(message);
    this.code = code;
    this.reason = reason;
  }
}

/**
 * The gateway did not report the outcome of an action, which may or may not have been executed.
 *
 * It is safe to submit the error's `action` again, because a world executes each action at most once.
 */
class OutcomeUnknown extends Error {
  /** @param {string} message @param {SignedAction} action */
  constructor(message, action) {
    super(message);
    this.action = action;
  }
}

/**
 * Format the error object of a gateway response as one line of text, as the command line does.
 * @param {{ field?: string, message: string, remedy?: string }} error
 */
function inWords({ field, message, remedy }) {
  return `${field ? `${field}: ` : ""}${message}${remedy ? `; ${remedy}` : ""}`;
}

// The bearer token and the trusted certificates of a request: from options, from a link, or from the environment.


const SOCKET_IDLE_TIMEOUT_MS = 300_000; // the same as for `fetch` in Node.js
const NULL_BODY_STATUSES = [204, 205, 304];
const PEM_HEADER = "-----BEGIN CERTIFICATE-----";
const PASTED_PREFIX = /^(authorization:\s*)?bearer\s+/i;
const MAX_TOKEN_LENGTH = 8000;
// A path may follow the token, because callers append one to the address of their gateway. Chat programs add escapes.
const TOKEN_LINK = /^(?<base>[^#]*?)\/?(?:#|%23)token(?:=|%3[Dd])(?<token>.*?)(?<path>\/v1\/.*|\/)?$/s;
const GATEWAY_SEPARATOR = /\s*,\s*(?=https?:\/\/)/i;
const PUNCTUATED_JWT = /^(eyJ[\w-]+\.[\w-]+\.[\w-]+)[.,;:!?)]+$/;
const LINK_AUDIENCES = /\/invite\/[\w-]+-for-(?<digests>(?:[0-9a-f]{8})+)(?![\w-])/;
const PINNED_LINK = /\/invite\/[\w-]+\.(?<fingerprint>[\w-]{43})(\/|$)/;

const unquote = (text) => text.trim().replace(/^(["'])(.*)\1$/s, "$2").trim();

/** Split an address such as URL/#token=TOKEN into the `address` without the token, and the `token` if there is one. */
function splitTokenLink(address) {
  if (GATEWAY_SEPARATOR.test(address)) {
    const links = String(address).split(GATEWAY_SEPARATOR).map(splitTokenLink);
    const [token, other] = new Set(links.map((link) => link.token).filter(Boolean));
    if (other) throw invalidSetting("gateway", "has links with different tokens; use the links of one player");
    return { address: links.map((link) => link.address).join(), token };
  }
  const { base, token, path = "/" } = String(address).trim().match(TOKEN_LINK)?.groups ?? {};
  return token === undefined ? { address } : { address: base + path, token: unescapeToken(token) };
}

/** Decode the percent escapes of a token from a link. The punctuation of a sentence may follow a player token. */
function unescapeToken(token) {
  try {
    return decodeURIComponent(token).replace(PUNCTUATED_JWT, "$1");
  } catch {
    return token; // the token contains a percent sign that is not an escape
  }
}

/** Mark a function that returns a token, so that no request waits for it to return a new one. */
const markFixed = (getToken) => Object.assign(getToken, { isFixed: true });

/** Return the unverified claims of a JWT, or no claims for any other token. */
function readClaims(token) {
  try {
    const binary = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
    return JSON.parse(new TextDecoder().decode(Uint8Array.from(binary, (char) => char.charCodeAt(0)))) ?? {};
  } catch {
    return {};
  }
}

/** Return a function that returns the environment's token for `url`, or "". It reads a token file at every call. */
function environmentToken(url) {
  const { AGENTWORLD_TOKEN: token, AGENTWORLD_TOKEN_FILE: file } = globalThis.process?.env ?? {};
  const usesFile = Boolean(file) && !token?.trim();
  const read = () => (usesFile ? readFile(file, "AGENTWORLD_TOKEN_FILE") : (token ?? ""));
  const { pathname } = new URL(url);
  let getToken = read;
  // A share link is a credential of its own, and its host must not receive the token of another world by accident.
  if (pathname.includes("/invite/")) {
    const digests = pathname.match(LINK_AUDIENCES)?.groups.digests.match(/.{8}/g);
    if (!digests) return markFixed(() => "");
    getToken = async () => selectForAudiences(await resolveToken(read()), digests);
  }
  return usesFile ? getToken : markFixed(getToken);
}

/** Return the token if the SHA-256 of one of its audiences starts with one of the `digests`, and otherwise "". */
async function selectForAudiences(token, digests) {
  for (const audience of [readClaims(token).aud].flat().filter((value) => typeof value === "string")) {
    const digest = await crypto.subtle.digest("SHA-256", utf8.encode(audience));
    if (digests.includes(hex(new Uint8Array(digest, 0, 4)))) return token;
  }
  return "";
}

/** Return the text of the file that an environment variable names. The error omits the value, which may be a secret. */
function readFile(path, variable) {
  const fs = builtinModule("node:fs", variable);
  try {
    return fs.readFileSync(path, "utf8");
  } catch (error) {
    throw invalidSetting(variable, `cannot read the file (${error.code}); set it to the path of a readable file`);
  }
}

/** Return a module of Node.js. Unlike an import, this does not break the bundlers that build for a browser. */
function builtinModule(name, setting) {
  if (globalThis.process?.getBuiltinModule) return process.getBuiltinModule(name);
  throw invalidSetting(setting, "works only in Node.js 20.16, 22.3 and later; remove it, or upgrade Node.js");
}

const invalidSetting = (setting, problem) =>
  new GatewayError(`${setting}: ${problem}`, { code: "invalid_field", retryable: false });

/**
 * Return a token, or the result of a function for it, without the whitespace, quotes and "Bearer " that pasting adds.
 *
 * Returns "" if there is no token. Throws AccessDenied if the token is unusable.
 */
async function resolveToken(token) {
  let value;
  try {
    value = (typeof token === "function" ? await token() : token) ?? "";
  } catch (cause) {
    const error = { code: "unauthenticated", reason: "token_unavailable" };
    throw Object.assign(new AccessDenied(`the token is not available: ${cause?.message ?? cause}`, error), { cause });
  }
  const text = typeof value === "string" ? unquote(unquote(value).replace(PASTED_PREFIX, "")) : null;
  if (text !== null && text.length <= MAX_TOKEN_LENGTH && /^[!-~]*$/.test(text)) return text;
  const format = `a string of up to ${MAX_TOKEN_LENGTH} visible ASCII characters without spaces`;
  const message = `the token must be ${format}; copy it again`;
  throw new AccessDenied(message, { code: "unauthenticated", reason: "malformed_token" });
}

/**
 * Return the TLS options for a URL, or null if `fetch` and the system's CAs are to be used. Throws GatewayError.
 *
 * A share link pins a certificate by its fingerprint. A browser cannot check that, and asks its user instead.
 */
function resolveTrust(url, ca, signal) {
  if (!url.startsWith("https:")) return null;
  const { fingerprint } = new URL(url).pathname.match(PINNED_LINK)?.groups ?? {};
  if (fingerprint && globalThis.process?.getBuiltinModule)
    return { defaultPort: 443, createConnection: (target, done) => connectPinned(target, fingerprint, signal, done) };
  const pem = resolveCa(ca);
  // As in curl and the Python client, an intermediate CA is trusted without its root. This needs Node.js 20.18.
  return pem ? { ca: pem, rejectUnauthorized: true, allowPartialTrustChain: true } : null;
}

/** Open a TLS connection, and pass it to `done` only if the certificate matches, so that no secret is sent before. */
function connectPinned({ host, port }, fingerprint, signal, done) {
  const socket = builtinModule("node:tls", "gateway").connect({ host, port, rejectUnauthorized: false });
  const abort = () => socket.destroy(new Error("the connection was not established"));
  const finish = (error) => {
    signal?.removeEventListener("abort", abort);
    socket.off("error", finish).off("timeout", abort);
    if (error) socket.destroy();
    done(error, socket);
  };
  signal?.addEventListener("abort", abort);
  socket.setTimeout(SOCKET_IDLE_TIMEOUT_MS).on("timeout", abort).on("error", finish);
  socket.once("secureConnect", () => {
    const digest = builtinModule("node:crypto", "gateway").createHash("sha256");
    const matches = digest.update(socket.getPeerCertificate().raw ?? "").digest("base64url") === fingerprint;
    const mismatch = { code: "CERT_NOT_PINNED", message: "it does not match the fingerprint in the link" };
    finish(matches ? null : Object.assign(new Error(), mismatch));
  });
}

/** Return the PEM text of the option `ca` or its default, or "" for the system's CAs. Throws GatewayError. */
function resolveCa(ca) {
  const file = globalThis.process?.env?.AGENTWORLD_CA_FILE;
  if (ca === "" || (!ca && !file)) return "";
  const setting = ca ? "ca" : "AGENTWORLD_CA_FILE";
  builtinModule("node:https", setting); // fails here, because an error of the request would hide the cause
  const content = ca || readFile(file, setting);
  const text = ArrayBuffer.isView(content) ? new TextDecoder().decode(content) : String(content);
  if (!text.includes(PEM_HEADER))
    throw invalidSetting(setting, `contains no certificate; use PEM text that includes the line ${PEM_HEADER}`);
  return text.trim();
}

/**
 * Send a request like `fetch`, but with the TLS options `trust`, and never follow a redirect.
 *
 * The `fetch` of Node.js takes a CA only through a package that would become a dependency.
 */
function fetchWithTrust(url, trust, { method, headers, body, signal }) {
  return new Promise((resolve, reject) => {
    const options = { method, headers, signal, ...trust, timeout: SOCKET_IDLE_TIMEOUT_MS };
    const outgoing = builtinModule("node:https", "ca").request(url, options);
    outgoing.on("error", reject).on("timeout", () => outgoing.destroy(new Error("the connection timed out")));
    outgoing.on("response", (incoming) => {
      const { statusCode: status } = incoming;
      try {
        const hasBody = !NULL_BODY_STATUSES.includes(status);
        if (!hasBody) incoming.resume();
        resolve(new Response(hasBody ? ReadableStream.from(incoming) : null, { status, headers: incoming.headers }));
      } catch (error) {
        // Response rejects a status above 599. In an event handler, that error would end the process.
        outgoing.destroy(error);
      }
    });
    outgoing.end(body);
  });
}

// Decide whether and when a failed request is repeated, and wait for the renewal of a rejected token.


const PATIENCE_MS = 300_000; // long enough for a world to restart, as in the Python client
// Until a gateway has responded at an address, the address may be mistyped, so its failures are reported sooner.
const FIRST_CONTACT_MS = { unreachable: 10_000, proxy: 30_000, noRoute: 5000 };
const MIN_BUSY_PATIENCE_MS = 20_000; // a gateway that asks for a retry gets it even from a caller without patience
const [FIRST_RETRY_DELAY_MS, MAX_RETRY_DELAY_MS] = [125, 1000];
// A token that has expired is probably about to be renewed. Any other rejected token has probably been withdrawn.
const [EXPIRED_TOKEN_WAIT_MS, REJECTED_TOKEN_WAIT_MS, TOKEN_POLL_MS] = [50_000, 10_000, 250];
// A token file can be empty or missing while it is being replaced.
const RENEWABLE_REASONS = ["invalid_token", "missing_token", "token_unavailable"];
const MAX_KNOWN_GATEWAYS = 256;

const knownGateways = new Set(); // the base URLs at which a gateway has accepted a request, the latest last
const baseOf = (url) => url.split("/v1/")[0];
const isKnownGateway = (url) => knownGateways.has(baseOf(url));

function rememberGateway(url) {
  knownGateways.delete(baseOf(url));
  knownGateways.add(baseOf(url));
  if (knownGateways.size > MAX_KNOWN_GATEWAYS) knownGateways.delete(knownGateways.values().next().value);
}

/** Wait for `ms`, or until the optional `signal` aborts. */
function sleep(ms, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, ms);
    signal?.addEventListener("abort", wake);
  });
}

/** The retries of one request. `patience` counts from the first failure. */
class Retries {
  #url;
  #patience;
  #failures = 0;
  #failingSince = 0;

  constructor(url, patience = PATIENCE_MS) {
    [this.#url, this.#patience] = [url, patience];
  }

  /**
   * Return the delay before the next attempt, or null if there is none.
   *
   * `cause` is "busy" for a temporary refusal by the gateway, a key of FIRST_CONTACT_MS for an outage, and absent for a
   * final error.
   */
  delayAfter({ error, cause, retryAfterMs = 0 }, now) {
    if (!cause) return null;
    if (error.code === "paused") this.#failures = 0; // a world may stay paused for any length of time
    if (this.#failures++ === 0) this.#failingSince = now;
    // A gateway cuts a waiting request when its token expires. The second attempt has the new token, or learns why.
    if (cause === "unreachable" && this.#failures === 1) return 0;
    const backoffMs = Math.min(FIRST_RETRY_DELAY_MS * 2 ** this.#failures, MAX_RETRY_DELAY_MS);
    // The jitter keeps the agents of a restarted gateway from returning together.
    const delayMs = retryAfterMs || backoffMs * (0.5 + Math.random() / 2);
    return now + delayMs - this.#failingSince > this.#patienceFor(cause) ? null : delayMs;
  }

  #patienceFor(cause) {
    if (cause === "busy") return Math.max(this.#patience, MIN_BUSY_PATIENCE_MS);
    if (isKnownGateway(this.#url)) return this.#patience;
    if (cause === "noRoute") return FIRST_CONTACT_MS.noRoute; // this error is then final, so no caller repeats it
    return Math.min(this.#patience, FIRST_CONTACT_MS[cause]);
  }
}

/** Return whether `token` yields another token than `sentToken`. Wait for that if its renewal may just be late. */
async function awaitNewToken(token, sentToken, { denial, url, signal }) {
  const canChange = typeof token === "function" && !token.isFixed;
  const mayBeLate = canChange && isKnownGateway(url) && RENEWABLE_REASONS.includes(denial.reason);
  const hasExpired = readClaims(sentToken).exp * 1000 <= Date.now();
  const deadline = Date.now() + (hasExpired ? EXPIRED_TOKEN_WAIT_MS : REJECTED_TOKEN_WAIT_MS);
  for (; ; await sleep(TOKEN_POLL_MS, signal)) {
    signal?.throwIfAborted();
    const current = await resolveToken(token).catch(() => sentToken); // the caller then reports the denial
    if (current !== sentToken && (current || !mayBeLate)) return true;
    if (!mayBeLate || Date.now() >= deadline) return false;
  }
}

// Choose among several gateways, whose addresses are separated by commas, and remember which ones are stalled.
//
// All requests with the same list share the choice. An agent's actions may move at any time, because its outbox repeats
// the unanswered ones first.


const MAX_GATEWAY_LISTS = 256;
const PROBE_INTERVAL_MS = 2000;

class GatewayList {
  #stalled = new Set();
  #search = null;
  #searchAt = 0;

  constructor(addresses) {
    this.addresses = addresses;
    this.current = addresses[0];
  }

  isStalled(address = this.current) {
    return this.#stalled.has(address);
  }

  noteStall(address, isStalled) {
    if (isStalled) this.#stalled.add(address);
    else this.#stalled.delete(address);
  }

  /** Switch to the next address, unless another request has already left this one. */
  failOver(address) {
    const { addresses } = this;
    if (address === this.current) this.current = addresses[(addresses.indexOf(address) + 1) % addresses.length];
  }

  /**
   * If the gateway at `address` is stalled, switch to a healthy one. Return whether to repeat the read there.
   *
   * `probe` fetches the PlayerWorld at an address. Without a healthy gateway, old data is better than none.
   */
  async leaveStalled(address, probe) {
    if (!this.isStalled(address) || this.addresses.length === 1) return false;
    if (this.isStalled() && performance.now() >= this.#searchAt) {
      this.#searchAt = Infinity;
      this.#search = this.#findHealthy(probe).finally(() => (this.#searchAt = performance.now() + PROBE_INTERVAL_MS));
    }
    await this.#search;
    return this.current !== address && !this.isStalled();
  }

  async #findHealthy(probe) {
    // A gateway that fails its probe is no alternative. The reader keeps the answer that it has.
    const own = await probe(this.current).catch(() => null);
    for (const address of this.addresses.filter((other) => other !== this.current)) {
      const world = await probe(address).catch(() => null);
      if (!world || world.stalled) continue;
      if (own && (world.key_scope !== own.key_scope || world.height < own.height)) continue;
      this.noteStall(address, false);
      this.current = address;
      return;
    }
  }
}

const gatewayLists = new Map(); // the most recently used one is last

/** Split an address such as "http://a,http://b/v1/status" into its `gateways` and the `path` to append to each. */
function splitGateways(address) {
  const [, list, path] = String(address).match(/^(.*?)((?:\/v1\/.*)?)$/s);
  const parts = list.split(GATEWAY_SEPARATOR);
  const addresses = parts.length === 1 ? parts : [...new Set(parts.map((part) => part.replace(/\/$/, "")))];
  const key = addresses.join();
  const gateways = gatewayLists.get(key) ?? new GatewayList(addresses);
  gatewayLists.delete(key);
  gatewayLists.set(key, gateways);
  if (gatewayLists.size > MAX_GATEWAY_LISTS) gatewayLists.delete(gatewayLists.keys().next().value);
  return { gateways, path };
}

// HTTP requests to a gateway, with credentials and retries, and the parser for its event streams.


const PROXY_BUSY_STATUSES = [408, 429];
const MIN_PROXY_ERROR_STATUS = 502; // content delivery networks have statuses of their own, such as 521
const NO_ROUTE_TEXT = "404 page not found"; // Traefik's response while a Service has no endpoint
// A gateway also returns HTTP 403 for an action with the wrong key. Only these reasons concern the client's token.
const TOKEN_REASONS = [
  "insufficient_role", "internal_route", "player_role", "other_agent", "agent_banned", "claims_mismatch",
];
const CERTIFICATE_ERROR_CODES = /CERT|UNABLE_TO_VERIFY|INVALID_CA|INVALID_PURPOSE/;
const MIN_BYTES_PER_TIMEOUT = 32 * 1024; // a transfer that is slower than this counts as silent
const PROBE_TIMEOUT_MS = 5000;
const STILL_PENDING = "the action is still pending and may be committed later";

/**
 * Call `operation` with a signal that aborts when `signal` does, or with a GatewayError after `ms` of silence.
 *
 * The second argument of `operation` is a function that it calls with the size of any data that arrives. Each
 * MIN_BYTES_PER_TIMEOUT postpone the deadline by `ms`, but never beyond `ms` from now. AbortSignal.any is not used,
 * because Safari lacks it before 17.4.
 */
async function withDeadline(ms, signal, operation) {
  signal?.throwIfAborted();
  const attempt = new AbortController();
  const forwardAbort = () => attempt.abort(signal.reason);
  signal?.addEventListener("abort", forwardAbort);
  const expire = () => attempt.abort(new GatewayError("the gateway is not responding"));
  let [timer, deadline] = [setTimeout(expire, ms), performance.now() + ms];
  const onBytes = (count) => {
    const remainingMs = Math.min(ms, deadline - performance.now() + (ms * count) / MIN_BYTES_PER_TIMEOUT);
    clearTimeout(timer);
    [timer, deadline] = [setTimeout(expire, Math.max(0, remainingMs)), performance.now() + remainingMs];
  };
  try {
    return await operation(attempt.signal, onBytes);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", forwardAbort);
  }
}

/** Return the parsed JSON body of a response. `onBytes` is called with the size of each chunk. */
async function readJson(response, onBytes) {
  const [reader, decoder] = [response.body.getReader(), new TextDecoder()];
  for (let text = ""; ; ) {
    const { done, value } = await reader.read();
    text += decoder.decode(value, { stream: !done });
    if (done) return fromJson(text);
    onBytes?.(value.length);
  }
}

/** Resolve a URL against that of the page. Returns "" if it is invalid. */
function resolveUrl(address) {
  try {
    return new URL(address, globalThis.location?.href).href;
  } catch {
    return "";
  }
}

/**
 * Return the absolute `url` of a link, and the `token` for it: the option, the link's, or the environment's.
 *
 * The URL is at `gateway`, which is the current one of the link's `gateways`.
 */
function resolveTarget(link, token) {
  const { address, token: linkToken } = splitTokenLink(link);
  const { gateways, path } = splitGateways(address);
  const url = resolveUrl(gateways.current + path);
  if (!/^https?:/.test(url)) {
    const message = `gateway: ${address} is not an HTTP URL; use a URL such as http://127.0.0.1:8080`;
    throw new GatewayError(message, { code: "invalid_field", retryable: false });
  }
  return { url, token: token ?? linkToken ?? environmentToken(url), gateways, gateway: gateways.current };
}

/** Record whether a target's gateway is stalled. Return whether to repeat the read, because another one is healthy. */
function reportStall({ gateways, gateway }, isStalled, { link, token, ca, signal }) {
  gateways.noteStall(gateway, isStalled);
  return gateways.leaveStalled(gateway, (address) =>
    withDeadline(PROBE_TIMEOUT_MS, signal, async (deadline) => {
      const { url, token: source } = resolveTarget(`${address}/v1/player/world`, token ?? splitTokenLink(link).token);
      const options = { trust: resolveTrust(url, ca, deadline), signal: deadline, read: readJson };
      return (await requestOnce(url, await resolveToken(source), options)).value;
    }),
  );
}

/**
 * Send an HTTP request and return the successful response, or throw GatewayError.
 *
 * With `read`, return the result of that function for the response, so that a body that is cut off is requested again.
 * An attempt fails after `timeoutMs` of silence. Outages and temporary refusals are retried as `Retries` decides, and
 * `onRetry` is called with each error and its cause. Any request may be repeated, because an action is executed at most
 * once. A denied request is repeated only with a new token. Each retry goes to the link's next gateway, and so does a
 * read that a stalled gateway has answered, if another is healthy. `onAttempt` is called with each attempt's target.
 */
async function request(link, accept, { token: tokenOption, ca, patience, onRetry, onAttempt, ...options } = {}) {
  const { signal, timeoutMs } = options;
  const headers = { Accept: accept, ...options.headers };
  for (let wasDenied = false, retries; ; ) {
    const target = resolveTarget(link, tokenOption);
    const { url, token, gateways, gateway } = target;
    retries ??= new Retries(gateways.addresses.find(isKnownGateway) ?? url, patience);
    let sentToken, isStalled;
    const onResponse = (response) => (isStalled = response.headers.has("Agentworld-Stalled"));
    onAttempt?.(target);
    const attempt = async (deadline, onBytes) => {
      const trust = resolveTrust(url, ca, deadline);
      sentToken = await resolveToken(token);
      return requestOnce(url, sentToken, { ...options, headers, trust, signal: deadline, onBytes, onResponse });
    };
    const outcome = await (timeoutMs ? withDeadline(timeoutMs, signal, attempt) : attempt(signal)).catch((error) => ({
      error,
      cause: error?.retryable && "unreachable",
    }));
    const { error, cause } = outcome;
    const isAnsweredRead = options.read && !options.method && !cause && isStalled !== undefined;
    if (isAnsweredRead && (await reportStall(target, isStalled, { link, token: tokenOption, ca, signal }))) continue;
    if ("value" in outcome) return outcome.value;
    signal?.throwIfAborted();
    if (cause) gateways.failOver(gateway);
    if (error instanceof AccessDenied) {
      if (wasDenied || !(await awaitNewToken(token, sentToken, { denial: error, url, signal }))) throw error;
      wasDenied = true;
      continue;
    }
    wasDenied = false;
    const delayMs = retries.delayAfter(outcome, Date.now());
    if (delayMs === null) throw error;
    if (delayMs) onRetry?.(error, cause);
    await sleep(delayMs, signal);
  }
}

/** Send one request. Return its `value`, or the failure for `Retries`. Throws if there is no complete response. */
async function requestOnce(url, token, { method, headers, body, trust, signal, read, onBytes, onResponse }) {
  const response = await send(url, token, trust, { method, headers, body, signal });
  onResponse?.(response);
  const throwIncomplete = (error) => {
    const isOtherFormat = error instanceof SyntaxError && !response.headers.get("Content-Type")?.includes("/json");
    throw isOtherFormat ? error : new GatewayError("the gateway's response was cut off");
  };
  if (!response.ok) return parseFailure(response, await response.text().catch(throwIncomplete), url);
  rememberGateway(url);
  return { value: read ? await read(response, onBytes).catch(throwIncomplete) : response };
}

/** Return the failure for `Retries` that an error response stands for. */
function parseFailure(response, text, url) {
  const { error, status } = parseErrorBody(text);
  // Some proxies respond with an error object too, whose code is the HTTP status.
  const gatewayError = error?.message && typeof error.code !== "number" ? error : undefined;
  const denial = parseDenial(response.status, gatewayError, url);
  if (denial) return { error: denial };
  if (gatewayError) {
    const cause = isTemporary(error) && "busy";
    const refusal = new GatewayError(inWords(error), error);
    if (error.waiting) refusal.cause = error; // it names the pending action that has the same nonce
    return { error: refusal, cause, retryAfterMs: error.retry_after_ms };
  }
  if (status === "pooled") return { error: new GatewayError(STILL_PENDING), cause: "busy" };
  return parseForeignFailure(response, text, url);
}

function parseErrorBody(text) {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}

/** Return the failure for the error response of a proxy or another server. */
function parseForeignFailure({ status, headers }, text, url) {
  const remedy = "check the URL, and that a gateway is ready behind it (on Kubernetes: kubectl get aw)";
  const retry = { cause: "proxy", retryAfterMs: 1000 * Math.max(0, Number(headers.get("Retry-After")) || 0) };
  if (status >= MIN_PROXY_ERROR_STATUS)
    return { error: new GatewayError(`HTTP ${status}: a proxy got no response from a gateway; ${remedy}`), ...retry };
  if (PROXY_BUSY_STATUSES.includes(status))
    return { error: new GatewayError(`HTTP ${status}: a proxy is limiting requests; try again later`), ...retry };
  if (status === 413) {
    const message = "HTTP 413: the request is too large for a proxy; raise its limit, or send less data";
    return { error: new GatewayError(message, { code: "too_large", retryable: false }) };
  }
  if (status !== 404) return { error: new GatewayError(`the gateway returned HTTP ${status}`) };
  const message = `HTTP 404 from ${new URL(url).origin}, which is not an agentworld gateway or has no route to one`;
  const error = new GatewayError(inWords({ message, remedy }), { retryable: isKnownGateway(url) });
  return { error, cause: text.trim() === NO_ROUTE_TEXT && "noRoute" };
}

/** Send one request and return its response, whatever the status. Throws GatewayError if there is none. */
async function send(url, token, trust, options) {
  // A redirect is not followed, because it could lead to another origin, which must not get the token.
  if (token)
    options = { ...options, redirect: "manual", headers: { ...options.headers, Authorization: `Bearer ${token}` } };
  const response = await (trust ? fetchWithTrust(url, trust, options) : fetch(url, options)).catch((error) => {
    if (options.signal?.aborted) throw options.signal.reason;
    throw describeConnectionFailure(error.cause ?? error);
  });
  const isRedirect = response.type === "opaqueredirect" || (response.status >= 300 && response.status < 400);
  if (!isRedirect || !(token || trust)) return response;
  await response.body?.cancel();
  const message = "the gateway redirected a request with credentials; use the URL that it redirects to as the gateway";
  throw new GatewayError(message, { retryable: false });
}

/** Return the GatewayError for a failed connection. Only Node.js reveals the cause. */
function describeConnectionFailure({ code, message }) {
  if (!CERTIFICATE_ERROR_CODES.test(code)) return new GatewayError("the gateway is not responding");
  let remedy = "set AGENTWORLD_CA_FILE or the option ca to the certificate of the CA that signed it";
  if (code === "UNABLE_TO_GET_ISSUER_CERT") remedy = "add the root CA to AGENTWORLD_CA_FILE or the option ca";
  if (code === "ERR_TLS_CERT_ALTNAME_INVALID") remedy = "use a host name that the certificate lists";
  if (code === "CERT_NOT_PINNED") remedy = "ask the host for a new link";
  if (/EXPIRED|NOT_YET_VALID/.test(code)) remedy = "check this machine's clock, or have the certificate renewed";
  return new GatewayError(`the gateway's certificate is not trusted: ${message}; ${remedy}`, { retryable: false });
}

/** Return whether `request` would treat a gateway's error as a denial. The first two codes have the HTTP status 401. */
const concernsCredentials = ({ code, reason }) =>
  code === "unauthenticated" || code === "invalid_signature" || TOKEN_REASONS.includes(reason);

const isTemporary = (error) => Boolean(error.retryable || error.retry_after_ms);

/** Return whether the result of an action is its receipt, or a refusal that neither time nor another token changes. */
const isFinalResult = ({ error, status }) =>
  error ? !isTemporary(error) && !concernsCredentials(error) : status === "committed";

/** Return the AccessDenied for an error response, or null if the response is not about the client's credentials. */
function parseDenial(httpStatus, error, url) {
  if (httpStatus !== 401 && httpStatus !== 403) return null;
  if (!error?.code || !error.message) {
    const message = `the gateway or a proxy returned HTTP ${httpStatus}; check the credentials that it needs`;
    return new AccessDenied(message, { code: httpStatus === 401 ? "unauthenticated" : "unauthorized" });
  }
  if (httpStatus === 403 && !TOKEN_REASONS.includes(error.reason)) return null;
  const lacksOption = error.reason === "missing_token" && !url.includes("/invite/"); // a guest needs another link
  const remedy = lacksOption ? "pass the option token, or set AGENTWORLD_TOKEN" : error.remedy;
  return new AccessDenied(inWords({ ...error, remedy }), error);
}

/** Parse a response body as server-sent events, and yield them. `onChunk` is called whenever any data arrives. */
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
      yield { ...fields, comment: fields[""], data: fields.data && fromJson(fields.data) };
    }
  }
}

// The player API: requests that are signed with an agent's key, and return only the data that this agent may see.
//
// Every role may use these routes, and the role Player may read nothing else. This module runs in browsers and in
// Node.js. `Agent` exposes its functions as methods.


const READ_TIMEOUT_MS = 30_000; // of silence, in addition to the time for which a request asks the gateway to wait
const EVENT_WAIT_SECONDS = 20;
const EVENT_RETRY_DELAY_MS = 1000;
const ROW_PAGE_SIZE = 256;
const MAX_KEY_CHANGES = 16; // during one read

/**
 * The public facts about a world. `time_ms` is the time of the block at `height`, and `now_ms` the gateway's clock.
 *
 * `agent_id` is present if the token is a player token, and is the only agent that the token may use.
 * @typedef {{
 *   world_id: string, key_scope: string, is_fork: boolean, rules: number, height: number, time_ms: number,
 *   now_ms: number, paused: boolean, description: any, agent_id?: string, stalled?: boolean,
 * }} PlayerWorld
 */

/**
 * An agent's view of the world after the block at `height`.
 *
 * `views` holds the results of the modules' views, and `states` the state of the modules without a view. `rows` holds
 * the agent's own row of each table, and `tables` names the tables that it may read. `others` is null if a module has
 * a view.
 * @typedef {{
 *   agent: string, height: number, time_ms: number, active: boolean, position: [number, number] | null,
 *   resources: Record<string, number>, views: Record<string, any>, failed_views: string[],
 *   states: Record<string, any>, rows: Record<string, any>, tables: string[],
 *   others: { count: number, nearest: { id: string, position: [number, number] }[] } | null,
 * }} View
 */

/**
 * An event in the block at the height `tick`. docs/reference/events.md describes the kinds.
 * @typedef {{ event_id: number, tick: number, kind: string, payload: any, caused_by: string }} WorldEvent
 */

/**
 * A message in an agent's mailbox. `sequence` is its number in the mailbox.
 * @typedef {{ sequence: number, sender: string, body: any, height: number }} Message
 */

/** Convert the values of a query to text, and omit the ones that are undefined or empty. */
const toQueryTexts = (query) =>
  Object.fromEntries(
    Object.entries(query).flatMap(([name, value]) => (value === undefined || value === "" ? [] : [[name, `${value}`]])),
  );

/** Send a GET request to a route of the player API, and return the parsed JSON. Throws GatewayError on a timeout. */
function readPlayerRoute(gateway, route, query, options) {
  const search = `${new URLSearchParams(toQueryTexts(query))}`;
  const address = `${gateway}v1/player/${route}${search && "?"}${search}`;
  const timeoutMs = READ_TIMEOUT_MS + 1000 * (query.wait_s ?? 0);
  return request(address, "application/json", { ...options, timeoutMs, read: readJson });
}

const clockOffsets = new Map(); // gateway -> how far its clock is ahead of ours, once it has rejected our time

/**
 * For each agent with stored keys, a function that is called with a public key that the gateway has rejected.
 *
 * It switches the agent to the stored key that the ledger has, and returns whether that is another key.
 */
const keyRecoveries = new WeakMap();

/** Send a request that is signed with an agent's key, and return the parsed JSON. It follows a change of the key. */
async function readSigned(agent, route, query, signal, patience) {
  for (let keyChanges = 0; ; keyChanges++) {
    const signer = { ...agent, credentials: { ...agent.credentials, patience } };
    try {
      return await readWithKey(signer, route, query, signal);
    } catch (error) {
      if (error.reason !== "wrong_key" || keyChanges === MAX_KEY_CHANGES) throw error;
      if (!(await keyRecoveries.get(agent)?.(signer.publicKey))) throw error;
    }
  }
}

/** Return the gateway's record of an agent, or null if the agent's id belongs to another key than the given one. */
function readRecord(agent, { key, publicKey }) {
  return readWithKey({ ...agent, key, publicKey }, "agent", {}).catch((error) => {
    if (error.reason === "wrong_key") return null;
    throw error;
  });
}

async function readWithKey(agent, route, query, signal) {
  try {
    return await signAndRead(agent, route, query, signal);
  } catch (error) {
    if (error.reason !== "signature_expired") throw error;
    const { now_ms: now } = await readPlayerRoute(agent.gateway, "world", {}, { ...agent.credentials, signal });
    clockOffsets.set(agent.gateway, now - Date.now());
    return signAndRead(agent, route, query, signal);
  }
}

async function signAndRead({ gateway, credentials, world, id, key, publicKey }, route, query, signal) {
  const time = Date.now() + (clockOffsets.get(gateway) ?? 0);
  const fields = encode([world, id, time, `/v1/player/${route}`, toQueryTexts(query)]);
  const bytesToSign = Uint8Array.of(...utf8.encode("agentworld/v1/player"), 0, ...fields);
  const subtle = await requireEd25519();
  const headers = {
    "Agentworld-Agent": id,
    "Agentworld-Key": hex(publicKey),
    "Agentworld-Time": `${time}`,
    "Agentworld-Signature": hex(new Uint8Array(await subtle.sign("Ed25519", key, bytesToSign))),
  };
  return readPlayerRoute(gateway, route, query, { ...credentials, headers, signal });
}

/** Return null for the error of a missing agent or action, and throw any other error. */
function nullIfNotFound(error) {
  if (error.code === "not_found") return null;
  throw error;
}

/** Return the rows of a page as [key, row], in the gateway's order. */
function sortedRows({ rows }) {
  // JavaScript moves keys that look like integers to the front of an object, and compares text by UTF-16 code units.
  const sortable = Object.entries(rows).map((entry) => ({ entry, bytes: hex(utf8.encode(entry[0])) }));
  return sortable.sort((a, b) => (a.bytes < b.bytes ? -1 : 1)).map(({ entry }) => entry);
}

/** Yield the rows of a table that an agent may see, page by page. */
async function* readVisibleRows(agent, table, { prefix, after, signal }) {
  for (let more = true; more; ) {
    const page = await readSigned(agent, "rows", { table, prefix, after, limit: ROW_PAGE_SIZE }, signal);
    yield* sortedRows(page);
    ({ more, after } = page);
  }
}

/** Return whether the kind of an event, or the name under which a module emitted it, matches one of the patterns. */
function isEventOf({ kind, payload }, patterns) {
  const names = kind === "module.emitted" ? [kind, payload.kind] : [kind];
  const matches = (pattern, name) => (pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : name === pattern);
  return patterns.some((pattern) => names.some((name) => matches(pattern.trim(), name)));
}

/** Yield each event that an agent may see exactly once, and resume after a connection failure. */
async function* readVisibleEvents(agent, { from, kind, follow = true, signal, patience = PATIENCE_MS }) {
  const patterns = (kind || "*").split(",");
  let next = from;
  for (let failingSince = null; ; ) {
    let page;
    try {
      // The requests get no patience of their own, because this loop repeats them.
      const options = { ...agent.credentials, signal, patience: 0 };
      next ??= (await readPlayerRoute(agent.gateway, "world", {}, options)).height + 1;
      page = await readSigned(agent, "events", { from: next, wait_s: follow ? EVENT_WAIT_SECONDS : 0 }, signal, 0);
    } catch (error) {
      signal?.throwIfAborted();
      failingSince ??= Date.now();
      if ((error instanceof GatewayError && !error.retryable) || Date.now() - failingSince > patience) throw error;
      await sleep(EVENT_RETRY_DELAY_MS);
      continue;
    }
    [next, failingSince] = [page.next, null];
    yield* page.events.filter((event) => isEventOf(event, patterns));
    if (!follow && next > page.height) return;
  }
}

/** Yield the messages in an agent's mailbox and then new ones. Delete each after the next one has been asked for. */
async function* readInbox(agent, signal) {
  // The mailbox may have been cleared by another process of this agent, or the agent may have left.
  const clearUpTo = (sequence) => agent.act("mailbox.clear", { up_to: sequence }).catch(nullIfNotFound);
  const { height, active } = await readSigned(agent, "view", {}, signal);
  if (!active) return;
  let last = 0;
  for await (const [key, { from, body, tick }] of readVisibleRows(agent, "mail", { signal })) {
    last = Number(key);
    yield { sequence: last, sender: from, body, height: tick };
  }
  if (last) await clearUpTo(last);
  const selection = { from: height + 1, kind: "message.sent,agent.left", signal };
  for await (const { kind, tick, payload } of readVisibleEvents(agent, selection)) {
    if (kind === "agent.left" && payload.agent_id === agent.id) return;
    if (kind !== "message.sent" || payload.to !== agent.id || payload.sequence <= last) continue;
    last = payload.sequence;
    yield { sequence: last, sender: payload.from, body: payload.body, height: tick };
    await clearUpTo(last);
  }
}

// Open a WebSocket for binary messages, in a browser or in Node.js.
//
// The WebSocket class of Node.js is not used. It takes no CA and no pinned certificate, and it keeps the process alive
// for as long as it is open, so a program would not exit after its last action. Version 20 also lacks it by default.


const SUBPROTOCOL = "agentworld.v1";
const HANDSHAKE_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
// The first byte of an unfragmented frame, as in RFC 6455.
const [BINARY_FRAME, CLOSE_FRAME, PING_FRAME, PONG_FRAME] = [0x82, 0x88, 0x89, 0x8a];
const NORMAL_CLOSURE = Uint8Array.of(0x03, 0xe8);
const MAX_FRAME_BYTES = 4 * 2 ** 20;

/** Return whether this runtime can open a WebSocket. Node.js can since versions 20.16 and 22.3. */
function supportsWebSocket() {
  const { process, WebSocket } = globalThis;
  return Boolean(process?.versions?.node ? process.getBuiltinModule : WebSocket);
}

/**
 * Start to open a WebSocket at an HTTP URL, and return a function that sends a message.
 *
 * Aborting `signal` closes the socket. `onClose` is called, perhaps repeatedly, if the handshake fails or the
 * connection ends. The socket does not keep Node.js alive.
 */
function openWebSocket(url, options) {
  return globalThis.process?.versions?.node ? openInNodejs(url, options) : openInBrowser(url, options);
}

function openInBrowser(url, { token, signal, onOpen, onMessage, onClose }) {
  // A browser cannot set headers on a WebSocket, and a token in the URL would reach the logs of proxies.
  const encodedToken = btoa(token).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  const subprotocols = token ? [SUBPROTOCOL, `agentworld.token.${encodedToken}`] : [SUBPROTOCOL];
  const socket = new WebSocket(url.replace(/^http/, "ws"), subprotocols);
  socket.binaryType = "arraybuffer";
  socket.onopen = onOpen;
  socket.onmessage = ({ data }) => (typeof data === "string" ? onClose() : onMessage(new Uint8Array(data)));
  socket.onerror = socket.onclose = onClose;
  signal.addEventListener("abort", () => socket.close(1000));
  return (message) => socket.send(message);
}

function openInNodejs(url, { token, trust, signal, onOpen, onMessage, onClose }) {
  const { createHash, randomBytes } = builtinModule("node:crypto", "gateway");
  const key = randomBytes(16).toString("base64");
  const headers = {
    Connection: "Upgrade",
    Upgrade: "websocket",
    "Sec-WebSocket-Key": key,
    "Sec-WebSocket-Protocol": SUBPROTOCOL,
    "Sec-WebSocket-Version": "13",
    ...(token && { Authorization: `Bearer ${token}` }),
  };
  const http = builtinModule(url.startsWith("https:") ? "node:https" : "node:http", "gateway");
  const handshake = http.request(url, { headers, ...trust });
  let stream;
  const sendFrame = (type, payload) => stream.write(encodeFrame(type, payload, randomBytes(4)));
  const onFrame = (type, payload) => {
    if (type === BINARY_FRAME) onMessage(payload);
    else if (type === PING_FRAME) sendFrame(PONG_FRAME, payload);
    else if (type !== PONG_FRAME) onClose(); // a gateway sends neither text nor fragments
  };
  handshake.on("socket", (socket) => socket.unref()).on("error", onClose).on("response", onClose);
  handshake.on("upgrade", (response, socket, firstBytes) => {
    stream = socket.setTimeout(0).setNoDelay().on("error", onClose).on("end", onClose).on("close", onClose);
    const expected = createHash("sha1").update(key + HANDSHAKE_GUID).digest("base64");
    if (response.headers["sec-websocket-accept"] !== expected) return onClose();
    const read = createFrameReader(onFrame, onClose);
    stream.on("data", read);
    onOpen();
    read(firstBytes);
  });
  signal.addEventListener("abort", () => {
    if (stream?.writable) sendFrame(CLOSE_FRAME, NORMAL_CLOSURE);
    (stream ?? handshake).destroy();
  });
  handshake.end();
  return (message) => sendFrame(BINARY_FRAME, message);
}

/** Return a client's frame, whose payload is masked with four random bytes. */
function encodeFrame(type, payload, mask) {
  const size = payload.length;
  let length = [0x80 | size];
  if (size > 0xffff) length = [0xff, 0, 0, 0, 0, size >> 24, size >> 16, size >> 8, size];
  else if (size > 125) length = [0xfe, size >> 8, size];
  const head = [type, ...length, ...mask];
  const frame = new Uint8Array(head.length + size);
  frame.set(head);
  for (let index = 0; index < size; index++) frame[head.length + index] = payload[index] ^ mask[index % 4];
  return frame;
}

/** Return a function that takes the chunks of a server's stream, and calls `onFrame` for each complete frame. */
function createFrameReader(onFrame, onInvalid) {
  let buffered = Buffer.alloc(0);
  return (chunk) => {
    buffered = Buffer.concat([buffered, chunk]);
    while (buffered.length >= 2) {
      let size = buffered[1];
      if (size > 127) return onInvalid(); // a server must not mask its frames
      const start = { 126: 4, 127: 10 }[size] ?? 2;
      if (buffered.length < start) return;
      if (start === 4) size = buffered.readUInt16BE(2);
      if (start === 10) size = Number(buffered.readBigUInt64BE(2));
      if (size > MAX_FRAME_BYTES) return onInvalid();
      if (buffered.length < start + size) return;
      onFrame(buffered[0], new Uint8Array(buffered.subarray(start, start + size)));
      buffered = buffered.subarray(start + size);
    }
  };
}

// An agent's WebSocket to its gateway, which takes one action in each message and returns one result for each.
//
// The socket handles only the normal case. If it cannot be opened, ends or falls silent, or if an action must be
// retried, the result is null and the caller repeats the action over HTTP. Retries, the renewal of tokens and the
// errors of connections are therefore implemented once, in `request`. A later action opens a new socket.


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
class ActionSocket {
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
class SocketConnector {
  #socket = null;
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

// Allocate an agent's nonces, and sign an action again if another program has used its nonce.
//
// The conditions are those of the Python client. A gateway must have refused the nonce, and the state must confirm that
// it is spent, so that the original can never be executed. No later action of this agent may have been executed,
// because the two would then run in reverse order. The new action replaces the original, even if the caller submits the
// original again.


// New nonces start far beyond the other program's, or the two would take single nonces out of each other's runs.
const [NONCE_SKIP, NONCE_SPREAD] = [8192, 2 ** 24];
const UNDECIDED_DELAY_MS = 100;

/**
 * Allocate the agent's next nonce, and return the arguments for `signAction`.
 *
 * A nonce from the clock lets several programs take turns as one agent. An action that `followsPending` one gets the
 * next number instead, so that the leader notices if the earlier action is delayed between the nodes, and waits for it.
 */
function prepareAction(agent, kind, payload, { followsPending = false } = {}) {
  const { world, id, key, publicKey } = agent;
  const time = Date.now();
  agent.nonce++; // this may be a BigInt
  if (!followsPending && agent.nonce < time * 1000) agent.nonce = time * 1000;
  return { world, actor: id, kind, payload, nonce: agent.nonce, time, key, publicKey };
}

/**
 * The actions that one agent has signed.
 *
 * All versions of an action share a draft. It has the latest `action` with its `fields`, the first nonce as its `rank`,
 * and the number of `deliveries` that may have reached a mempool.
 */
class Drafts {
  #agent;
  #drafts = new WeakMap();
  #executedRank = 0;

  constructor(agent) {
    this.#agent = agent;
  }

  async sign(fields, draft = { rank: fields.nonce }) {
    const action = await signAction(fields);
    this.#drafts.set(action, Object.assign(draft, { action, fields, deliveries: 0 }));
    return action;
  }

  /** Return the draft of an action. That of a copy or of another agent's action has no `fields`. */
  find(action) {
    return this.#drafts.get(action) ?? { action, rank: 0, deliveries: 0 };
  }

  /** Record that an action has been executed, or may have been. */
  noteExecuted({ rank }) {
    if (rank > this.#executedRank) this.#executedRank = rank;
  }

  maySignAgain({ fields, rank }) {
    return Boolean(fields) && rank >= this.#executedRank;
  }

  /** Sign refused actions again in order. Leave them unchanged, to be resent, while any of them may yet be executed. */
  async renew(refused) {
    const agent = this.#agent;
    const stale = refused.filter(({ action, draft }) => action === draft.action);
    const record = await readRecord(agent, refused[0].draft.fields);
    // If the key has been replaced, the next attempt reports that.
    const isSpent = ({ draft, refusal }) => record && !refusal.error?.waiting && draft.fields.nonce < record.next_nonce;
    if (!record || !stale.every(isSpent)) return sleep(UNDECIDED_DELAY_MS);
    const highestUsed = BigInt(record.next_nonce) - 1n;
    if (highestUsed > agent.nonce) {
      const [now, lowest] = [Date.now() * 1000, highestUsed + BigInt(NONCE_SKIP)];
      const start = now > lowest ? now : lowest + BigInt(now % NONCE_SPREAD);
      agent.nonce = start < Number.MAX_SAFE_INTEGER - 2 ** 40 ? Number(start) : start;
    }
    for (const draft of new Set(stale.map((entry) => entry.draft)))
      await this.sign({ ...draft.fields, nonce: ++agent.nonce }, draft);
  }
}

// Deliver an agent's signed actions once and in order, over its socket or over HTTP.
//
// A world refuses an action that arrives after one with a higher nonce, and a gateway that crashes forgets the actions
// that it has accepted. An action therefore stays in the outbox until it is committed or finally refused, and every
// new socket and every request starts with the oldest action there. The gateway keeps the order within a socket and
// within a request, so no action overtakes another, whichever of them a proxy drops, delays or repeats.
//
// The actions of a failed socket are always repeated over HTTP. An action for which the gateway closes a socket thus
// gets its error, and is not sent on one socket after another.
//
// An action whose nonce another program has used waits until all later actions have a result. The refused ones are then
// signed again together, and return to the front.


const [MAX_BATCH_ACTIONS, MAX_BATCH_BYTES] = [128, 250_000];
const [COMMIT_WAIT_MS, UPLOAD_TIMEOUT_MS] = [30_000, 20_000];
const ACTIONS_SCHEMA = 31;
const MAX_SIGNING_ROUNDS = 20;

class Outbox {
  /** Called with an AccessDenied. If it resolves to true, the actions are sent again instead of failing. */
  awaitAccess = async (_denial) => false;
  #agent;
  #connector = new SocketConnector();
  #entries = new Set(); // each is { action, draft, rounds, resolve, reject, socketResult }, the oldest first
  #refused = []; // the entries that wait for a new nonce, each with its `refusal`
  #holdNewActions;
  #socket = null; // the socket that has taken the latest action
  #steps = Promise.resolve();
  #batchSize = MAX_BATCH_ACTIONS;

  constructor(agent, holdNewActions) {
    this.#agent = agent;
    this.#holdNewActions = holdNewActions;
    this.drafts = new Drafts(agent);
  }

  /** Send an action behind the earlier ones, and return its receipt. Throws the errors that `Agent.submit` lists. */
  send(action) {
    return new Promise((resolve, reject) => {
      const draft = this.drafts.find(action);
      const entry = { action: draft.action, draft, rounds: 0, resolve, reject, socketResult: null };
      this.#entries.add(entry);
      this.#schedule(() => this.#transmit(entry));
    });
  }

  /** Run a step after the earlier ones. If it fails, all actions fail, so that they can be resubmitted in order. */
  #schedule(step) {
    this.#steps = this.#steps.then(step).catch((error) => {
      for (const entry of this.#entries) this.#fail(entry, error);
      for (const entry of this.#refused.splice(0)) reportResult(entry, entry.refusal);
    });
  }

  async #transmit(entry) {
    if (!this.#entries.has(entry)) return;
    const socket = hasBytes(entry) ? await this.#connector.connect(this.#agent) : null;
    if (socket !== this.#socket || !socket?.takesActions) await this.#finishSocket();
    if (!this.#entries.has(entry)) return;
    if (!socket?.takesActions) return this.#postUpTo(entry);
    this.#socket = socket;
    entry.draft.deliveries++;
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
    const countDelivery = () => batch.forEach(({ draft }) => draft.deliveries++);
    const results = await postActions(this.#agent, batch.map(({ action }) => action?.bytes), countDelivery);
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
    const { draft } = entry;
    const { code } = result.error ?? result;
    // After an earlier delivery, the pruned receipt may be that of this very action.
    if (code !== "nonce_used" && !(code === "receipt_pruned" && draft.deliveries === 1)) {
      if (!result.error || code === "receipt_pruned") this.drafts.noteExecuted(draft);
      return reportResult(entry, result);
    }
    if (entry.action === draft.action) draft.deliveries--;
    if (!this.drafts.maySignAgain(draft) || entry.rounds++ === MAX_SIGNING_ROUNDS) return reportResult(entry, result);
    this.#holdNewActions();
    this.#refused.push(Object.assign(entry, { refusal: result }));
    if (this.#refused.length === 1) this.#schedule(() => this.#signAgain());
  }

  async #signAgain() {
    await this.#finishSocket();
    for (const entry of this.#entries) await this.#postUpTo(entry);
    const refused = [];
    for (const entry of this.#refused.splice(0).sort((a, b) => (a.draft.rank < b.draft.rank ? -1 : 1))) {
      if (this.drafts.maySignAgain(entry.draft)) refused.push(entry);
      else reportResult(entry, entry.refusal);
    }
    if (!refused.length) return;
    try {
      await this.drafts.renew(refused);
    } catch {
      // The free nonces are unknown. The callers get the refusals, which are accurate.
      return refused.forEach((entry) => reportResult(entry, entry.refusal));
    }
    this.#entries = new Set([...refused, ...this.#entries]);
    for (const entry of this.#entries) Object.assign(entry, { action: entry.draft.action, socketResult: null });
    for (const entry of refused) await this.#postUpTo(entry);
  }

  #fail(entry, error) {
    const { action, reject } = entry;
    this.#entries.delete(entry);
    if (entry.draft.deliveries && !mayConcernOneAction(error)) this.drafts.noteExecuted(entry.draft);
    if (error instanceof AccessDenied) reject(Object.assign(new AccessDenied(error.message, error), error, { action }));
    else if (error.code && error.retryable === false)
      reject(new ActionNotTaken(error.message, error.code, error.reason));
    else reject(new OutcomeUnknown(error.message, action));
  }
}

function reportResult({ resolve, reject }, result) {
  if (result.error) reject(new ActionNotTaken(inWords(result.error), result.error.code, result.error.reason));
  else if (result.ok) resolve(result);
  else reject(new ActionNotTaken(`refused: ${result.message}`, result.code));
}

const hasBytes = ({ action }) => action?.bytes instanceof Uint8Array;

/** Return whether the error of a request may be due to one of its actions, so that the others can still succeed. */
function mayConcernOneAction(error) {
  if (error instanceof AccessDenied) return error.code === "invalid_signature" || error.reason === "other_agent";
  return Boolean(error.code) && error.retryable === false;
}

/** Post encoded actions in one request, and return a result for each. The result of a single action is final. */
async function postActions({ gateway, credentials }, actions, onAttempt) {
  const isSingle = actions.length === 1;
  const body = isSingle ? actions[0] : await encodeBatch(actions);
  const response = await request(`${gateway}v1/actions?wait=committed`, "application/json", {
    ...credentials,
    method: "POST",
    headers: { "Content-Type": "application/cbor" },
    body,
    timeoutMs: COMMIT_WAIT_MS + UPLOAD_TIMEOUT_MS * (1 + Math.floor((body?.length ?? 0) / MIN_BYTES_PER_TIMEOUT)),
    read: readJson,
    onAttempt,
  }).catch((error) => {
    if (!isSingle || !["nonce_used", "receipt_pruned"].includes(error.code)) throw error;
    return { error: { code: error.code, message: error.message, waiting: error.cause?.waiting } };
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

// Submit an agent's actions in the order of the calls, also across a change of its key.
//
// A world refuses an action that arrives after one with a higher nonce, or after its key was replaced. Each agent
// therefore has a queue, which passes its actions to the outbox in order. A key change waits for the outcome of all
// earlier actions, and later actions are signed only after it has ended.


const noop = () => {};
const queues = new WeakMap();

/**
 * Return an agent's queue. Its promises never reject.
 *
 * `keyReady` resolves when a new action may be signed, and `idle` when everything in the queue has an outcome. `signed`
 * resolves when the latest action has entered the `outbox`, or could not be signed. `pending` counts the calls of
 * `act` that have a nonce but no outcome.
 */
function queueOf(agent) {
  if (!queues.has(agent)) {
    const done = Promise.resolve();
    const outbox = new Outbox(agent, () => holdNewActions(agent));
    queues.set(agent, { keyReady: done, idle: done, signed: done, pending: 0, outbox });
  }
  return queues.get(agent);
}

/** Make the agent's next key change wait for `outcome`, and return `outcome`. */
function trackOutcome(agent, outcome) {
  const queue = queueOf(agent);
  queue.idle = Promise.allSettled([queue.idle, outcome]).then(noop);
  return outcome;
}

/** Delay the signing of new actions until everything that is now in the agent's queue has an outcome. */
function holdNewActions(agent) {
  const queue = queueOf(agent);
  queue.keyReady = queue.idle;
}

/** Sign the result of `prepareAction`, such that the agent can sign it again if its nonce turns out to be used. */
const signDraft = (agent, fields) => queueOf(agent).outbox.drafts.sign(fields);

/**
 * Submit an action behind the agent's previous one, and return its receipt.
 *
 * `pendingAction` is a promise of the signed action.
 */
function submitInOrder(agent, pendingAction) {
  const queue = queueOf(agent);
  // Wait for the previous action even if signing fails, or the next action could overtake it.
  const turn = Promise.allSettled([queue.signed, pendingAction]).then(() => pendingAction);
  const outcome = turn.then((action) => queue.outbox.send(action));
  queue.signed = turn.then(noop, noop);
  return outcome;
}

/** Submit an action ahead of those that wait for a key, and return its receipt. Throws like `Agent.submit`. */
const submitAndWait = (agent, action) => queueOf(agent).outbox.send(action);

// The keys of an agent in files, for Node.js. The Python client and the CLI use the same files.
//
// Beside a key file such as ada.pem, ada.next-KEY_ID.pem holds a key that has been offered to the world. It stays if
// its change was interrupted, because that may still be committed. ada.previous-KEY_ID.pem holds a replaced key, which
// other agents, forks and restored backups may still have.


/** Return the store of the keys in a file and beside it. rekey.js describes the methods. */
function createFileKeyStore(keyFile) {
  const [fs, paths] = ["node:fs", "node:path"].map((name) => builtinModule(name, "keyFile"));
  let path = paths.resolve(keyFile);
  const readPem = (file) => fs.readFileSync(file, "utf8");
  const sidePrefix = (stage) => `${paths.parse(path).name}.${stage}-`;
  const sidePath = (stage, { publicKey }) =>
    paths.join(paths.dirname(path), sidePrefix(stage) + contentId(publicKey).slice(0, 32) + paths.extname(path));

  async function readSideKeys(stage) {
    const isSideFile = (name) => name.startsWith(sidePrefix(stage)) && name.endsWith(paths.extname(path));
    const files = fs.readdirSync(paths.dirname(path)).filter(isSideFile);
    // A damaged file, or one that another process has just moved, must not hide the valid key in another.
    const results = await Promise.allSettled(
      files.map(async (name) => readKey(readPem(paths.join(paths.dirname(path), name)))),
    );
    return results.flatMap((result) => (result.status === "fulfilled" ? [result.value] : []));
  }

  /** Write a file atomically and durably. Unless `replace` is set, an existing file stays. */
  function write(file, pem, { replace }) {
    const temporary = paths.join(paths.dirname(file), `.${hex(crypto.getRandomValues(new Uint8Array(8)))}.tmp`);
    try {
      fs.writeFileSync(temporary, pem, { mode: 0o600, flag: "wx", flush: true });
      if (replace) fs.renameSync(temporary, file);
      else fs.linkSync(temporary, file);
    } catch (error) {
      if (error.code !== "EEXIST") throw error;
    } finally {
      fs.rmSync(temporary, { force: true });
    }
    syncDirectory();
  }

  function syncDirectory() {
    if (process.platform === "win32") return; // Windows cannot open a directory
    const descriptor = fs.openSync(paths.dirname(path), "r");
    try {
      fs.fsyncSync(descriptor);
    } finally {
      fs.closeSync(descriptor);
    }
  }

  const explainErrors = (failure, remedy, operation) => (key) =>
    operation(key).catch((error) => {
      throw invalidSetting(path, error.syscall ? `${failure} (${error.code}); ${remedy}` : error.message);
    });
  const keepWritable = "keep the key file in a directory that is writable and persistent";

  return {
    open: explainErrors("cannot read or create the key file", "check the path and its permissions", async () => {
      if (!fs.existsSync(path)) {
        fs.mkdirSync(paths.dirname(path), { recursive: true });
        write(path, (await makeKey()).pem, { replace: false }); // another process may create it at the same time
      }
      const key = await readKey(readPem(path));
      path = fs.realpathSync(path); // replacing a symbolic link would leave the old key in its target
      return key;
    }),
    list: explainErrors("cannot read the key files", "make the file and its directory readable", async () => {
      // Another process may move a next key into the file, and the file's key to a previous one. Reading them in this
      // order misses neither.
      const nextKeys = await readSideKeys("next");
      return [await readKey(readPem(path)), ...nextKeys, ...(await readSideKeys("previous"))];
    }),
    stage: explainErrors("cannot store a new key, so the key was not changed", keepWritable, async () => {
      const created = await makeKey();
      // A file that is mounted into a container cannot be replaced, and the files beside it would vanish with the
      // container. Unlike writing the key again, linking it detects that without a race with another process.
      const probe = `${sidePath("next", created)}.tmp`;
      fs.linkSync(path, probe);
      fs.rmSync(probe);
      write(sidePath("next", created), created.pem, { replace: true });
      return created;
    }),
    promote: explainErrors("cannot be replaced by the valid key, which is beside it", keepWritable, async (key) => {
      const next = sidePath("next", key);
      if (!fs.existsSync(next)) return;
      const oldPem = readPem(path);
      const oldKey = await readKey(oldPem);
      if (!fs.existsSync(next)) return; // another process has just moved it
      write(sidePath("previous", oldKey), oldPem, { replace: true });
      try {
        fs.renameSync(next, path);
      } catch (error) {
        if (error.code !== "ENOENT") throw error;
      }
      syncDirectory();
    }),
  };
}

// The keys of agents in a browser, which are kept in IndexedDB. Only those of the web UI are extractable.
//
// Each key has its own record {id, key, publicKey, genesis, used, read, wasActive}, so storing one key never overwrites
// another. `used` is the time of the last use, and is 0 for a new key that the ledger has not accepted yet. `wasActive`
// is set once the key has owned its agent. Replaced keys stay, because a fork or a restored world may still have them.
// `wasOffered` is set once the user has the key's file, or has declined it.


const KEY_SCOPE_DIGITS = 12; // the role Player learns only this prefix of the genesis hash

/** Run `operation` on the store of agents, and return the result of its request once the transaction is on disk. */
function withAgentStore(mode, operation) {
  return new Promise((resolve, reject) => {
    const openRequest = indexedDB.open("agent-world", 1);
    openRequest.onupgradeneeded = () => openRequest.result.createObjectStore("agents");
    openRequest.onerror = () => reject(openRequest.error);
    openRequest.onsuccess = () => {
      const transaction = openRequest.result.transaction("agents", mode, { durability: "strict" });
      // A request reports success before its data is written, even if the disk then turns out to be full.
      transaction.onabort = () => reject(transaction.error);
      try {
        const request = operation(transaction.objectStore("agents"));
        transaction.oncomplete = () => resolve(request.result);
      } catch (error) {
        reject(error); // for example, the browser cannot clone the key
      }
    };
  });
}

const recordName = (genesis, { id, publicKey }) => `${genesis} ${id} ${hex(publicKey)}`;
const isOfWorld = (record, genesis) => Boolean(record.genesis?.startsWith(genesis.slice(0, KEY_SCOPE_DIGITS)));

function putRecord(agents, genesis, agent) {
  const { id, key, publicKey, used = 0, read = "", wasActive = false, wasOffered = false } = agent;
  return agents.put({ id, key, publicKey, used, read, wasActive, wasOffered, genesis }, recordName(genesis, agent));
}

/** Return whether two records are for the same agent and key. */
const isSameAgent = (a, b) => a.id === b.id && hex(a.publicKey) === hex(b.publicKey);

/** Store an agent with its key for a world. */
const saveAgent = (genesis, agent) => withAgentStore("readwrite", (agents) => putRecord(agents, genesis, agent));

/** Return the stored agents, with the most recently used first. The agents of other worlds count as unused. */
async function loadAgents(genesis) {
  const records = await withAgentStore("readonly", (agents) => agents.getAll());
  return records
    .map((record) => (isOfWorld(record, genesis) ? record : { ...record, used: 0, read: "" }))
    .sort((a, b) => b.used - a.used)
    .filter((record, index, all) => all.findIndex((other) => isSameAgent(record, other)) === index);
}

/** Return the store of one agent's keys in this browser. rekey.js describes the methods. */
function createBrowserKeyStore(genesis, id, generateKey = makeKey) {
  const list = async () => (await loadAgents(genesis)).filter((record) => record.id === id);
  return {
    list,
    async open(isSuitable = (_record) => true) {
      const created = { id, ...(await generateKey()), used: Date.now() };
      // One transaction checks and writes, or two tabs that open at the same time would each use a key of their own.
      await withAgentStore("readwrite", (agents) => {
        const request = agents.getAll();
        const isInUse = (record) => record.id === id && record.used && isOfWorld(record, genesis) && isSuitable(record);
        request.onsuccess = () => request.result.some(isInUse) || putRecord(agents, genesis, created);
        return request;
      });
      return (await list()).find(isSuitable);
    },
    async stage() {
      const created = await generateKey();
      await saveAgent(genesis, { id, ...created });
      return created;
    },
    async promote({ key, publicKey }) {
      const [{ read }] = await list();
      await saveAgent(genesis, { id, key, publicKey, read, used: Date.now(), wasActive: true });
    },
  };
}

// Replace an agent's key in a way that survives a crash at any step.
//
// The new key is stored beside the old one before the change is submitted, so the store always has the key that the
// ledger has. Which one that is, is found by signing a request with each. A store has these methods:
//
// - open(): return the key in use, and create it if there is none.
// - list(): return all keys. None is ever deleted.
// - stage(): store a new key durably, and return it.
// - promote(key): make a stored key the one in use.


/** The first protocol version in which a key can be replaced. */
const AGENT_KEYS_VERSION = 5;

const keyStores = new WeakMap();
const hasPublicKey = (holder, publicKey) => hex(holder.publicKey) === hex(publicKey);

/** Keep an agent's keys in a store, and return the agent. */
function useKeyStore(agent, store) {
  keyStores.set(agent, store);
  keyRecoveries.set(agent, (rejectedKey) => recoverKey(agent, rejectedKey));
  return agent;
}

/** Switch an agent from a rejected public key to the stored key that the ledger has. Return whether there is one. */
async function recoverKey(agent, rejectedKey) {
  if (hasPublicKey(agent, rejectedKey)) await findStoredKey(agent);
  return !hasPublicKey(agent, rejectedKey);
}

/** Switch an agent to the stored key that the ledger has. Return the agent's record, or null if no key fits. */
async function findStoredKey(agent) {
  const record = await readRecord(agent, agent);
  if (record) return record;
  for (const candidate of await keyStores.get(agent).list()) {
    const candidateRecord = await readRecord(agent, candidate);
    if (!candidateRecord) continue;
    await switchKey(agent, candidate);
    return candidateRecord;
  }
  return null;
}

async function switchKey(agent, { key, publicKey }) {
  await keyStores.get(agent).promote({ key, publicKey });
  holdNewActions(agent); // or they could overtake the actions that must be signed again
  Object.assign(agent, { key, publicKey });
}

/** Complete a key change that the ledger has executed. The key of any other interrupted change stays unused. */
async function resumeKeyChange(agent) {
  if ((await keyStores.get(agent).list()).length > 1) await findStoredKey(agent);
}

/** Return the error for an id that belongs to another key. It offers only a new key, which no thief has. */
function createWrongKeyError(id, newPublicKey) {
  const key = newPublicKey ? `the public key ${hex(newPublicKey)}` : "the new public key that rekey() reports";
  const assignment = `assign ${key} to it with an AgentKey resource`;
  const keyFile = `use the agent's key file (in the web UI where it joined: Key, then "Download key")`;
  const remedy = `${keyFile}. If that key is lost or stolen, ask the world's administrator to ${assignment}`;
  return new ActionNotTaken(`${id} is registered with a different key; ${remedy}`, "unauthorized");
}

/** Replace an agent's key with one from its store, or with `newKey`. No other action of it may be in flight. */
async function replaceKey(agent, newKey) {
  const { rules } = await readPlayerRoute(agent.gateway, "world", {}, agent.credentials);
  if (rules < AGENT_KEYS_VERSION) {
    const cause = `replacing a key needs protocol version ${AGENT_KEYS_VERSION}, and this world has version ${rules}`;
    const remedy = `ask its administrator to upgrade it by setting spec.governance.rules to ${AGENT_KEYS_VERSION}`;
    throw new ActionNotTaken(`${cause}; ${remedy}`, "unsupported");
  }
  const hasOwnStore = keyStores.has(agent) && !keyStores.get(agent).isCallers;
  if (hasOwnStore && newKey) throw invalidSetting("newKey", "an agent from connect stores a key of its own; omit it");
  if (!hasOwnStore && !newKey)
    throw invalidSetting("newKey", "is required; pass a key that you have stored, or create the agent with connect");
  if (newKey) useKeyStore(agent, createCallerKeyStore(newKey, keyStores.get(agent)?.list() ?? []));
  const record = await findStoredKey(agent);
  if (record?.status === "unregistered") throw new ActionNotTaken(`${agent.id} is not registered yet`, "not_found");
  const next = await keyStores.get(agent).stage();
  // The old key is lost or stolen, so the administrator must be shown the new one.
  if (!record) throw createWrongKeyError(agent.id, next.publicKey);
  if (!hasPublicKey(agent, next.publicKey)) await submitKeyChange(agent, next);
}

/** Return a store for keys that the caller has stored. */
const createCallerKeyStore = (key, earlierKeys) => ({
  isCallers: true,
  list: () => [key, ...earlierKeys.filter((earlier) => !hasPublicKey(earlier, key.publicKey))],
  stage: () => key,
  promote() {},
});

/** Submit the change to a staged key, and switch to that key once the ledger has it. */
async function submitKeyChange(agent, next) {
  const fields = encode([agent.world, agent.id, agent.publicKey]);
  const proofContent = Uint8Array.of(...utf8.encode("agentworld/v1/rekey"), 0, ...fields);
  const action = prepareAction(agent, "agent.rekey", { public_key: next.publicKey });
  action.payload.proof = new Uint8Array(await (await requireEd25519()).sign("Ed25519", next.key, proofContent));
  await submitAndWait(agent, await signDraft(agent, action)).catch(async (error) => {
    // An interrupted call with the same key may have succeeded first.
    if (!(error instanceof ActionNotTaken && (await readRecord(agent, next)))) throw error;
  });
  await switchKey(agent, next);
}

// The gateway client: read state, follow blocks, submit actions, and verify responses.
//
// This module runs in browsers and in Node.js. In a browser, URLs may be relative to the page; other programs must pass
// absolute URLs. clients/typescript bundles this module and its imports into a package.


export { AccessDenied, ActionNotTaken, GatewayError, inWords, OutcomeUnknown };
export { makeKey, readKey };
export { contentId, decode, encode, fromJson, hex, toJson, unhex };

const STREAM_IDLE_TIMEOUT_MS = 60_000; // an event stream that is silent for this long is reconnected
const DESCRIPTION_TIMEOUT_MS = 5000; // how long an action waits for the world's description
// A receipt has no `reason`, but the protocol fixes these texts.
const WRONG_KEY_TEXT = /^refused: another key signs for |is registered with a different key/;
const ACCESS_CODES = ["unauthenticated", "unauthorized"];
/** @type {(gateway: string) => string} */
const withTrailingSlash = (gateway) => gateway.replace(/[^/]$/, "$&/");

/**
 * The credentials for a gateway with TLS or access control.
 *
 * `token` is a bearer token, or a function that returns the current one and is called for every request. `ca` holds the
 * PEM certificates that are trusted instead of the system's, and works only in Node.js. In Node.js, the defaults are
 * AGENTWORLD_TOKEN or AGENTWORLD_TOKEN_FILE, and AGENTWORLD_CA_FILE. An empty string turns a default off. A gateway
 * address may also be a link that ends with #token=TOKEN. Its token takes precedence over the defaults.
 * @typedef {{ token?: string | (() => string | Promise<string>), ca?: string | Uint8Array }} Credentials
 */

/**
 * Send a GET request to a gateway, and return the parsed JSON. Integers beyond 2^53 become BigInt.
 *
 * Waits out a restart of the gateway. Throws GatewayError if the request fails.
 * @param {string} address
 * @param {AbortSignal | (Credentials & { signal?: AbortSignal })} [options]
 * @returns {Promise<any>}
 */
export async function get(address, options) {
  const { signal, token, ca } = options && "aborted" in options ? { signal: options } : (options ?? {});
  return request(address, "application/json", { signal, token, ca, read: readJson });
}

/**
 * Return whether the gateway that serves the reads has last reported a stall, so that its data may be out of date.
 * @param {string} gateway
 * @returns {boolean}
 */
export function isStalled(gateway) {
  return resolveTarget(`${withTrailingSlash(gateway)}v1/`).gateways.isStalled();
}

// The most recently requested description of each gateway, as a promise. It resolves to null if the request failed.
const descriptionCache = new Map();

/**
 * Fetch the JSON Schemas of a world's actions: the built-in `actions`, and the `modules` with their own actions.
 * @param {Credentials & { gateway?: string, signal?: AbortSignal }} [where]
 * @returns {Promise<any>}
 */
export function description({ gateway = "", signal, token, ca } = {}) {
  const pending = get(`${withTrailingSlash(gateway)}v1/description`, { signal, token, ca });
  // Without a description, payloads are not checked here. The world still refuses invalid ones.
  descriptionCache.set(withTrailingSlash(gateway), pending.catch(() => null));
  return pending;
}

/**
 * Fetch the public facts about a world, including its id and the description of its rules. Every role may read them.
 *
 * With `after` and `wait`, the gateway waits up to `wait` seconds (at most 30) for a block above that height.
 * @param {Credentials & { gateway?: string, after?: number, wait?: number, signal?: AbortSignal }} [where]
 * @returns {Promise<PlayerWorld>}
 */
export async function playerWorld({ gateway = "", after, wait, signal, token, ca } = {}) {
  const baseUrl = withTrailingSlash(gateway);
  const world = await readPlayerRoute(baseUrl, "world", { after, wait_s: wait }, { signal, token, ca });
  descriptionCache.set(baseUrl, Promise.resolve(world.description));
  return world;
}

/** Fetch the description from a route that every role may use. A gateway of an earlier release lacks that route. */
async function fetchPublicDescription(where) {
  const world = await playerWorld(where).catch(nullIfNotFound);
  return world ? world.description : description(where);
}

/**
 * Throw ActionNotTaken if a payload violates the schema of a module.
 *
 * The cached description may be stale, so it is fetched again before a payload is refused.
 */
async function checkPayload({ gateway, credentials }, kind, payload) {
  if (descriptionCache.has(gateway) && !findSchemaViolation(await descriptionCache.get(gateway), kind, payload)) return;
  const signal = AbortSignal.timeout(DESCRIPTION_TIMEOUT_MS);
  descriptionCache.set(gateway, fetchPublicDescription({ gateway, ...credentials, signal }).catch(() => null));
  const violation = findSchemaViolation(await descriptionCache.get(gateway), kind, payload);
  if (violation) throw new ActionNotTaken(`refused: ${violation}`, "denied");
}

/**
 * Yield the rows of a module's table as [key, row], in key order.
 *
 * `begins` selects the keys with that prefix, and `after` skips the keys up to and including that one. All rows come
 * from the state after a single block: the one at `height`, or the latest.
 * @param {Credentials & {
 *   gateway?: string, module: string, table: string, begins?: string, after?: string, height?: number,
 *   signal?: AbortSignal,
 * }} which
 * @returns {AsyncGenerator<[string, any], void, void>}
 */
export async function* rows({ gateway = "", module, table, begins = "", after = "", height, signal, token, ca }) {
  const tablePrefix = `row/${module}/${table}/`;
  for (let next = after && tablePrefix + after; next !== null; ) {
    const query = new URLSearchParams({ prefix: tablePrefix + begins, after: next, limit: "256" });
    if (height !== undefined) query.set("height", `${height}`);
    const page = await get(`${withTrailingSlash(gateway)}v1/state?${query}`, { signal, token, ca });
    ({ height, next } = page);
    for (const { key, value_cbor: row } of page.entries) yield [key.slice(tablePrefix.length), decode(unhex(row))];
  }
}

/**
 * A block as `follow` yields it. docs/reference/events.md describes the `events`. Integers beyond 2^53 are BigInt.
 * @typedef {{
 *   height: number, timestamp_ms: number, block_hash: string,
 *   events: { event_id: number, tick: number, kind: string, payload: any, caused_by: string }[],
 *   outcomes: { id: string, actor: string, kind: string, ok: boolean, code: string }[],
 * }} BlockEvents
 */

/**
 * Yield each block exactly once, starting at the height `from` or, by default, at the next block.
 *
 * After a connection failure, the stream resumes where it stopped. `kind` (such as "lake.*,agent.moved") and `agent`
 * filter the events. Throws if the gateway refuses the request, or is unreachable for `patience` milliseconds.
 * Throws AccessDenied if the token is revoked.
 * @param {Credentials & {
 *   gateway?: string, from?: number, kind?: string, agent?: string, signal?: AbortSignal, patience?: number,
 * }} [what]
 * @returns {AsyncGenerator<BlockEvents, void, void>}
 */
export async function* follow({
  gateway = "", from, kind = "", agent = "", signal, patience = PATIENCE_MS, token, ca,
} = {}) {
  const baseUrl = withTrailingSlash(gateway);
  let next = from;
  for (let failingSince = null; ; await sleep(1000)) {
    const connection = new AbortController();
    let timer, target;
    const restartIdleTimer = () => {
      clearTimeout(timer);
      timer = setTimeout(() => connection.abort(), STREAM_IDLE_TIMEOUT_MS);
    };
    try {
      signal?.throwIfAborted();
      signal?.addEventListener("abort", () => connection.abort(), { signal: connection.signal });
      restartIdleTimer();
      const onAttempt = (attempted) => (target = attempted);
      const options = { signal: connection.signal, token, ca, onAttempt, patience: 0 }; // this loop repeats requests
      const getStatus = () => request(`${baseUrl}v1/status`, "application/json", { ...options, read: readJson });
      next ??= (await getStatus()).head.height + 1;
      const query = new URLSearchParams({ from: next, ...(kind && { kind }), ...(agent && { agent }) });
      const response = await request(`${baseUrl}v1/events?${query}`, "text/event-stream", options);
      failingSince = null;
      target.gateways.noteStall(target.gateway, response.headers.has("Agentworld-Stalled"));
      for await (const { event, id, data, comment } of readServerSentEvents(response.body, restartIdleTimer)) {
        if (comment && (await reportStall(target, comment === "stalled", { ...options, link: baseUrl }))) break;
        if (!data && !id) continue;
        // The token may have been rotated. The next request sends the current one, and fails if that is invalid too.
        if (event === "problem" && ACCESS_CODES.includes(data.error.code)) break;
        if (event === "problem") throw new GatewayError(inWords(data.error), { ...data.error, retryable: false });
        clearTimeout(timer); // the time that the caller spends on a block must not count as idle
        if (data) yield data;
        // A message without data means that the filter matched nothing up to the height in its id.
        next = (data?.height ?? Number(id)) + 1;
        restartIdleTimer();
      }
    } catch (error) {
      signal?.throwIfAborted();
      if (connection.signal.aborted) target?.gateways.failOver(target.gateway); // the gateway has fallen silent
      failingSince ??= Date.now();
      if ((error instanceof GatewayError && !error.retryable) || Date.now() - failingSince >= patience) throw error;
    } finally {
      clearTimeout(timer);
      connection.abort(); // this also closes the connection when the caller stops iterating
    }
  }
}

/** @typedef {{ id: string, bytes: Uint8Array }} SignedAction */

/**
 * The outcome of a committed action. `results` holds the values that modules returned for it.
 *
 * The role Player gets no `position`, because it would reveal the actions of other agents.
 * @typedef {{ action_id: string, height: number, position: number, ok: boolean, results?: any }} Receipt
 */

/**
 * An agent that signs actions and submits them to a world.
 *
 * To type-check action kinds and payloads, pass the `Actions` type that `agentworld types typescript` generates.
 * @template [Actions=Record<string, Record<string, any>>]
 */
export class Agent {
  /**
   * Create an agent. `makeKey` and `readKey` return its `key` (a WebCrypto private key) and 32-byte `publicKey`.
   * @param {Key & Credentials & { world: string, id: string, gateway?: string }} who
   */
  constructor({ world, id, key, publicKey, gateway = "", token, ca }) {
    this.world = world;
    this.id = id;
    /** @type {PrivateKey} */
    this.key = key;
    /** @type {Uint8Array} */
    this.publicKey = publicKey;
    const link = splitTokenLink(gateway);
    /** @type {string} */
    this.gateway = withTrailingSlash(link.address);
    token ??= link.token;
    // The token is wrapped in a function, so that logging the agent does not reveal it.
    /** @type {Credentials} */
    this.credentials = { token: typeof token === "string" ? markFixed(() => token) : token, ca };
    this.nonce = 0;
  }

  /**
   * Sign an action without submitting it. It can be submitted at any time within ten minutes, or until `rekey`.
   * @template {keyof Actions & string} Kind
   * @param {Kind} kind
   * @param {Actions[Kind]} payload
   * @returns {Promise<SignedAction>}
   */
  async sign(kind, payload) {
    const copy = copyPayload(payload);
    await queueOf(this).keyReady;
    return signDraft(this, prepareAction(this, kind, copy));
  }

  /**
   * Submit a signed action, and return its receipt once it is committed.
   *
   * The action is executed at most once, however often it is submitted. Throws ActionNotTaken, OutcomeUnknown or
   * AccessDenied.
   * @param {SignedAction} action
   * @returns {Promise<Receipt>}
   */
  async submit(action) {
    return trackOutcome(this, submitInOrder(this, Promise.resolve(action)));
  }

  /**
   * Sign and submit an action, and return its receipt once it is committed.
   *
   * An agent's actions are executed in the order of the calls, even if the caller does not await them. A payload that
   * violates a module's schema is refused before it is signed. Throws the same errors as `submit`.
   * @template {keyof Actions & string} Kind
   * @param {Kind} kind
   * @param {Actions[Kind]} payload
   * @returns {Promise<Receipt>}
   */
  async act(kind, payload) {
    return trackOutcome(this, signAndSubmit(this, kind, copyPayload(payload)));
  }

  /**
   * Replace the agent's key. The agent keeps its id, state and rows. This needs protocol version 5.
   *
   * An agent from `connect` generates the new key, and stores it before it submits the change. After a crash at any
   * step, `connect` finds the key that the ledger has. For any other agent, pass a `newKey` that you have stored.
   * Earlier actions are completed first, and later ones are signed with the new key. Throws GatewayError, and the same
   * errors as `act`. It is safe to call it again after an error.
   * @param {Key} [newKey]
   * @returns {Promise<void>}
   */
  rekey(newKey) {
    const outcome = trackOutcome(this, queueOf(this).idle.then(() => replaceKey(this, newKey)));
    holdNewActions(this);
    return outcome;
  }

  /**
   * Leave the world. Throws the same errors as `act`. The agent can rejoin with `agent.register`.
   * @returns {Promise<Receipt>}
   */
  async leave() {
    return this.act("agent.leave", {});
  }

  /**
   * Register the agent at a position, unless it is already registered. The default is a place near the origin.
   *
   * Throws GatewayError, and the same errors as `act`. The `code` is "unauthorized" if the id belongs to another key.
   * @param {[number, number]} [position]
   * @returns {Promise<void>}
   */
  async register(position) {
    const record = await readSigned(this, "agent", {}).catch((error) => {
      if (error.reason === "wrong_key") throw createWrongKeyError(this.id);
      return nullIfNotFound(error); // a gateway of an earlier release lacks the route
    });
    if (record?.status === "active") return;
    await this.act("agent.register", { position: position ?? record?.start_position ?? [0, 0] }).catch((error) => {
      if (error.code !== "already_exists") throw error; // another process has registered the agent meanwhile
    });
  }

  /**
   * Fetch the agent's view of the world. Throws GatewayError with the `code` "not_found" if it has never registered.
   * @param {{ signal?: AbortSignal }} [options]
   * @returns {Promise<View>}
   */
  view({ signal } = {}) {
    return readSigned(this, "view", {}, signal);
  }

  /**
   * Yield the rows of a table that the agent may see as [key, row], in key order. `view().tables` lists the tables.
   *
   * `prefix` selects the keys that start with it, and `after` skips the keys up to and including that one. Each page of
   * rows comes from the latest block.
   * @param {string} table
   * @param {{ prefix?: string, after?: string, signal?: AbortSignal }} [options]
   * @returns {AsyncGenerator<[string, any], void, void>}
   */
  rows(table, options = {}) {
    return readVisibleRows(this, table, options);
  }

  /**
   * Yield each event that the agent may see exactly once, starting at the height `from` or at the next block.
   *
   * `kind` (such as "lake.*,agent.moved") filters the events. With `follow: false`, the iteration ends at the latest
   * block. Throws if the gateway refuses the request, or is unreachable for `patience` milliseconds.
   * @param {{ from?: number, kind?: string, follow?: boolean, signal?: AbortSignal, patience?: number }} [options]
   * @returns {AsyncGenerator<WorldEvent, void, void>}
   */
  events(options = {}) {
    return readVisibleEvents(this, options);
  }

  /**
   * Yield the messages in the agent's mailbox, and then new ones as they arrive, until the agent leaves the world.
   *
   * A message is deleted only after the caller has asked for the next one, so the last messages are delivered again
   * after a crash.
   * @param {{ signal?: AbortSignal }} [options]
   * @returns {AsyncGenerator<Message, void, void>}
   */
  inbox({ signal } = {}) {
    return readInbox(this, signal);
  }

  /**
   * Fetch the receipt of one of the agent's own actions. Returns null if the gateway does not know the action.
   * @param {string} actionId
   * @param {{ signal?: AbortSignal }} [options]
   * @returns {Promise<any>}
   */
  receipt(actionId, { signal } = {}) {
    return readSigned(this, `actions/${actionId}`, {}, signal).catch(nullIfNotFound);
  }
}

/** Copy a payload, because the caller may modify it before it is signed. */
const copyPayload = (payload) => decode(encode(payload));

/** Sign and submit an action. If another program has replaced the stored key meanwhile, sign it again with that key. */
async function signAndSubmit(agent, kind, payload) {
  const queue = queueOf(agent);
  const { keyReady, idle: earlierOutcomes } = queue;
  const prepared = keyReady.then(() => prepareAction(agent, kind, payload, { followsPending: queue.pending++ > 0 }));
  const signed = prepared.then((action) => checkPayload(agent, kind, payload).then(() => signDraft(agent, action)));
  try {
    return await submitInOrder(agent, signed).finally(() => queue.pending--);
  } catch (error) {
    if (!(error instanceof ActionNotTaken && error.code === "unauthorized")) throw error;
    await earlierOutcomes; // the earlier actions may have to be signed again too, and must stay ahead
    if (!(await keyRecoveries.get(agent)?.((await prepared).publicKey)))
      throw WRONG_KEY_TEXT.test(error.message) ? createWrongKeyError(agent.id) : error;
    return submitAndWait(agent, await signDraft(agent, prepareAction(agent, kind, payload)));
  }
}

/**
 * Create an agent whose key is stored. After an interrupted `rekey`, it gets the key that the ledger has.
 *
 * The gateway names the world and, for a player token, the agent's `id`. In Node.js, the key is in `keyFile`. In a
 * browser, it is in IndexedDB. A missing key is generated. Throws GatewayError.
 * @template [Actions=Record<string, Record<string, any>>]
 * @param {Credentials & { gateway?: string, id?: string, keyFile?: string }} [who]
 * @returns {Promise<Agent<Actions>>}
 */
export async function connect({ gateway = "", id, keyFile, token, ca } = {}) {
  if (!keyFile && !globalThis.indexedDB)
    throw invalidSetting("keyFile", "is required; set it to the path at which the agent's key is to be kept");
  const { world_id: world, key_scope: keyScope, agent_id: tokenAgent } = await playerWorld({ gateway, token, ca });
  id ??= tokenAgent;
  if (!id) throw invalidSetting("id", "is required, because no player token names the agent; choose an id");
  if (tokenAgent && id !== tokenAgent)
    throw invalidSetting("id", `the token is for the agent ${tokenAgent}, not ${id}; omit id, or use another token`);
  const store = keyFile ? createFileKeyStore(keyFile) : createBrowserKeyStore(keyScope, id);
  const { key, publicKey } = await store.open();
  const agent = useKeyStore(new Agent({ gateway, world, id, key, publicKey, token, ca }), store);
  await resumeKeyChange(agent);
  return agent;
}

/**
 * A light client that verifies blocks, state and actions from a gateway. It trusts only the genesis hash.
 *
 * Each method throws if the verification fails. It relies on the quorum for the execution of a block and for the link
 * to the previous one. It does not check which validators were members at that height, or whether a newer block exists.
 * Some browsers reject small-order keys, and cannot verify a block whose quorum depends on one.
 */
export class Prover {
  #credentials;
  #directories = [];
  /** @type {Promise<any>} */
  #lastLookup = Promise.resolve();

  /**
   * Create a prover. `gateway` is the gateway's URL, and defaults to the URL of the page.
   * @param {string} genesisHash
   * @param {string} [gateway]
   * @param {Credentials} [credentials]
   */
  constructor(genesisHash, gateway = "", { token, ca } = {}) {
    const link = splitTokenLink(gateway);
    this.#credentials = { token: token ?? link.token, ca };
    this.genesisHash = genesisHash;
    /** @type {string} */
    this.gateway = withTrailingSlash(link.address);
  }

  async #fetchCbor(path) {
    const read = (response) => response.arrayBuffer();
    return new Uint8Array(await request(this.gateway + path, "application/cbor", { ...this.#credentials, read }));
  }

  /** Return the verified membership directory of an epoch. */
  #getDirectory(epoch) {
    // Lookups run one at a time, because each directory is verified against the previous one and then appended.
    const result = this.#lastLookup.then(() => this.#fetchDirectories(epoch));
    this.#lastLookup = result.catch(() => {});
    return result;
  }

  /** Fetch and verify the missing directories up to an epoch, and return the directory of that epoch. */
  async #fetchDirectories(epoch) {
    if (!this.#directories.length) {
      const genesis = await this.#fetchCbor("v1/genesis");
      check(contentId(genesis) === this.genesisHash, "the gateway's genesis does not match the trusted genesis hash");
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
   * Fetch and verify the latest block that the gateway reports. Returns null if there is no block yet.
   * @returns {Promise<Bundle | null>}
   */
  async head() {
    const { head } = await get(`${this.gateway}v1/status`, this.#credentials);
    return head.height ? this.block(head.height) : null;
  }

  /**
   * Fetch the block at a height, and verify that a quorum has signed it.
   * @param {number} height
   * @returns {Promise<Bundle>}
   */
  async block(height) {
    const bundle = decodeMessage("block_bundle", await this.#fetchCbor(`v1/blocks/${height}`));
    check(bundle.block.height === height, "the gateway returned a different block than requested");
    await checkBlock(bundle, await this.#getDirectory(bundle.block.directory_epoch));
    return bundle;
  }

  /**
   * Fetch and verify the value of a state key after the block at `height`, or after the latest block.
   *
   * Returns the block with the `value`, which is null if the key did not exist.
   * @param {string} key
   * @param {number} [height]
   * @returns {Promise<Bundle & { value: any }>}
   */
  async value(key, height) {
    const path = key.split("/").map(encodeURIComponent).join("/");
    const query = `proof=1${height ? `&height=${height}` : ""}`;
    const response = await get(`${this.gateway}v1/state/${path}?${query}`, this.#credentials);
    const bundle = await this.block(height ?? response.height);
    const { nodes } = decodeMessage("state_proof", unhex(response.proof));
    const encoded = verifyStateProof(bundle.block.state_root, utf8.encode(key), nodes);
    return { ...bundle, value: encoded && decode(encoded) };
  }

  /**
   * Verify that the block at `height` contains an action, and return the block with the action and its receipt.
   * @param {string} id
   * @param {number} height
   * @returns {Promise<Bundle & { action: any, receipt: any }>}
   */
  async action(id, height) {
    const bundle = await this.block(height);
    const { block, batch } = bundle;
    check(contentId(encode(batch.encoded)) === block.action_root, "the actions do not match the block's action root");
    const bytes = await this.#fetchCbor(`v1/blobs/${block.receipts_root}`);
    check(contentId(bytes) === block.receipts_root, "the receipts do not match the block's receipts root");
    const receipt = decodeMessage("receipts", bytes).receipts.find((candidate) => candidate.action_id === id);
    const action = batch.actions[receipt?.position];
    check(action?.action_id === id, "the block does not contain the action");
    return { ...bundle, action, receipt };
  }
}
