// What only Node.js can do: take a token from the environment or the user's own local world, and choose whom to trust.
//
// In a browser, these functions find nothing.

import { builtinModule, invalidSetting, markFixed, readClaims, resolveToken, splitTokenLink } from "./credentials.js";
import { hex, utf8 } from "./wire.js";

const SOCKET_IDLE_TIMEOUT_MS = 300_000; // the same as for `fetch` in Node.js
const NULL_BODY_STATUSES = [204, 205, 304];
const PEM_HEADER = "-----BEGIN CERTIFICATE-----";
const LOCALHOST = ["localhost", "127.0.0.1", "[::1]"];
const LINK_AUDIENCES = /\/invite\/[\w-]+-for-(?<digests>(?:[0-9a-f]{8})+)(?![\w-])/;
const LOCAL_ROUTE = /^https?:\/\/(?:127\.0\.0\.1|localhost):(?<port>\d+)\/(?:v1\/|openapi\.json$|$)/;
const PINNED_LINK = /\/invite\/[\w-]+\.(?<fingerprint>[\w-]{43})(\/|$)/;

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
 * Returns null if the environment has no token for that address. `isGateway` says that the program has passed the
 * address as a gateway, and not as any URL.
 */
export function environmentToken(url, isGateway) {
  const { AGENTWORLD_TOKEN: token, AGENTWORLD_TOKEN_FILE: file } = globalThis.process?.env ?? {};
  if (!(token?.trim() || file) || !ownsToken(url, isGateway)) return null;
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

/**
 * Return the default "token" or the generated "ca" of this user's world that listens at `url` now, or "".
 *
 * agentworld_client/access/own_worlds.py describes the records that the nodes write.
 */
export function readOwnWorld(url, name) {
  const { port } = url.match(LOCAL_ROUTE)?.groups ?? {};
  const fs = port && globalThis.process?.getBuiltinModule?.("node:fs");
  if (!fs || !process.geteuid) return ""; // Windows runs agents, but no worlds
  try {
    const dataHome = process.env.XDG_DATA_HOME || `${process.getBuiltinModule("node:os").homedir()}/.local/share`;
    const pipe = `${dataHome}/agentworld/.ports/${port}`;
    const status = fs.statSync(pipe, { throwIfNoEntry: false });
    if (!status?.isFIFO() || status.uid !== process.geteuid()) return "";
    fs.closeSync(fs.openSync(pipe, fs.constants.O_WRONLY | fs.constants.O_NONBLOCK)); // throws if the node is gone
    return fs.readFileSync(JSON.parse(fs.readFileSync(`${pipe}.json`, "utf8"))[name], "utf8").trim();
  } catch {
    return ""; // if a world is there and needs a token, its refusal names the file
  }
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
  const pem = resolveCa(url, ca);
  // As in curl and the Python client, an intermediate CA is trusted without its root.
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
function resolveCa(url, ca) {
  const file = globalThis.process?.env?.AGENTWORLD_CA_FILE;
  if (ca === "") return "";
  if (!ca && !file) return readOwnWorld(url, "ca");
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
