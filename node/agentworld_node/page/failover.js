// Choose among several gateways, whose addresses are separated by commas, and remember which ones are stalled.
//
// All requests with the same list share the choice. An agent's actions may move at any time, because its outbox repeats
// the unanswered ones first.

import { GATEWAY_SEPARATOR } from "./credentials.js";

const MAX_GATEWAY_LISTS = 256;
const PROBE_INTERVAL_MS = 2000;

class GatewayList {
  #stalled = new Set();
  /** @type {Promise<void> | null} */
  #search = null;
  #searchAt = 0;

  constructor(addresses) {
    this.addresses = addresses;
    this.current = addresses[0];
  }

  isStalled(address = this.current) {
    return this.#stalled.has(address);
  }

  noteStall(address, isStalled) {
    if (isStalled) this.#stalled.add(address);
    else this.#stalled.delete(address);
  }

  /** Switch to the next address, unless another request has already left this one. */
  failOver(address) {
    const { addresses } = this;
    if (address === this.current) this.current = addresses[(addresses.indexOf(address) + 1) % addresses.length];
  }

  /**
   * If the gateway at `address` is stalled, switch to a healthy one. Return whether to repeat the read there.
   *
   * `probe` fetches the PlayerWorld at an address. Without a healthy gateway, old data is better than none.
   */
  async leaveStalled(address, probe) {
    if (!this.isStalled(address) || this.addresses.length === 1) return false;
    if (this.isStalled() && performance.now() >= this.#searchAt) {
      this.#searchAt = Infinity;
      this.#search = this.#findHealthy(probe).finally(() => (this.#searchAt = performance.now() + PROBE_INTERVAL_MS));
    }
    await this.#search;
    return this.current !== address && !this.isStalled();
  }

  async #findHealthy(probe) {
    // A gateway that fails its probe is no alternative. The reader keeps the answer that it has.
    const own = await probe(this.current).catch(() => null);
    for (const address of this.addresses.filter((other) => other !== this.current)) {
      const world = await probe(address).catch(() => null);
      if (!world || world.stalled) continue;
      if (own && (world.key_scope !== own.key_scope || world.height < own.height)) continue;
      this.noteStall(address, false);
      this.current = address;
      return;
    }
  }
}

const gatewayLists = new Map(); // the most recently used one is last

/** Split an address such as "http://a,http://b/v1/status" into its `gateways` and the `path` to append to each. */
export function splitGateways(address) {
  const [, list, path] = String(address).match(/^(.*?)((?:\/v1\/.*)?)$/s) ?? [];
  const parts = list.split(GATEWAY_SEPARATOR);
  const addresses = parts.length === 1 ? parts : [...new Set(parts.map((part) => part.replace(/\/$/, "")))];
  const key = addresses.join();
  const gateways = gatewayLists.get(key) ?? new GatewayList(addresses);
  gatewayLists.delete(key);
  gatewayLists.set(key, gateways);
  if (gatewayLists.size > MAX_GATEWAY_LISTS) gatewayLists.delete(gatewayLists.keys().next().value);
  return { gateways, path };
}
