// The world to which this page's tokens belong.
//
// Local worlds and port forwards follow each other at one address. The gateway therefore writes its world's realm into
// the page, and tokens are stored under it. An open page asks for the realm again before it sends a token, whenever it
// has lost touch with its gateway.

import { request } from "./transport.js";

const REALM = document.querySelector('meta[name="realm"]').content;
const REALM_HEADER = "Agentworld-Realm";
const CHECK_TIMEOUT_MS = 15_000;

/** The part of a storage key that names the world. A reverse proxy can serve several links under one origin. */
export const STORAGE_SCOPE = `${location.pathname} ${REALM}`;

// The Back button and a restored session can take the page from the cache, without asking the gateway.
let isInTouch = performance.getEntriesByType("navigation")[0]?.type !== "back_forward" && !document.wasDiscarded;
let check = null; // the request in progress, which concurrent callers share

/** Record that another world may have taken the gateway's address. */
export function loseTouch() {
  isInTouch = false;
}

/** Return whether the address still serves this page's world. Throws GatewayError if there is no answer. */
export async function isSameWorld() {
  if (isInTouch && !document.hidden) return true; // a hidden tab has no event stream that would break
  check ??= fetchRealm().finally(() => (check = null));
  isInTouch = (await check) === REALM;
  return isInTouch;
}

async function fetchRealm() {
  const options = { token: "", patience: 0, timeoutMs: CHECK_TIMEOUT_MS };
  const response = await request(location.origin + location.pathname, "text/html", options);
  await response.body.cancel();
  return response.headers.get(REALM_HEADER);
}

document.addEventListener("visibilitychange", loseTouch);
