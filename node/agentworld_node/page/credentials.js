// The bearer token of a request, from an option or from a link.

import { AccessDenied, GatewayError } from "./errors.js";

const PASTED_PREFIX = /^(authorization:\s*)?bearer\s+/i;
const MAX_TOKEN_LENGTH = 8000;
// A path may follow the token, because callers append one to the address of their gateway. Chat programs add escapes.
const TOKEN_LINK = /^(?<base>[^#]*?)\/?(?:#|%23)token(?:=|%3[Dd])(?<token>.*?)(?<path>\/v1\/.*|\/)?$/s;
export const GATEWAY_SEPARATOR = /\s*,\s*(?=https?:\/\/)/i;
const PUNCTUATED_JWT = /^(eyJ[\w-]+\.[\w-]+\.[\w-]+)[.,;:!?)]+$/;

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

/** Return a module of Node.js. Unlike an import, this does not break the bundlers that build for a browser. */
export function builtinModule(name, setting) {
  if (typeof globalThis.process?.getBuiltinModule === "function") return process.getBuiltinModule(name);
  throw invalidSetting(setting, "works only in Node.js; remove it");
}

export const invalidSetting = (setting, problem) =>
  new GatewayError(`${setting}: ${problem}`, { code: "invalid_field", retryable: false });

/**
 * Return a token, or the result of a function for it, without the whitespace, quotes and "Bearer " that pasting adds.
 *
 * Returns "" if there is no token. Throws AccessDenied if the token is unusable.
 */
export async function resolveToken(token) {
  if (token?.confirm) await token.confirm(); // the page checks that the gateway still serves the token's world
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
