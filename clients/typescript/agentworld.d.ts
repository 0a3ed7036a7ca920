/**
 * The credentials for a gateway with TLS or access control.
 *
 * `token` is a bearer token, or a function that returns the current one and is called for every request. `ca` holds the
 * PEM certificates that are trusted instead of the system's, and works only in Node.js. In Node.js, the defaults are
 * AGENTWORLD_TOKEN or AGENTWORLD_TOKEN_FILE, and AGENTWORLD_CA_FILE. An empty string turns a default off. A gateway
 * address may also be a link that ends with #token=TOKEN. Its token takes precedence over the defaults.
 * @typedef {{ token?: string | (() => string | Promise<string>), ca?: string | Uint8Array }} Credentials
 */
/**
 * Send a GET request to a gateway, and return the parsed JSON. Integers beyond 2^53 become BigInt.
 *
 * Waits out a restart of the gateway. Throws GatewayError if the request fails.
 * @param {string} address
 * @param {AbortSignal | (Credentials & { signal?: AbortSignal })} [options]
 * @returns {Promise<any>}
 */
export function get(address: string, options?: AbortSignal | (Credentials & {
    signal?: AbortSignal;
})): Promise<any>;
/**
 * Return whether the gateway that serves the reads has last reported a stall, so that its data may be out of date.
 * @param {string} gateway
 * @returns {boolean}
 */
export function isStalled(gateway: string): boolean;
/**
 * Fetch the JSON Schemas of a world's actions: the built-in `actions`, and the `modules` with their own actions.
 * @param {Credentials & { gateway?: string, signal?: AbortSignal }} [where]
 * @returns {Promise<any>}
 */
export function description({ gateway, signal, token, ca }?: Credentials & {
    gateway?: string;
    signal?: AbortSignal;
}): Promise<any>;
/**
 * Fetch the public facts about a world, including its id and the description of its rules. Every role may read them.
 *
 * With `after` and `wait`, the gateway waits up to `wait` seconds (at most 30) for a block above that height.
 * @param {Credentials & { gateway?: string, after?: number, wait?: number, signal?: AbortSignal }} [where]
 * @returns {Promise<PlayerWorld>}
 */
export function playerWorld({ gateway, after, wait, signal, token, ca }?: Credentials & {
    gateway?: string;
    after?: number;
    wait?: number;
    signal?: AbortSignal;
}): Promise<PlayerWorld>;
/**
 * Yield the rows of a module's table as [key, row], in key order.
 *
 * `begins` selects the keys with that prefix, and `after` skips the keys up to and including that one. All rows come
 * from the state after a single block: the one at `height`, or the latest.
 * @param {Credentials & {
 *   gateway?: string, module: string, table: string, begins?: string, after?: string, height?: number,
 *   signal?: AbortSignal,
 * }} which
 * @returns {AsyncGenerator<[string, any], void, void>}
 */
export function rows({ gateway, module, table, begins, after, height, signal, token, ca }: Credentials & {
    gateway?: string;
    module: string;
    table: string;
    begins?: string;
    after?: string;
    height?: number;
    signal?: AbortSignal;
}): AsyncGenerator<[string, any], void, void>;
/**
 * A block as `follow` yields it. docs/reference/events.md describes the `events`. Integers beyond 2^53 are BigInt.
 * @typedef {{
 *   height: number, timestamp_ms: number, block_hash: string,
 *   events: { event_id: number, tick: number, kind: string, payload: any, caused_by: string }[],
 *   outcomes: { id: string, actor: string, kind: string, ok: boolean, code: string }[],
 * }} BlockEvents
 */
/**
 * Yield each block exactly once, starting at the height `from` or, by default, at the next block.
 *
 * After a connection failure, the stream resumes where it stopped. `kind` (such as "lake.*,agent.moved") and `agent`
 * filter the events. Throws if the gateway refuses the request, or is unreachable for `patience` milliseconds.
 * Throws AccessDenied if the token is revoked.
 * @param {Credentials & {
 *   gateway?: string, from?: number, kind?: string, agent?: string, signal?: AbortSignal, patience?: number,
 * }} [what]
 * @returns {AsyncGenerator<BlockEvents, void, void>}
 */
export function follow({ gateway, from, kind, agent, signal, patience, token, ca, }?: Credentials & {
    gateway?: string;
    from?: number;
    kind?: string;
    agent?: string;
    signal?: AbortSignal;
    patience?: number;
}): AsyncGenerator<BlockEvents, void, void>;
/**
 * Create an agent whose key is stored. After an interrupted `rekey`, it gets the key that the ledger has.
 *
 * The gateway names the world and, for a player token, the agent's `id`. In Node.js, the key is in `keyFile`. In a
 * browser, it is in IndexedDB. A missing key is generated. Throws GatewayError.
 * @template [Actions=Record<string, Record<string, any>>]
 * @param {Credentials & { gateway?: string, id?: string, keyFile?: string }} [who]
 * @returns {Promise<Agent<Actions>>}
 */
export function connect<Actions = Record<string, Record<string, any>>>({ gateway, id, keyFile, token, ca }?: Credentials & {
    gateway?: string;
    id?: string;
    keyFile?: string;
}): Promise<Agent<Actions>>;
/** @typedef {{ id: string, bytes: Uint8Array }} SignedAction */
/**
 * The outcome of a committed action. `results` holds the values that modules returned for it.
 *
 * The role Player gets no `position`, because it would reveal the actions of other agents.
 * @typedef {{ action_id: string, height: number, position: number, ok: boolean, results?: any }} Receipt
 */
/**
 * An agent that signs actions and submits them to a world.
 *
 * To type-check action kinds and payloads, pass the `Actions` type that `agentworld types typescript` generates.
 * @template [Actions=Record<string, Record<string, any>>]
 */
export class Agent<Actions = Record<string, Record<string, any>>> {
    /**
     * Create an agent. `makeKey` and `readKey` return its `key` (a WebCrypto private key) and 32-byte `publicKey`.
     * @param {Key & Credentials & { world: string, id: string, gateway?: string }} who
     */
    constructor({ world, id, key, publicKey, gateway, token, ca }: Key & Credentials & {
        world: string;
        id: string;
        gateway?: string;
    });
    world: string;
    id: string;
    /** @type {PrivateKey} */
    key: PrivateKey;
    /** @type {Uint8Array} */
    publicKey: Uint8Array;
    /** @type {string} */
    gateway: string;
    /** @type {Credentials} */
    credentials: Credentials;
    nonce: number;
    /**
     * Sign an action without submitting it. It can be submitted at any time within ten minutes, or until `rekey`.
     * @template {keyof Actions & string} Kind
     * @param {Kind} kind
     * @param {Actions[Kind]} payload
     * @returns {Promise<SignedAction>}
     */
    sign<Kind extends keyof Actions & string>(kind: Kind, payload: Actions[Kind]): Promise<SignedAction>;
    /**
     * Submit a signed action, and return its receipt once it is committed.
     *
     * The action is executed at most once, however often it is submitted. Throws ActionNotTaken, OutcomeUnknown or
     * AccessDenied.
     * @param {SignedAction} action
     * @returns {Promise<Receipt>}
     */
    submit(action: SignedAction): Promise<Receipt>;
    /**
     * Sign and submit an action, and return its receipt once it is committed.
     *
     * An agent's actions are executed in the order of the calls, even if the caller does not await them. A payload that
     * violates a module's schema is refused before it is signed. Throws the same errors as `submit`.
     * @template {keyof Actions & string} Kind
     * @param {Kind} kind
     * @param {Actions[Kind]} payload
     * @returns {Promise<Receipt>}
     */
    act<Kind extends keyof Actions & string>(kind: Kind, payload: Actions[Kind]): Promise<Receipt>;
    /**
     * Replace the agent's key. The agent keeps its id, state and rows. This needs protocol version 5.
     *
     * An agent from `connect` generates the new key, and stores it before it submits the change. After a crash at any
     * step, `connect` finds the key that the ledger has. For any other agent, pass a `newKey` that you have stored.
     * Earlier actions are completed first, and later ones are signed with the new key. Throws GatewayError, and the same
     * errors as `act`. It is safe to call it again after an error.
     * @param {Key} [newKey]
     * @returns {Promise<void>}
     */
    rekey(newKey?: Key): Promise<void>;
    /**
     * Leave the world. Throws the same errors as `act`. The agent can rejoin with `agent.register`.
     * @returns {Promise<Receipt>}
     */
    leave(): Promise<Receipt>;
    /**
     * Register the agent at a position, unless it is already registered. The default is a place near the origin.
     *
     * Throws GatewayError, and the same errors as `act`. The `code` is "unauthorized" if the id belongs to another key.
     * @param {[number, number]} [position]
     * @returns {Promise<void>}
     */
    register(position?: [number, number]): Promise<void>;
    /**
     * Fetch the agent's view of the world. Throws GatewayError with the `code` "not_found" if it has never registered.
     * @param {{ signal?: AbortSignal }} [options]
     * @returns {Promise<View>}
     */
    view({ signal }?: {
        signal?: AbortSignal;
    }): Promise<View>;
    /**
     * Yield the rows of a table that the agent may see as [key, row], in key order. `view().tables` lists the tables.
     *
     * `prefix` selects the keys that start with it, and `after` skips the keys up to and including that one. Each page of
     * rows comes from the latest block.
     * @param {string} table
     * @param {{ prefix?: string, after?: string, signal?: AbortSignal }} [options]
     * @returns {AsyncGenerator<[string, any], void, void>}
     */
    rows(table: string, options?: {
        prefix?: string;
        after?: string;
        signal?: AbortSignal;
    }): AsyncGenerator<[string, any], void, void>;
    /**
     * Yield each event that the agent may see exactly once, starting at the height `from` or at the next block.
     *
     * `kind` (such as "lake.*,agent.moved") filters the events. With `follow: false`, the iteration ends at the latest
     * block. Throws if the gateway refuses the request, or is unreachable for `patience` milliseconds.
     * @param {{ from?: number, kind?: string, follow?: boolean, signal?: AbortSignal, patience?: number }} [options]
     * @returns {AsyncGenerator<WorldEvent, void, void>}
     */
    events(options?: {
        from?: number;
        kind?: string;
        follow?: boolean;
        signal?: AbortSignal;
        patience?: number;
    }): AsyncGenerator<WorldEvent, void, void>;
    /**
     * Yield the messages in the agent's mailbox, and then new ones as they arrive, until the agent leaves the world.
     *
     * A message is deleted only after the caller has asked for the next one, so the last messages are delivered again
     * after a crash.
     * @param {{ signal?: AbortSignal }} [options]
     * @returns {AsyncGenerator<Message, void, void>}
     */
    inbox({ signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<Message, void, void>;
    /**
     * Fetch the receipt of one of the agent's own actions. Returns null if the gateway does not know the action.
     * @param {string} actionId
     * @param {{ signal?: AbortSignal }} [options]
     * @returns {Promise<any>}
     */
    receipt(actionId: string, { signal }?: {
        signal?: AbortSignal;
    }): Promise<any>;
}
/**
 * A light client that verifies blocks, state and actions from a gateway. It trusts only the genesis hash.
 *
 * Each method throws if the verification fails. It relies on the quorum for the execution of a block and for the link
 * to the previous one. It does not check which validators were members at that height, or whether a newer block exists.
 * Some browsers reject small-order keys, and cannot verify a block whose quorum depends on one.
 */
export class Prover {
    /**
     * Create a prover. `gateway` is the gateway's URL, and defaults to the URL of the page.
     * @param {string} genesisHash
     * @param {string} [gateway]
     * @param {Credentials} [credentials]
     */
    constructor(genesisHash: string, gateway?: string, { token, ca }?: Credentials);
    genesisHash: string;
    /** @type {string} */
    gateway: string;
    /**
     * Fetch and verify the latest block that the gateway reports. Returns null if there is no block yet.
     * @returns {Promise<Bundle | null>}
     */
    head(): Promise<Bundle | null>;
    /**
     * Fetch the block at a height, and verify that a quorum has signed it.
     * @param {number} height
     * @returns {Promise<Bundle>}
     */
    block(height: number): Promise<Bundle>;
    /**
     * Fetch and verify the value of a state key after the block at `height`, or after the latest block.
     *
     * Returns the block with the `value`, which is null if the key did not exist.
     * @param {string} key
     * @param {number} [height]
     * @returns {Promise<Bundle & { value: any }>}
     */
    value(key: string, height?: number): Promise<Bundle & {
        value: any;
    }>;
    /**
     * Verify that the block at `height` contains an action, and return the block with the action and its receipt.
     * @param {string} id
     * @param {number} height
     * @returns {Promise<Bundle & { action: any, receipt: any }>}
     */
    action(id: string, height: number): Promise<Bundle & {
        action: any;
        receipt: any;
    }>;
    #private;
}
/**
 * The credentials for a gateway with TLS or access control.
 *
 * `token` is a bearer token, or a function that returns the current one and is called for every request. `ca` holds the
 * PEM certificates that are trusted instead of the system's, and works only in Node.js. In Node.js, the defaults are
 * AGENTWORLD_TOKEN or AGENTWORLD_TOKEN_FILE, and AGENTWORLD_CA_FILE. An empty string turns a default off. A gateway
 * address may also be a link that ends with #token=TOKEN. Its token takes precedence over the defaults.
 */
export type Credentials = {
    token?: string | (() => string | Promise<string>);
    ca?: string | Uint8Array;
};
/**
 * A block as `follow` yields it. docs/reference/events.md describes the `events`. Integers beyond 2^53 are BigInt.
 */
export type BlockEvents = {
    height: number;
    timestamp_ms: number;
    block_hash: string;
    events: {
        event_id: number;
        tick: number;
        kind: string;
        payload: any;
        caused_by: string;
    }[];
    outcomes: {
        id: string;
        actor: string;
        kind: string;
        ok: boolean;
        code: string;
    }[];
};
export type PrivateKey = Awaited<ReturnType<typeof crypto.subtle.importKey>>;
/**
 * An agent's key pair. The private `key` is not extractable.
 */
export type Key = {
    key: PrivateKey;
    publicKey: Uint8Array;
};
/**
 * A block with its batch of actions and its certificate of votes. See docs/reference/wire-messages.md for all fields.
 */
export type Bundle = {
    block: {
        world_id: string;
        height: number;
        timestamp_ms: number;
        proposer_id: string;
        state_root: string;
        prev_block_hash: string;
        prev_state_root: string;
        directory_epoch: number;
        [field: string]: any;
    };
    batch: {
        actions: any[];
        [field: string]: any;
    };
    certificate: {
        block_hash: string;
        votes: {
            validator_id: string;
            key_id: string;
        }[];
        [field: string]: any;
    };
};
/**
 * The public facts about a world. `time_ms` is the time of the block at `height`, and `now_ms` the gateway's clock.
 *
 * `agent_id` is present if the token is a player token, and is the only agent that the token may use.
 */
export type PlayerWorld = {
    world_id: string;
    key_scope: string;
    is_fork: boolean;
    rules: number;
    height: number;
    time_ms: number;
    now_ms: number;
    paused: boolean;
    description: any;
    agent_id?: string;
    stalled?: boolean;
};
/**
 * An agent's view of the world after the block at `height`.
 *
 * `views` holds the results of the modules' views, and `states` the state of the modules without a view. `rows` holds
 * the agent's own row of each table, and `tables` names the tables that it may read. `others` is null if a module has
 * a view.
 */
export type View = {
    agent: string;
    height: number;
    time_ms: number;
    active: boolean;
    position: [number, number] | null;
    resources: Record<string, number>;
    views: Record<string, any>;
    failed_views: string[];
    states: Record<string, any>;
    rows: Record<string, any>;
    tables: string[];
    others: {
        count: number;
        nearest: {
            id: string;
            position: [number, number];
        }[];
    } | null;
};
/**
 * An event in the block at the height `tick`. docs/reference/events.md describes the kinds.
 */
export type WorldEvent = {
    event_id: number;
    tick: number;
    kind: string;
    payload: any;
    caused_by: string;
};
/**
 * A message in an agent's mailbox. `sequence` is its number in the mailbox.
 */
export type Message = {
    sequence: number;
    sender: string;
    body: any;
    height: number;
};
export type SignedAction = {
    id: string;
    bytes: Uint8Array;
};
/**
 * The outcome of a committed action. `results` holds the values that modules returned for it.
 *
 * The role Player gets no `position`, because it would reveal the actions of other agents.
 */
export type Receipt = {
    action_id: string;
    height: number;
    position: number;
    ok: boolean;
    results?: any;
};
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
    constructor(message: string, { code, reason }: {
        code: string;
        reason?: string;
    });
    /**
     * The action that was being submitted, if any. Submit it again instead of signing a new one, because an earlier
     * attempt may have arrived while the token was still valid.
     * @type {SignedAction | undefined}
     */
    action: SignedAction | undefined;
}
/** An action was refused and had no effect. `reason` tells some errors with the same `code` apart. */
export class ActionNotTaken extends Error {
    /** @param {string} message @param {string} code @param {string} [reason] */
    constructor(message: string, code: string, reason?: string);
    code: string;
    reason: string;
}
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
    constructor(message: string, { code, retryable, reason, first_height: firstHeight }?: {
        code?: string;
        retryable?: boolean;
        reason?: string;
        first_height?: number;
    });
    code: string;
    retryable: boolean;
    reason: string;
    firstHeight: number | undefined;
}
/**
 * Format the error object of a gateway response as one line of text, as the command line does.
 * @param {{ field?: string, message: string, remedy?: string }} error
 */
export function inWords({ field, message, remedy }: {
    field?: string;
    message: string;
    remedy?: string;
}): string;
/**
 * The gateway did not report the outcome of an action, which may or may not have been executed.
 *
 * It is safe to submit the error's `action` again, because a world executes each action at most once.
 */
export class OutcomeUnknown extends Error {
    /** @param {string} message @param {SignedAction} action */
    constructor(message: string, action: SignedAction);
    action: SignedAction;
}
/**
 * Generate an Ed25519 key pair. `pem` in the result is the private key as the text of a key file.
 * @returns {Promise<Key & { pem: string }>}
 */
export function makeKey(): Promise<Key & {
    pem: string;
}>;
/**
 * Import a key pair from the text of a key file, such as one from `agentworld keys generate`.
 *
 * Throws if the text does not contain a private Ed25519 key.
 * @param {string} pem its text
 * @returns {Promise<Key>}
 */
export function readKey(pem: string): Promise<Key>;
/**
 * Return the content id of `bytes`, which is their BLAKE3 hash in hexadecimal.
 * @param {Uint8Array} bytes
 * @returns {string}
 */
export function contentId(bytes: Uint8Array): string;
/**
 * Decode one CBOR value. Integers beyond 2^53 become BigInt. The float 1.0 and the integer 1 both become the number 1.
 *
 * Throws if the input is truncated, has trailing bytes, or uses tags, indefinite lengths or an invalid float.
 * @param {Uint8Array} bytes
 * @returns {any}
 */
export function decode(bytes: Uint8Array): any;
/**
 * Return the canonical CBOR encoding of a value.
 *
 * The value may be null, a boolean, a number, a BigInt, a string, a Uint8Array, an array, or an object with string keys.
 * A number is encoded as an integer if it is a safe integer, and otherwise as a float. Throws for any other value, for
 * NaN and Infinity, and for a BigInt that does not fit into 64 bits.
 * @param {any} value
 * @returns {Uint8Array}
 */
export function encode(value: any): Uint8Array;
/**
 * Parse JSON without losing precision. Integers beyond 2^53 become BigInt, as in `decode`.
 * @param {string} text
 * @returns {any}
 */
export function fromJson(text: string): any;
/** @type {(bytes: Uint8Array) => string} */
export const hex: (bytes: Uint8Array) => string;
/**
 * Serialize a value as JSON. Unlike `JSON.stringify`, this accepts BigInt and writes it as a number.
 * @param {any} value
 * @returns {string}
 */
export function toJson(value: any): string;
/** @type {(text: string) => Uint8Array} */
export const unhex: (text: string) => Uint8Array;
