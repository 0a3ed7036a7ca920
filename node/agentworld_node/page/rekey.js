// Replace an agent's key in a way that survives a crash at any step.
//
// The new key is stored beside the old one before the change is submitted, so the store always has the key that the
// ledger has. Which one that is, is found by signing a request with each. A store has these methods:
//
// - open(): return the key in use, and create it if there is none.
// - list(): return all keys. None is ever deleted.
// - stage(): store a new key durably, and return it.
// - promote(key): make a stored key the one in use.

import { invalidSetting } from "./credentials.js";
import { ActionNotTaken } from "./errors.js";
import { prepareAction } from "./nonces.js";
import { keyRecoveries, readPlayerRoute, readRecord } from "./player.js";
import { holdNewActions, signDraft, submitAndWait } from "./submission.js";
import { encode, hex, requireEd25519, utf8 } from "./wire.js";

/** The first protocol version in which a key can be replaced. */
export const AGENT_KEYS_VERSION = 5;

const keyStores = new WeakMap();
const hasPublicKey = (holder, publicKey) => hex(holder.publicKey) === hex(publicKey);

/** Keep an agent's keys in a store, and return the agent. */
export function useKeyStore(agent, store) {
  keyStores.set(agent, store);
  keyRecoveries.set(agent, (rejectedKey) => recoverKey(agent, rejectedKey));
  return agent;
}

/** Switch an agent from a rejected public key to the stored key that the ledger has. Return whether there is one. */
async function recoverKey(agent, rejectedKey) {
  if (hasPublicKey(agent, rejectedKey)) await findStoredKey(agent);
  return !hasPublicKey(agent, rejectedKey);
}

/** Switch an agent to the stored key that the ledger has. Return the agent's record, or null if no key fits. */
async function findStoredKey(agent) {
  const record = await readRecord(agent, agent);
  if (record) return record;
  for (const candidate of await keyStores.get(agent).list()) {
    const candidateRecord = await readRecord(agent, candidate);
    if (!candidateRecord) continue;
    await switchKey(agent, candidate);
    return candidateRecord;
  }
  return null;
}

async function switchKey(agent, { key, publicKey }) {
  await keyStores.get(agent).promote({ key, publicKey });
  holdNewActions(agent); // or they could overtake the actions that must be signed again
  Object.assign(agent, { key, publicKey });
}

/** Complete a key change that the ledger has executed. The key of any other interrupted change stays unused. */
export async function resumeKeyChange(agent) {
  if ((await keyStores.get(agent).list()).length > 1) await findStoredKey(agent);
}

/** Return the error for an id that belongs to another key. It offers only a new key, which no thief has. */
export function createWrongKeyError(id, newPublicKey) {
  const key = newPublicKey ? `the public key ${hex(newPublicKey)}` : "the new public key that rekey() reports";
  const assignment = `assign ${key} to it with an AgentKey resource`;
  const keyFile = `use the agent's key file (in the web UI where it joined: Key, then "Download key")`;
  const remedy = `${keyFile}. If that key is lost or stolen, ask the world's administrator to ${assignment}`;
  return new ActionNotTaken(`${id} is registered with a different key; ${remedy}`, "unauthorized");
}

/** Replace an agent's key with one from its store, or with `newKey`. No other action of it may be in flight. */
export async function replaceKey(agent, newKey) {
  const { rules } = await readPlayerRoute(agent.gateway, "world", {}, agent.credentials);
  if (rules < AGENT_KEYS_VERSION) {
    const cause = `replacing a key needs protocol version ${AGENT_KEYS_VERSION}, and this world has version ${rules}`;
    const remedy = `ask its administrator to upgrade it by setting spec.governance.rules to ${AGENT_KEYS_VERSION}`;
    throw new ActionNotTaken(`${cause}; ${remedy}`, "unsupported");
  }
  const hasOwnStore = keyStores.has(agent) && !keyStores.get(agent).isCallers;
  if (hasOwnStore && newKey) throw invalidSetting("newKey", "an agent from connect stores a key of its own; omit it");
  if (!hasOwnStore && !newKey)
    throw invalidSetting("newKey", "is required; pass a key that you have stored, or create the agent with connect");
  if (newKey) useKeyStore(agent, createCallerKeyStore(newKey, keyStores.get(agent)?.list() ?? []));
  const record = await findStoredKey(agent);
  if (record?.status === "unregistered") throw new ActionNotTaken(`${agent.id} is not registered yet`, "not_found");
  const next = await keyStores.get(agent).stage();
  // The old key is lost or stolen, so the administrator must be shown the new one.
  if (!record) throw createWrongKeyError(agent.id, next.publicKey);
  if (!hasPublicKey(agent, next.publicKey)) await submitKeyChange(agent, next);
}

/** Return a store for keys that the caller has stored. */
const createCallerKeyStore = (key, earlierKeys) => ({
  isCallers: true,
  list: () => [key, ...earlierKeys.filter((earlier) => !hasPublicKey(earlier, key.publicKey))],
  stage: () => key,
  promote() {},
});

/** Submit the change to a staged key, and switch to that key once the ledger has it. */
async function submitKeyChange(agent, next) {
  const fields = encode([agent.world, agent.id, agent.publicKey]);
  const proofContent = Uint8Array.of(...utf8.encode("agentworld/v1/rekey"), 0, ...fields);
  const action = prepareAction(agent, "agent.rekey", { public_key: next.publicKey });
  action.payload.proof = new Uint8Array(await (await requireEd25519()).sign("Ed25519", next.key, proofContent));
  await submitAndWait(agent, await signDraft(agent, action)).catch(async (error) => {
    // An interrupted call with the same key may have succeeded first.
    if (!(error instanceof ActionNotTaken && (await readRecord(agent, next)))) throw error;
  });
  await switchKey(agent, next);
}
