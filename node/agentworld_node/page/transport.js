// HTTP requests to a gateway, with credentials and retries, and the parser for its event streams.

import { environmentToken, fetchWithTrust, resolveToken, resolveTrust, splitTokenLink } from "./credentials.js";
import { AccessDenied, GatewayError, inWords } from "./errors.js";
import { fromJson } from "./wire.js";

const MAX_IDENTICAL_RETRIES = 20; // a request fails after this many retries with the same error
// A proxy's plain 404 may also mean a mistyped URL, so it gets about five seconds until a gateway has responded.
const MAX_UNKNOWN_ROUTE_RETRIES = 6;
const [FIRST_PROXY_DELAY_MS, MAX_PROXY_DELAY_MS] = [250, 1000];
const MIN_PROXY_ERROR_STATUS = 502; // content delivery networks have statuses of their own, such as 521
const NO_ROUTE_TEXT = "404 page not found"; // Traefik's response while a Service has no endpoint
const MAX_KNOWN_GATEWAYS = 256;
// A gateway also returns HTTP 403 for an action with the wrong key. Only these reasons concern the client's token.
const TOKEN_REASONS = [
  "insufficient_role", "internal_route", "player_role", "other_agent", "agent_banned", "claims_mismatch",
];
const CERTIFICATE_ERROR_CODES = /CERT|UNABLE_TO_VERIFY|INVALID_CA|INVALID_PURPOSE/;
export const MIN_BYTES_PER_TIMEOUT = 32 * 1024; // a transfer that is slower than this counts as silent
export const STILL_PENDING = "the action is still pending and may be committed later";

const knownGateways = new Set(); // the base URLs at which a gateway has responded

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Call `operation` with a signal that aborts when `signal` does, or with a GatewayError after `ms` of silence.
 *
 * The second argument of `operation` is a function that it calls with the size of any data that arrives. Each
 * MIN_BYTES_PER_TIMEOUT postpone the deadline by `ms`, but never beyond `ms` from now. AbortSignal.any is not used,
 * because Safari lacks it before 17.4.
 */
export async function withDeadline(ms, signal, operation) {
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
export async function readJson(response, onBytes) {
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

/** Return the absolute `url` of a link, and the `token` for it: the option, the link's, or the environment's. */
export function resolveTarget(link, token) {
  const { address, token: linkToken } = splitTokenLink(link);
  const url = resolveUrl(address);
  if (!/^https?:/.test(url)) {
    const message = `gateway: ${address} is not an HTTP URL; use a URL such as http://127.0.0.1:8080`;
    throw new GatewayError(message, { code: "invalid_field", retryable: false });
  }
  return { url, token: token ?? linkToken ?? (() => environmentToken(url)) };
}

/**
 * Send an HTTP request and return the successful response, or throw GatewayError.
 *
 * An error with `retry_after_ms` is retried after that delay, until it has repeated MAX_IDENTICAL_RETRIES times.
 * So is the error page of a proxy that reaches no gateway. `onRetry` is called with each such error. A denied request
 * is retried once, and only if the token has changed in the meantime.
 */
export async function request(link, accept, { headers = {}, token: tokenOption, ca, onRetry, ...options } = {}) {
  const { url, token } = resolveTarget(link, tokenOption);
  const trust = resolveTrust(url, ca, options.signal);
  let sentToken;
  const attempt = async () => {
    sentToken = await resolveToken(token);
    return send(url, sentToken, trust, { headers: { Accept: accept, ...headers }, ...options });
  };
  for (let [lastMessage, retries, wasDenied] = ["", 0, false]; ; retries++) {
    // A gateway cuts a waiting request when its token expires. The second attempt carries the renewed token, or learns
    // the reason. Any request may be repeated, because an action is executed at most once.
    const response = await attempt().catch((error) => {
      if (options.signal?.aborted || !error.retryable) throw error;
      return attempt();
    });
    if (response.ok) {
      if (knownGateways.size < MAX_KNOWN_GATEWAYS) knownGateways.add(baseOf(url));
      return response;
    }
    const text = await response.text().catch(() => "");
    const { error: gatewayError, status } = parseErrorBody(text);
    // Some proxies respond with an error object too, whose code is the HTTP status.
    const hasGatewayError = gatewayError?.message && typeof gatewayError.code !== "number";
    const isForeign = !hasGatewayError && status !== "pooled";
    const error = isForeign ? describeForeignResponse(response.status, text, url, retries) : gatewayError;
    const denial = parseDenial(response.status, error, url);
    if (denial && (wasDenied || (await resolveToken(token)) === sentToken)) throw denial;
    wasDenied = Boolean(denial);
    if (denial) continue;
    const pendingMessage = status === "pooled" && STILL_PENDING;
    const message = error ? inWords(error) : pendingMessage || `the gateway returned HTTP ${response.status}`;
    // A different message means that the gateway is making progress, and a paused world may stay paused for any length
    // of time. Neither should use up the retries. A proxy that alternates between its error pages shows no progress.
    if (!isForeign && (message !== lastMessage || error?.code === "paused")) [lastMessage, retries] = [message, 0];
    if (!error?.retry_after_ms || retries >= MAX_IDENTICAL_RETRIES) throw new GatewayError(message, error);
    onRetry?.(new GatewayError(message, error));
    await sleep(error.retry_after_ms);
  }
}

/** Return the address of the gateway that a URL of the API belongs to. */
const baseOf = (url) => url.split("/v1/")[0];

function parseErrorBody(text) {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}

/** Return an error object like a gateway's for the response of a proxy or another server, if its cause is clear. */
function describeForeignResponse(httpStatus, text, url, retries) {
  const remedy = "check the URL, and that a gateway is ready behind it (on Kubernetes: kubectl get aw)";
  const retry = { remedy, retry_after_ms: Math.min(FIRST_PROXY_DELAY_MS * 2 ** retries, MAX_PROXY_DELAY_MS) };
  if (httpStatus >= MIN_PROXY_ERROR_STATUS)
    return { message: `HTTP ${httpStatus}: a proxy got no response from a gateway`, ...retry };
  if (httpStatus !== 404) return undefined;
  const message = `HTTP 404 from ${new URL(url).origin}, which is not an agentworld gateway or has no route to one`;
  const isKnown = knownGateways.has(baseOf(url));
  if (text.trim() === NO_ROUTE_TEXT && (isKnown || retries < MAX_UNKNOWN_ROUTE_RETRIES)) return { message, ...retry };
  return { message, remedy, retryable: isKnown };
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
export const concernsCredentials = ({ code, reason }) =>
  code === "unauthenticated" || code === "invalid_signature" || TOKEN_REASONS.includes(reason);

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
export async function* readServerSentEvents(body, onChunk) {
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
