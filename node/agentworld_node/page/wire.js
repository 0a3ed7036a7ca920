// Wire format primitives: deterministic CBOR, JSON with 64-bit integers, BLAKE3, and action signing.
//
// The formats are specified in docs/reference/wire-format.md. This module runs in browsers and in Node.js.

import { createOrderedObject, isIntegerKey, withKeysInOrder } from "./order.js";

/** @type {(bytes: Uint8Array) => string} */
export const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
/** @type {(text: string) => Uint8Array} */
export const unhex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
export const utf8 = new TextEncoder();
const utf8Decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Return the canonical CBOR encoding of a value, with sorted keys, as an action's payload needs it.
 *
 * The value may be null, a boolean, a number, a BigInt, a string, a Uint8Array, an array, or an object with string keys.
 * A number is encoded as an integer if it is a safe integer, and otherwise as a float. Throws for any other value, for
 * NaN and Infinity, and for a BigInt that does not fit into 64 bits.
 * @param {any} value
 * @returns {Uint8Array}
 */
export function encode(value) {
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
const TUPLE_TAG = 42837;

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
 * A tuple becomes an array, and `entries` returns a map in its order. To hash a value, use the bytes that it came in.
 * Throws if the input is truncated, has trailing bytes, or uses another tag, indefinite lengths or an invalid float.
 * @param {Uint8Array} bytes
 * @returns {any}
 */
export function decode(bytes) {
  let offset = 0;
  const readBytes = (length) => {
    if (offset + length > bytes.length) throw new RangeError("unexpected end of CBOR data");
    return bytes.subarray(offset, (offset += length));
  };
  const readValue = () => {
    const [initialByte] = readBytes(1);
    const major = initialByte >> 5;
    let /** @type {any} */ argument = initialByte & 31; // a number, or a BigInt beyond 2^53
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
    if (major === 6 && argument === TUPLE_TAG && bytes[offset] >> 5 === 4) return readValue();
    if (major === 6 || argument > bytes.length) throw new TypeError("unsupported CBOR value");
    if (major === 4) return Array.from({ length: argument }, readValue);
    return createOrderedObject(Array.from({ length: argument }, () => [readValue(), readValue()]));
  };
  const value = readValue();
  if (offset < bytes.length) throw new RangeError("trailing bytes after the CBOR value");
  return value;
}

// JSON.parse and JSON.stringify cannot handle BigInt, so large integers pass through them as strings with this prefix.
// The prefix is random, so that a string from another source is not mistaken for such an integer.
const BIGINT_MARKER = `${Math.random()} `;
// A key that looks like an integer passes through JSON.parse with this prefix, so that it keeps its position.
const KEY_MARKER = `key ${BIGINT_MARKER}`;
const JSON_TOKEN = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|[^\s"[\]{}:,]+/g;

/** Add the marker to a token of JSON if it is a large integer, or a key that looks like an integer. */
function markToken(token, string, colon) {
  if (colon) return isIntegerKey(string.slice(1, -1)) ? `"${KEY_MARKER}${token.slice(1)}` : token;
  return /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${BIGINT_MARKER}${token}"` : token;
}

function removeMarkers(_, value) {
  if (typeof value === "string")
    return value.startsWith(BIGINT_MARKER) ? BigInt(value.slice(BIGINT_MARKER.length)) : value;
  if (value === null || typeof value !== "object" || Array.isArray(value)) return value;
  if (!Object.keys(value).some((key) => key.startsWith(KEY_MARKER))) return value;
  return createOrderedObject(Object.entries(value).map(([key, item]) => [key.replace(KEY_MARKER, ""), item]));
}

/**
 * Parse JSON without losing precision or order. As in `decode`, integers beyond 2^53 become BigInt, and `entries`
 * returns an object in its order.
 * @param {string} text
 * @returns {any}
 */
export function fromJson(text) {
  // Most text needs no markers. Nonces are common and have 16 digits, so the pattern lets 16-digit numbers pass unless
  // they start with 9: all others are below 2^53.
  const needsMarkers = /(^|[\s:,[-])(9|\d\d)\d{15}/.test(text) || /"\d+"\s*:/.test(text);
  return needsMarkers ? JSON.parse(text.replace(JSON_TOKEN, markToken), removeMarkers) : JSON.parse(text);
}

/**
 * Serialize a value as JSON. Unlike `JSON.stringify`, this writes BigInt as a number, and keys as `entries` does.
 * @param {any} value
 * @returns {string}
 */
export function toJson(value) {
  const replace = (_, item) => (typeof item === "bigint" ? `${BIGINT_MARKER}${item}` : withKeysInOrder(item));
  const text = JSON.stringify(value, replace);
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
  /** @type {number[] | Uint32Array} */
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
export function contentId(bytes) {
  const out = new DataView(new ArrayBuffer(32));
  hashSubtree(bytes, 0, ROOT).forEach((word, i) => out.setUint32(4 * i, word, true));
  return hex(new Uint8Array(out.buffer));
}

/** Ed25519 is not available in this environment. The message tells the user where it is. */
export class CannotSign extends Error {}

/** @type {Promise<typeof crypto.subtle> | undefined} */
let ed25519Probe;

/** Return WebCrypto's `subtle` interface, or reject with CannotSign if it does not support Ed25519. */
export const requireEd25519 = () => (ed25519Probe ??= probeEd25519());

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
export async function signAction({ world, actor, kind, payload, nonce, time, key, publicKey }) {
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
