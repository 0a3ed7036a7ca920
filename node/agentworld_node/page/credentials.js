// The bearer token and the CA of a request, and their defaults from the environment of Node.js.

import { AccessDenied, GatewayError } from "./errors.js";

const SOCKET_IDLE_TIMEOUT_MS = 300_000; // the same as for `fetch` in Node.js
const NULL_BODY_STATUSES = [204, 205, 304];
const PEM_HEADER = "-----BEGIN CERTIFICATE-----";
const PASTED_PREFIX = /^(authorization:\s*)?bearer\s+/i;

const unquote = (text) => text.trim().replace(/^(["'])(.*)\1$/s, "$2").trim();

/** Return the token of the environment for a request to `url`, or "". A token file is read for every request. */
export function environmentToken(url) {
  const { AGENTWORLD_TOKEN: token, AGENTWORLD_TOKEN_FILE: file } = globalThis.process?.env ?? {};
  // A share link is a credential of its own, and its host must not receive the token of another world.
  if (new URL(url).pathname.includes("/invite/")) return "";
  if (token?.trim() || !file) return token ?? "";
  return readFile(file, "AGENTWORLD_TOKEN_FILE");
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
export async function resolveToken(token) {
  let value;
  try {
    value = (typeof token === "function" ? await token() : token) ?? "";
  } catch (cause) {
    const error = { code: "unauthenticated", reason: "token_unavailable" };
    throw Object.assign(new AccessDenied(`the token is not available: ${cause?.message ?? cause}`, error), { cause });
  }
  const text = typeof value === "string" ? unquote(unquote(value).replace(PASTED_PREFIX, "")) : null;
  if (text !== null && /^[!-~]{0,1024}$/.test(text)) return text;
  const message = "the token must be a string of up to 1024 visible ASCII characters without spaces; copy it again";
  throw new AccessDenied(message, { code: "unauthenticated", reason: "malformed_token" });
}

/** Return the PEM text of the option `ca` or its default, or "" for the system's CAs. Throws GatewayError. */
export function resolveCa(ca) {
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
 * Send a request like `fetch`, but trust only the certificates in `ca`, and never follow a redirect.
 *
 * The `fetch` of Node.js takes a CA only through a package that would become a dependency.
 */
export function fetchWithCa(url, ca, { method, headers, body, signal }) {
  return new Promise((resolve, reject) => {
    // As in curl and the Python client, an intermediate CA is trusted without its root. This needs Node.js 20.18.
    const trust = { ca, rejectUnauthorized: true, allowPartialTrustChain: true };
    const options = { method, headers, signal, ...trust, timeout: SOCKET_IDLE_TIMEOUT_MS };
    const outgoing = builtinModule("node:https", "ca").request(url, options);
    outgoing.on("error", reject).on("timeout", () => outgoing.destroy(new Error("the connection timed out")));
    outgoing.on("response", (incoming) => {
      const { statusCode: status } = incoming;
      try {
        const hasBody = !NULL_BODY_STATUSES.includes(status);
        if (!hasBody) incoming.resume();
        resolve(new Response(hasBody ? ReadableStream.from(incoming) : null, { status }));
      } catch (error) {
        // Response rejects a status above 599. In an event handler, that error would end the process.
        outgoing.destroy(error);
      }
    });
    outgoing.end(body);
  });
}
