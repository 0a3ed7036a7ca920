// Deterministic CBOR, BLAKE3, and signed actions, as docs/wire.md describes them. Runs in browsers and in Node.js.

/** @type {(bytes: Uint8Array) => string} */
export const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
/** @type {(text: string) => Uint8Array} */
export const unhex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
export const utf8 = new TextEncoder();
const text8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Returns the one encoding of a value: null, a boolean, whole number, text, bytes, list, or map with text as keys.
 * @param {any} value
 * @returns {Uint8Array}
 */
export function encode(value) {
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
export function decode(bytes) {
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
export function fromJson(text) {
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
export function toJson(value) {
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
export function contentId(bytes) {
  const out = new DataView(new ArrayBuffer(32));
  hashed(bytes, 0, ROOT).forEach((word, i) => out.setUint32(4 * i, word, true));
  return hex(new Uint8Array(out.buffer));
}

/** What signs and checks is not there: the message says what has it. */
export class CannotSign extends Error {}

/** @type {Promise<typeof crypto.subtle> | undefined} */
let tried;

/** Returns what signs and checks; throws CannotSign. */
export const signing = () => (tried ??= findSigning());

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
export async function signedAction({ world, actor, kind, payload, nonce, time, key, publicKey }) {
  const body = encode(payload);
  const none = new Uint8Array();
  const message = (id, signature) =>
    encode([1, world, id, actor, kind, body, contentId(body), nonce, time, signature, publicKey]);
  const id = contentId(message("", none));
  const signed = Uint8Array.of(...utf8.encode(`agentworld/v1/action/${world}`), 0, ...message(id, none));
  return { id, bytes: message(id, new Uint8Array(await (await signing()).sign("Ed25519", key, signed))) };
}
