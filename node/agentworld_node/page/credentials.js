// The bearer token and the trusted certificates of a request: from options, from a link, or from the environment.

import { AccessDenied, GatewayError } from "./errors.js";
import { hex, utf8 } from "./wire.js";

const SOCKET_IDLE_TIMEOUT_MS = 300_000; // the same as for `fetch` in Node.js
const NULL_BODY_STATUSES = [204, 205, 304];
const PEM_HEADER = "-----BEGIN CERTIFICATE-----";
const PASTED_PREFIX = /^(authorization:\s*)?bearer\s+/i;
const LOCALHOST = ["localhost", "127.0.0.1", "[::1]"];
const MAX_TOKEN_LENGTH = 8000;
// A path may follow the token, because callers append one to the address of their gateway. Chat programs add escapes.
const TOKEN_LINK = /^(?<base>[^#]*?)\/?(?:#|%23)token(?:=|%3[Dd])(?<token>.*?)(?<path>\/v1\/.*|\/)?$/s;
export const GATEWAY_SEPARATOR = /\s*,\s*(?=https?:\/\/)/i;
const PUNCTUATED_JWT = /^(eyJ[\w-]+\.[\w-]+\.[\w-]+)[.,;:!?)]+$/;
const LINK_AUDIENCES = /\/invite\/[\w-]+-for-(?<digests>(?:[0-9a-f]{8})+)(?![\w-])/;
const PINNED_LINK = /\/invite\/[\w-]+\.(?<fingerprint>[\w-]{43})(\/|$)/;

const unquote = (text) => text.trim().replace(/^(["'])(.*)\1$/s, "$2").trim();

/** Split an address such as URL/#token=TOKEN into the `address` without the token, and the `token` if there is one. */
export function splitTokenLink(address) {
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
export function unescapeToken(token) {
  try {
    return decodeURIComponent(token).replace(PUNCTUATED_JWT, "$1");
  } catch {
    return token; // the token contains a percent sign that is not an escape
  }
}

/** Mark a function that returns a token, so that no request waits for it to return a new one. */
export const markFixed = (getToken) => Object.assign(getToken, { isFixed: true });

/** Return the unverified claims of a JWT, or no claims for any other token. */
export function readClaims(token) {
  try {
    const binary = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
    return JSON.parse(new TextDecoder().decode(Uint8Array.from(binary, (char) => char.charCodeAt(0)))) ?? {};
  } catch {
    return {};
  }
}

/** Return the host, port and path of the gateway in a URL, which may end with a route. */
function locateGateway(url) {
  const { protocol, hostname, port, pathname } = new URL(url);
  const host = LOCALHOST.includes(hostname) ? "localhost" : hostname;
  const path = pathname.replace(/\/(v1\/.*|openapi\.json)?$/s, "");
  return `${host}:${port || (protocol === "https:" ? 443 : 80)}${path}`;
}

/** Return whether `url` is at a gateway, or at its form with TLS. A proxy can serve other worlds at other paths. */
function isAtGateway(url, gateway) {
  const address = gateway.includes("//") ? gateway : `http://${gateway}`;
  if (!URL.canParse(address) || (/^https:/i.test(address) && !url.startsWith("https:"))) return false;
  return locateGateway(address) === locateGateway(url);
}

const namedGateways = new Set(["http://127.0.0.1:8080"]); // the default, and those that the program has passed as one

/**
 * Return whether the environment's token belongs to the server at `url`. Any other server could use it in its world.
 *
 * It belongs to the addresses in AGENTWORLD_GATEWAY, or else to those that the program has passed as a `gateway`.
 */
function ownsToken(url, isGateway) {
  const given = globalThis.process.env.AGENTWORLD_GATEWAY?.trim();
  if (given) return given.split(",").some((link) => isAtGateway(url, splitTokenLink(link.trim()).address));
  if (isGateway) namedGateways.add(url.replace(/\/v1\/.*/s, ""));
  return isGateway || [...namedGateways].some((gateway) => isAtGateway(url, gateway));
}

/**
 * Return a function that returns the environment's token for `url`, or "". It reads a token file at every call.
 *
 * `isGateway` says that the program has passed the address as a gateway, and not as any URL.
 */
export function environmentToken(url, isGateway) {
  const { AGENTWORLD_TOKEN: token, AGENTWORLD_TOKEN_FILE: file } = globalThis.process?.env ?? {};
  if (!(token || file) || !ownsToken(url, isGateway)) return markFixed(() => "");
  const usesFile = Boolean(file) && !token?.trim();
  const read = () => (usesFile ? readFile(file, "AGENTWORLD_TOKEN_FILE") : (token ?? ""));
  const { pathname } = new URL(url);
  let getToken = read;
  // A share link is a credential of its own, and its host must not receive the token of another world by accident.
  if (pathname.includes("/invite/")) {
    const digests = pathname.match(LINK_AUDIENCES)?.groups?.digests.match(/.{8}/g);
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
export function builtinModule(name, setting) {
  if (typeof globalThis.process?.getBuiltinModule === "function") return process.getBuiltinModule(name);
  throw invalidSetting(setting, "works only in Node.js 20.16, 22.3 and later; remove it, or upgrade Node.js");
}

export const invalidSetting = (setting, problem) =>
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
export function resolveTrust(url, ca, signal) {
  if (!url.startsWith("https:")) return null;
  const { fingerprint } = new URL(url).pathname.match(PINNED_LINK)?.groups ?? {};
  if (fingerprint && typeof globalThis.process?.getBuiltinModule === "function")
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
export function fetchWithTrust(url, trust, { method, headers, body, signal }) {
  return new Promise((resolve, reject) => {
    const options = { method, headers, signal, ...trust, timeout: SOCKET_IDLE_TIMEOUT_MS };
    const outgoing = builtinModule("node:https", "ca").request(url, options);
    outgoing.on("error", reject).on("timeout", () => outgoing.destroy(new Error("the connection timed out")));
    outgoing.on("response", (incoming) => {
      const { statusCode: status } = incoming;
      try {
        const hasBody = !NULL_BODY_STATUSES.includes(status);
        if (!hasBody) incoming.resume();
        // @ts-expect-error: Node.js has ReadableStream.from, but the types of the DOM lack it
        resolve(new Response(hasBody ? ReadableStream.from(incoming) : null, { status, headers: incoming.headers }));
      } catch (error) {
        // Response rejects a status above 599. In an event handler, that error would end the process.
        outgoing.destroy(error);
      }
    });
    outgoing.end(body);
  });
}
