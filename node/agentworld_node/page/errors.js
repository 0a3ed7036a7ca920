// The errors that the gateway client throws.

/**
 * The gateway returned an error, or could not be reached.
 *
 * `code` is an error code from docs/reference/wire-messages.md, or "" if the response had none. `reason` tells some
 * errors with the same code apart. For the reason "history_pruned", `firstHeight` is the first available block.
 */
export class GatewayError extends Error {
  /**
   * @param {string} message
   * @param {{ code?: string, retryable?: boolean, reason?: string, first_height?: number }} [error]
   */
  constructor(message, { code = "", retryable = true, reason = "", first_height: firstHeight } = {}) {
    super(message);
    this.code = code;
    this.retryable = retryable;
    this.reason = reason;
    if (firstHeight !== undefined) this.firstHeight = firstHeight;
  }
}

/**
 * The request needs a token (`code` is "unauthenticated", HTTP 401) or another role ("unauthorized", HTTP 403).
 *
 * `reason` names the cause, such as "missing_token", "invalid_token" or "insufficient_role". docs/reference/http-api.md
 * lists them. It is "" if a proxy has denied the request. With "malformed_token" or "token_unavailable", no request was
 * sent: the token is not a string of visible ASCII characters, or it could not be read (see `cause`).
 *
 * A denied request is repeated once if the token has changed, or if a token file or function renews it in time.
 */
export class AccessDenied extends GatewayError {
  /** @param {string} message @param {{ code: string, reason?: string }} error */
  constructor(message, { code, reason = "" }) {
    super(message, { code, reason, retryable: false });
    /**
     * The action that was being submitted, if any. Submit it again instead of signing a new one, because an earlier
     * attempt may have arrived while the token was still valid.
     * @type {import("./client.js").SignedAction | undefined}
     */
    this.action = undefined;
  }
}

/** An action was refused and had no effect. `reason` tells some errors with the same `code` apart. */
export class ActionNotTaken extends Error {
  /** @param {string} message @param {string} code @param {string} [reason] */
  constructor(message, code, reason = "") {
    super(message);
    this.code = code;
    this.reason = reason;
  }
}

/**
 * The gateway did not report the outcome of an action, which may or may not have been executed.
 *
 * It is safe to submit the error's `action` again, because a world executes each action at most once.
 */
export class OutcomeUnknown extends Error {
  /** @param {string} message @param {import("./client.js").SignedAction} action */
  constructor(message, action) {
    super(message);
    this.action = action;
  }
}

/**
 * Format the error object of a gateway response as one line of text, as the command line does.
 * @param {{ field?: string, message: string, remedy?: string }} error
 */
export function inWords({ field, message, remedy }) {
  return `${field ? `${field}: ` : ""}${message}${remedy ? `; ${remedy}` : ""}`;
}
