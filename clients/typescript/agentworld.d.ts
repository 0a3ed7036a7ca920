/**
 * Returns what an error of the gateway says, as the command line does.
 * @param {{ field?: string, message: string, remedy?: string }} error
 */
export function inWords({ field, message, remedy }: {
    field?: string;
    message: string;
    remedy?: string;
}): string;
/**
 * Returns an answer; numbers beyond 2^53 are BigInt.
 * @param {string} address
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export function get(address: string, signal?: AbortSignal): Promise<any>;
/**
 * Returns what can be done in a world: the `actions` of every world, and its `modules` with theirs, as JSON Schema.
 * @param {{ gateway?: string, signal?: AbortSignal }} [where]
 * @returns {Promise<any>}
 */
export function description({ gateway, signal }?: {
    gateway?: string;
    signal?: AbortSignal;
}): Promise<any>;
/**
 * Yields the rows of a module's table as [key, row], in the order of keys: those whose keys begin so, behind `after`.
 *
 * All are those after one block: the newest, or that of `height`.
 * @param {{
 *   gateway?: string, module: string, table: string, begins?: string, after?: string, height?: number,
 *   signal?: AbortSignal,
 * }} which
 * @returns {AsyncGenerator<[string, any], void, void>}
 */
export function rows({ gateway, module, table, begins, after, height, signal }: {
    gateway?: string;
    module: string;
    table: string;
    begins?: string;
    after?: string;
    height?: number;
    signal?: AbortSignal;
}): AsyncGenerator<[string, any], void, void>;
/**
 * A block as followers get it. `events` are described in docs/events.md; numbers beyond 2^53 are BigInt.
 * @typedef {{
 *   height: number, timestamp_ms: number, block_hash: string,
 *   events: { event_id: number, tick: number, kind: string, payload: any, caused_by: string }[],
 *   outcomes: { id: string, actor: string, kind: string, ok: boolean, code: string }[],
 * }} BlockEvents
 */
/**
 * Yields each block once from a height on, or from the next one on, and goes on after a failure where it was.
 *
 * `kind` ("lake.*,agent.moved") and `agent` leave out other events. Throws when a gateway refuses, or answers nobody for
 * `patience` milliseconds.
 * @param {{
 *   gateway?: string, from?: number, kind?: string, agent?: string, signal?: AbortSignal, patience?: number,
 * }} [what]
 * @returns {AsyncGenerator<BlockEvents, void, void>}
 */
export function follow({ gateway, from, kind, agent, signal, patience }?: {
    gateway?: string;
    from?: number;
    kind?: string;
    agent?: string;
    signal?: AbortSignal;
    patience?: number;
}): AsyncGenerator<BlockEvents, void, void>;
/** An answer of a gateway that is an error, or none; `code` is one of docs/wire-messages.md, or empty. */
export class GatewayError extends Error {
    /** @param {string} says @param {{ code?: string, retryable?: boolean }} [error] */
    constructor(says: string, { code, retryable }?: {
        code?: string;
        retryable?: boolean;
    });
    code: string;
    retryable: boolean;
}
/** An action was refused, and has changed nothing; `code` says why for programs. */
export class ActionNotTaken extends Error {
    /** @param {string} says @param {string} code */
    constructor(says: string, code: string);
    code: string;
}
/** Nobody has said what became of an action: submit the same `action` again, which counts once. */
export class OutcomeUnknown extends Error {
    /** @param {string} says @param {SignedAction} action */
    constructor(says: string, action: SignedAction);
    action: SignedAction;
}
/** @typedef {{ id: string, bytes: Uint8Array }} SignedAction */
/**
 * What became of an action; `results` is what its module answers.
 * @typedef {{ action_id: string, height: number, position: number, ok: boolean, results?: any }} Receipt
 */
/**
 * An agent of a world. With the `Actions` of `agentworld types typescript`, kinds and payloads have types.
 * @template [Actions=Record<string, Record<string, any>>]
 */
export class Agent<Actions = Record<string, Record<string, any>>> {
    /**
     * `key` is a private key of WebCrypto, `publicKey` its 32 bytes: makeKey and readKey return both.
     * @param {Key & { world: string, id: string, gateway?: string }} who
     */
    constructor({ world, id, key, publicKey, gateway }: Key & {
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
    gateway: string;
    nonce: number;
    /**
     * Returns a signed action, which can be submitted at any time within ten minutes.
     * @template {keyof Actions & string} Kind
     * @param {Kind} kind
     * @param {Actions[Kind]} payload
     * @returns {Promise<SignedAction>}
     */
    sign<Kind extends keyof Actions & string>(kind: Kind, payload: Actions[Kind]): Promise<SignedAction>;
    /**
     * Submits a signed action, and returns its receipt when it is in a block. However often this is done, it counts once.
     * Throws ActionNotTaken or OutcomeUnknown.
     * @param {SignedAction} action
     * @returns {Promise<Receipt>}
     */
    submit(action: SignedAction): Promise<Receipt>;
    /**
     * Signs and submits an action. What an agent does counts in this order, also when nobody waits for the answers.
     * What does not fit the schema of a module is refused before it is signed.
     * @template {keyof Actions & string} Kind
     * @param {Kind} kind
     * @param {Actions[Kind]} payload
     * @returns {Promise<Receipt>}
     */
    act<Kind extends keyof Actions & string>(kind: Kind, payload: Actions[Kind]): Promise<Receipt>;
    /**
     * Leaves the world, and throws as `act` does. With `agent.register` the agent comes back.
     * @returns {Promise<Receipt>}
     */
    leave(): Promise<Receipt>;
}
/** Proves what a gateway says. Only the hash of the genesis is trusted. */
export class Prover {
    /**
     * `gateway` is an address, or nothing for that of the page.
     * @param {string} genesisHash
     * @param {string} [gateway]
     */
    constructor(genesisHash: string, gateway?: string);
    genesisHash: string;
    gateway: string;
    /**
     * Returns the newest block that the gateway names, or null before the first.
     * @returns {Promise<Bundle | null>}
     */
    head(): Promise<Bundle | null>;
    /**
     * Returns a block that a quorum has signed.
     * @param {number} height
     * @returns {Promise<Bundle>}
     */
    block(height: number): Promise<Bundle>;
    /**
     * Returns the value of a state key after a block or after the newest one, with the block that proves it. The value is
     * null if there was none.
     * @param {string} key
     * @param {number} [height]
     * @returns {Promise<Bundle & { value: any }>}
     */
    value(key: string, height?: number): Promise<Bundle & {
        value: any;
    }>;
    /**
     * Returns an action of a block with its receipt, and the block that proves them.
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
 * A block as followers get it. `events` are described in docs/events.md; numbers beyond 2^53 are BigInt.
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
 * The key of an agent; its private part cannot be read out of `key`.
 */
export type Key = {
    key: PrivateKey;
    publicKey: Uint8Array;
};
/**
 * A block, its actions, and the votes for it; docs/wire-messages.md describes all fields.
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
export type SignedAction = {
    id: string;
    bytes: Uint8Array;
};
/**
 * What became of an action; `results` is what its module answers.
 */
export type Receipt = {
    action_id: string;
    height: number;
    position: number;
    ok: boolean;
    results?: any;
};
/**
 * Returns a new key, with the text of its file as `pem`.
 * @returns {Promise<Key & { pem: string }>}
 */
export function makeKey(): Promise<Key & {
    pem: string;
}>;
/**
 * Returns the key of a file, such as `agentworld keys generate` makes.
 * @param {string} pem its text
 * @returns {Promise<Key>}
 */
export function readKey(pem: string): Promise<Key>;
/**
 * Returns the content id of bytes: their BLAKE3 in hexadecimal.
 * @param {Uint8Array} bytes
 * @returns {string}
 */
export function contentId(bytes: Uint8Array): string;
/**
 * Returns the value that bytes encode; numbers beyond 2^53 become BigInt. Throws for what is no CBOR of ours.
 * @param {Uint8Array} bytes
 * @returns {any}
 */
export function decode(bytes: Uint8Array): any;
/**
 * Returns the one encoding of a value: null, a boolean, whole number, text, bytes, list, or map with text as keys.
 * @param {any} value
 * @returns {Uint8Array}
 */
export function encode(value: any): Uint8Array;
/**
 * Returns the value of a text in JSON; numbers beyond 2^53 become BigInt, as by `decode`.
 * @param {string} text
 * @returns {any}
 */
export function fromJson(text: string): any;
/** @type {(bytes: Uint8Array) => string} */
export const hex: (bytes: Uint8Array) => string;
/**
 * Returns a value as text in JSON, with BigInt as numbers, which `JSON.stringify` refuses.
 * @param {any} value
 * @returns {string}
 */
export function toJson(value: any): string;
/** @type {(text: string) => Uint8Array} */
export const unhex: (text: string) => Uint8Array;
