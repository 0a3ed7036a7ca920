// The keys that agents sign with, and their files, which all programs of agent-world read. Runs in Node.js, too.

import { requireEd25519 } from "./wire.js";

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
export async function makeKey() {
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
export async function readKey(pem) {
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
