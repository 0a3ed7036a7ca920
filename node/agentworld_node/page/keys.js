// Generate agents' signing keys, and read them from the PEM files that all agent-world programs use.
//
// This module runs in browsers and in Node.js.

import { requireEd25519 } from "./wire.js";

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
export async function makeKey() {
  const pem = await exportPem((await makeExtractableKey()).key);
  return { ...(await readKey(pem)), pem };
}

/** Generate a key pair for the web UI, whose user can download it at any time. */
export async function makeExtractableKey() {
  const subtle = await requireEd25519();
  const { privateKey, publicKey } = await subtle.generateKey(ALGORITHM, true, ["sign", "verify"]);
  return { key: privateKey, publicKey: new Uint8Array(await subtle.exportKey("raw", publicKey)) };
}

/** Return an extractable private key as the text of a key file. */
export async function exportPem(key) {
  const pkcs8 = new Uint8Array(await crypto.subtle.exportKey("pkcs8", key));
  const base64Lines = btoa(String.fromCharCode(...pkcs8)).match(/.{1,64}/g)?.join("\n");
  return `-----BEGIN PRIVATE KEY-----\n${base64Lines}\n-----END PRIVATE KEY-----\n`;
}

/**
 * Import a key pair from the text of a key file, such as one from `agentworld keys generate`.
 *
 * Throws if the text does not contain a private Ed25519 key.
 * @param {string} pem its text
 * @returns {Promise<Key>}
 */
export function readKey(pem) {
  return importPem(pem, { isExtractable: false });
}

export async function importPem(pem, { isExtractable }) {
  const throwInvalid = () => {
    throw new Error("the file is not an Ed25519 private key; create a key with `agentworld keys generate`");
  };
  const subtle = await requireEd25519();
  const importKey = (pkcs8, extractable) => subtle.importKey("pkcs8", pkcs8, ALGORITHM, extractable, ["sign"]);
  const [, base64] = pem.match(/-----BEGIN PRIVATE KEY-----([^-]+)-----END PRIVATE KEY-----/) ?? throwInvalid();
  try {
    const pkcs8 = Uint8Array.from(atob(base64.replace(/\s/g, "")), (char) => char.charCodeAt(0));
    // WebCrypto reveals the public key only by exporting the private one, so import an extractable copy first.
    const { x } = /** @type {{ x: string }} */ (await subtle.exportKey("jwk", await importKey(pkcs8, true)));
    const binary = atob(x.replaceAll("-", "+").replaceAll("_", "/"));
    const publicKey = Uint8Array.from(binary, (char) => char.charCodeAt(0));
    return { key: await importKey(pkcs8, isExtractable), publicKey };
  } catch {
    return throwInvalid();
  }
}
