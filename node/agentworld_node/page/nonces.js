// Allocate an agent's nonces, and sign an action again if another program has used its nonce.
//
// The conditions are those of the Python client. A gateway must have refused the nonce, and the state must confirm that
// it is spent, so that the original can never be executed. No later action of this agent may have been executed,
// because the two would then run in reverse order. The new action replaces the original, even if the caller submits the
// original again.

import { readRecord } from "./player.js";
import { sleep } from "./retries.js";
import { signAction } from "./wire.js";

// New nonces start far beyond the other program's, or the two would take single nonces out of each other's runs.
const [NONCE_SKIP, NONCE_SPREAD] = [8192, 2 ** 24];
const UNDECIDED_DELAY_MS = 100;

/**
 * Allocate the agent's next nonce, and return the arguments for `signAction`.
 *
 * A nonce from the clock lets several programs take turns as one agent. An action that `followsPending` one gets the
 * next number instead, so that the leader notices if the earlier action is delayed between the nodes, and waits for it.
 */
export function prepareAction(agent, kind, payload, { followsPending = false } = {}) {
  const { world, id, key, publicKey } = agent;
  const time = Date.now();
  agent.nonce++; // this may be a BigInt
  if (!followsPending && agent.nonce < time * 1000) agent.nonce = time * 1000;
  return { world, actor: id, kind, payload, nonce: agent.nonce, time, key, publicKey };
}

/**
 * The actions that one agent has signed.
 *
 * All versions of an action share a draft. It has the latest `action` with its `fields`, the first nonce as its `rank`,
 * and the number of `deliveries` that may have reached a mempool.
 */
export class Drafts {
  #agent;
  #drafts = new WeakMap();
  #executedRank = 0;

  constructor(agent) {
    this.#agent = agent;
  }

  async sign(fields, draft = { rank: fields.nonce }) {
    const action = await signAction(fields);
    this.#drafts.set(action, Object.assign(draft, { action, fields, deliveries: 0 }));
    return action;
  }

  /** Return the draft of an action. That of a copy or of another agent's action has no `fields`. */
  find(action) {
    return this.#drafts.get(action) ?? { action, rank: 0, deliveries: 0 };
  }

  /** Record that an action has been executed, or may have been. */
  noteExecuted({ rank }) {
    if (rank > this.#executedRank) this.#executedRank = rank;
  }

  maySignAgain({ fields, rank }) {
    return Boolean(fields) && rank >= this.#executedRank;
  }

  /** Sign refused actions again in order. Leave them unchanged, to be resent, while any of them may yet be executed. */
  async renew(refused) {
    const agent = this.#agent;
    const stale = refused.filter(({ action, draft }) => action === draft.action);
    const record = await readRecord(agent, refused[0].draft.fields);
    // If the key has been replaced, the next attempt reports that.
    const isSpent = ({ draft, refusal }) => record && !refusal.error?.waiting && draft.fields.nonce < record.next_nonce;
    if (!record || !stale.every(isSpent)) return sleep(UNDECIDED_DELAY_MS);
    const highestUsed = BigInt(record.next_nonce) - 1n;
    if (highestUsed > agent.nonce) {
      const [now, lowest] = [Date.now() * 1000, highestUsed + BigInt(NONCE_SKIP)];
      const start = now > lowest ? now : lowest + BigInt(now % NONCE_SPREAD);
      agent.nonce = start < Number.MAX_SAFE_INTEGER - 2 ** 40 ? Number(start) : start;
    }
    for (const draft of new Set(stale.map((entry) => entry.draft)))
      await this.sign({ ...draft.fields, nonce: ++agent.nonce }, draft);
  }
}
