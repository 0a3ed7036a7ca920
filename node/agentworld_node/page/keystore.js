// The keys of agents in a browser, which are kept in IndexedDB. Only those of the web UI are extractable.
//
// Each key has its own record {id, key, publicKey, genesis, used, read, wasActive}, so storing one key never overwrites
// another. `used` is the time of the last use, and is 0 for a new key that the ledger has not accepted yet. `wasActive`
// is set once the key has owned its agent. Replaced keys stay, because a fork or a restored world may still have them.
// `wasOffered` is set once the user has the key's file, or has declined it.

import { makeKey } from "./keys.js";
import { hex } from "./wire.js";

const KEY_SCOPE_DIGITS = 12; // the role Player learns only this prefix of the genesis hash

/** Run `operation` on the store of agents, and return the result of its request once the transaction is on disk. */
function withAgentStore(mode, operation) {
  return new Promise((resolve, reject) => {
    const openRequest = indexedDB.open("agent-world", 1);
    openRequest.onupgradeneeded = () => openRequest.result.createObjectStore("agents");
    openRequest.onerror = () => reject(openRequest.error);
    openRequest.onsuccess = () => {
      const transaction = openRequest.result.transaction("agents", mode, { durability: "strict" });
      // A request reports success before its data is written, even if the disk then turns out to be full.
      transaction.onabort = () => reject(transaction.error);
      try {
        const request = operation(transaction.objectStore("agents"));
        transaction.oncomplete = () => resolve(request.result);
      } catch (error) {
        reject(error); // for example, the browser cannot clone the key
      }
    };
  });
}

const recordName = (genesis, { id, publicKey }) => `${genesis} ${id} ${hex(publicKey)}`;
const isOfWorld = (record, genesis) => Boolean(record.genesis?.startsWith(genesis.slice(0, KEY_SCOPE_DIGITS)));

function putRecord(agents, genesis, agent) {
  const { id, key, publicKey, used = 0, read = "", wasActive = false, wasOffered = false } = agent;
  return agents.put({ id, key, publicKey, used, read, wasActive, wasOffered, genesis }, recordName(genesis, agent));
}

/** Return whether two records are for the same agent and key. */
export const isSameAgent = (a, b) => a.id === b.id && hex(a.publicKey) === hex(b.publicKey);

/** Store an agent with its key for a world. */
export const saveAgent = (genesis, agent) => withAgentStore("readwrite", (agents) => putRecord(agents, genesis, agent));

/** Return the stored agents, with the most recently used first. The agents of other worlds count as unused. */
export async function loadAgents(genesis) {
  const records = await withAgentStore("readonly", (agents) => agents.getAll());
  return records
    .map((record) => (isOfWorld(record, genesis) ? record : { ...record, used: 0, read: "" }))
    .sort((a, b) => b.used - a.used)
    .filter((record, index, all) => all.findIndex((other) => isSameAgent(record, other)) === index);
}

/** Return the store of one agent's keys in this browser. rekey.js describes the methods. */
export function createBrowserKeyStore(genesis, id, generateKey = makeKey) {
  const list = async () => (await loadAgents(genesis)).filter((record) => record.id === id);
  return {
    list,
    async open(isSuitable = (_record) => true) {
      const created = { id, ...(await generateKey()), used: Date.now() };
      // One transaction checks and writes, or two tabs that open at the same time would each use a key of their own.
      await withAgentStore("readwrite", (agents) => {
        const request = agents.getAll();
        const isInUse = (record) => record.id === id && record.used && isOfWorld(record, genesis) && isSuitable(record);
        request.onsuccess = () => request.result.some(isInUse) || putRecord(agents, genesis, created);
        return request;
      });
      return (await list()).find(isSuitable);
    },
    async stage() {
      const created = await generateKey();
      await saveAgent(genesis, { id, ...created });
      return created;
    },
    async promote({ key, publicKey }) {
      const [{ read }] = await list();
      await saveAgent(genesis, { id, key, publicKey, read, used: Date.now(), wasActive: true });
    },
  };
}
