// Decide whether and when a failed request is repeated, and wait for the renewal of a rejected token.

import { readClaims, resolveToken } from "./credentials.js";

export const PATIENCE_MS = 300_000; // long enough for a world to restart, as in the Python client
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
// Requests for localhost go to 127.0.0.1 while the user's own world listens there.
const baseOf = (url) => url.split("/v1/")[0].replace("//localhost:", "//127.0.0.1:");
export const isKnownGateway = (url) => knownGateways.has(baseOf(url));

export function rememberGateway(url) {
  knownGateways.delete(baseOf(url));
  knownGateways.add(baseOf(url));
  if (knownGateways.size > MAX_KNOWN_GATEWAYS) knownGateways.delete(knownGateways.values().next().value);
}

/** Wait for `ms`, or until the optional `signal` aborts. */
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve(undefined);
    };
    const timer = setTimeout(wake, ms);
    signal?.addEventListener("abort", wake);
  });
}

/** The retries of one request. `patience` counts from the first failure. */
export class Retries {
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
export async function awaitNewToken(token, sentToken, { denial, url, signal }) {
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
