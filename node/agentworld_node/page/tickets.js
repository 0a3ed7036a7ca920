// The player tokens that this browser has received, so that a player stays in the game after closing the browser.
//
// localStorage has one token for each agent. Each tab remembers which agent it plays, so two players can share a
// browser, and a new link renews the token of all tabs of its agent. A new tab plays the agent of the latest link.

import { STORAGE_SCOPE } from "./realm.js";

const AGENT_KEY = `agent-world agent ${STORAGE_SCOPE}`;
const ticketKey = (agentId) => `agent-world ticket ${STORAGE_SCOPE} ${agentId}`;

/** Return the result of an access to the browser's storage, or null if the browser blocks it. */
function unlessBlocked(access) {
  try {
    return access();
  } catch {
    return null;
  }
}

let tabAgent = unlessBlocked(() => sessionStorage.getItem(AGENT_KEY) ?? localStorage.getItem(AGENT_KEY)) ?? "";

function setTabAgent(agentId) {
  tabAgent = agentId;
  unlessBlocked(() => sessionStorage.setItem(AGENT_KEY, agentId));
}

if (tabAgent) setTabAgent(tabAgent); // or a reload could switch to the agent of a link that another tab has opened

/** Return the stored token of this tab's agent, or "". */
export const storedTicket = () => (tabAgent && unlessBlocked(() => localStorage.getItem(ticketKey(tabAgent)))) || "";

/** Store the token of an agent, and play that agent in this tab. Return whether the browser has stored it. */
export function storeTicket(agentId, token) {
  setTabAgent(agentId);
  unlessBlocked(() => {
    localStorage.setItem(ticketKey(agentId), token);
    localStorage.setItem(AGENT_KEY, agentId);
  });
  return storedTicket() === token;
}

/** Delete the token of this tab's agent, if it has one. */
export function forgetTicket() {
  if (!tabAgent) return;
  unlessBlocked(() => localStorage.removeItem(ticketKey(tabAgent)));
  setTabAgent("");
}

/** Call `listener` when another tab has renewed or deleted the token of this tab's agent. */
export function onTicketChange(listener) {
  addEventListener("storage", ({ key }) => tabAgent && key === ticketKey(tabAgent) && listener());
}
