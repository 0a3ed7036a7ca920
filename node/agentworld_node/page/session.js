// The token of this tab, and the requests that carry it. Every request of the page to its gateway goes through here.
//
// The token is kept in sessionStorage, so it survives a reload and ends with the tab. Once the gateway has rejected it,
// the session is locked: requests fail without being sent, until the user signs in again.

import { AccessDenied, fromJson } from "./client.js";
import { resolveToken } from "./credentials.js";
import { request } from "./transport.js";

// A reverse proxy can serve several worlds under one origin.
const STORAGE_KEY = `agent-world token ${location.pathname}`;
// The token may be combined with a block or a comparison, as in #300&token=TOKEN or #token=TOKEN&45-300.
const TOKEN_FRAGMENT = /^#(?:(?<before>.*?)&)?token=(?<token>.*?)(?:&(?<after>\d+(?:-\d+)?))?$/;
const PERMISSION_HEADER = "Agentworld-May";
const SIGN_IN_REASONS = ["missing_token", "invalid_token", "malformed_token"];
const SIGN_IN_TIMEOUT_MS = 15_000;

export const session = {
  denial: null, // the AccessDenied that has locked the session
  acceptsTokens: false, // whether the world has access control
  isGuest: false, // whether the page was opened with a link from `agentworld share`
  isReadOnly: false, // whether the token, the share link or the anonymous role only allows reading
  isPlayer: null, // whether the role is Player, which may read only through the player API; null until it is known
};

/** Emits "change" when `session` has changed, and "signin" when the page must reconnect with another token. */
export const sessionEvents = new EventTarget();
const emit = (type) => sessionEvents.dispatchEvent(new Event(type));

let unstoredToken = null; // the token, if the browser blocks sessionStorage

/** Return the token of this tab, or "". */
export function currentToken() {
  try {
    return unstoredToken ?? sessionStorage.getItem(STORAGE_KEY) ?? "";
  } catch {
    return ""; // the browser blocks sessionStorage, and the user has not signed in yet
  }
}

function storeToken(token) {
  try {
    if (token) sessionStorage.setItem(STORAGE_KEY, token);
    else sessionStorage.removeItem(STORAGE_KEY);
    unstoredToken = null;
  } catch {
    unstoredToken = token;
  }
}

/** The options that make the client library use the token of this tab. */
export const credentials = { token: currentToken };

/** Run a request that uses `credentials`, and return its result. Lock the session if the token is rejected. */
export async function inSession(sendRequest) {
  if (session.denial) throw session.denial;
  try {
    return await sendRequest();
  } catch (error) {
    if (error instanceof AccessDenied && SIGN_IN_REASONS.includes(error.reason) && !session.denial) {
      session.denial = error;
      storeToken("");
      emit("change");
    }
    throw error;
  }
}

/** Send a request with the token and return the successful response. */
export async function send(path, accept, signal) {
  const token = currentToken();
  const response = await inSession(() => request(path, accept, { ...credentials, signal }));
  // If the user has signed in meanwhile, the headers describe the previous token.
  if (token === currentToken()) await readRole(response.headers);
  return response;
}

/** Send a GET request with the token, and return the parsed JSON. */
export const get = async (path, signal) => fromJson(await (await send(path, "application/json", signal)).text());

/** Update `session` from the headers of a successful response. */
async function readRole(headers) {
  const permission = headers.get(PERMISSION_HEADER);
  const isPlayer = permission === "player";
  if (session.isPlayer !== null && session.isPlayer !== isPlayer) {
    // Players and operators get different pages, and no data of the previous role may stay on the screen.
    location.reload();
    await new Promise(() => {}); // the caller must not continue with requests for the previous role
  }
  const acceptsTokens = permission !== null && headers.has("WWW-Authenticate");
  const isGuest = permission !== null && !acceptsTokens;
  const role = { acceptsTokens, isGuest, isPlayer, isReadOnly: permission === "look" };
  if (Object.keys(role).every((key) => session[key] === role[key])) return;
  Object.assign(session, role);
  emit("change");
}

/** Return whether a client with this token, or with "" for none, may act. Throws if it may not even read. */
export async function checkToken(token) {
  const signal = AbortSignal.timeout(SIGN_IN_TIMEOUT_MS);
  const response = await request("v1/player/world", "application/json", { token, signal });
  await response.text();
  return response.headers.get(PERMISSION_HEADER) !== "look";
}

/**
 * Use a token from now on, or none if it is "", and return whether it allows acting.
 *
 * If the gateway rejects the token, this throws and keeps the previous one.
 */
export async function signIn(text) {
  const token = await resolveToken(text);
  const mayAct = await checkToken(token);
  useToken(token);
  return mayAct;
}

function useToken(token) {
  storeToken(token);
  session.denial = null;
  emit("change");
  emit("signin");
}

/** Forget the token, and reload the page so that nothing of the world stays on the screen. */
export function signOut() {
  storeToken("");
  location.reload();
}

/** Sign in with the token in the URL fragment, and remove it from the address bar and the tab's history. */
function takeTokenFromLink() {
  const { before, token, after } = location.hash.match(TOKEN_FRAGMENT)?.groups ?? {};
  if (token === undefined) return;
  const heights = before || after;
  history.replaceState(null, "", location.pathname + location.search + (heights ? `#${heights}` : ""));
  try {
    useToken(decodeURIComponent(token));
  } catch {
    useToken(token); // the token contains a percent sign that is not an escape
  }
}

takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink);
