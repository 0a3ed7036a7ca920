// Somebody's own part in the world: joining, walking, acting and messages.

import { actForm, joinForm } from "./acting.js";
import { ActionNotTaken } from "./client.js";
import { show } from "./details.js";
import { $, el } from "./dom.js";
import { notify, onDraw, view } from "./view.js";

const MAIL_MS = 3000;

let map = null;

/** Names the map in whose middle people join. */
export const playOn = (shown) => (map = shown);

export function showActing(choose) {
  if (view.me.id) {
    const taken = view.live.rows.flatMap(({ events }) => events.filter(({ kind }) => kind === "action.taken"));
    const examples = Object.fromEntries(taken.map(({ payload }) => [payload.kind, payload.payload]));
    const someone = [...view.live.agents.keys()].find((id) => id !== view.me.id) ?? view.me.id;
    show(view.me.id, actForm(view.me, view.described, someone, examples), el("div", { id: "mail" }));
    readMail();
    return;
  }
  show("Join this world", joinForm(view.me, map.centre.map(Math.round), (says) => {
    notify(says);
    choose({ acting: true });
  }));
}

async function readMail() {
  if (!view.me?.id) return;
  await view.me.readMail($("mail")).catch((error) => {
    // Where the gateway does not answer, the first line says so.
    if (error instanceof ActionNotTaken) notify(`Old messages cannot be removed: ${error.message}`);
  });
}

export async function walk(to) {
  if (view.past) return notify("This is the past. Go back to live to walk.");
  await view.me.act("agent.move", { to }).then(() => notify(""), (error) => notify(error.message));
}

$("map").onkeydown = (event) => {
  const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, 1], ArrowDown: [0, -1] }[event.key];
  const place = view.live?.agents.get(view.me?.id);
  if (!step || !place) return;
  event.preventDefault();
  walk([place[0] + step[0], place[1] + step[1]]);
};

onDraw(() => ($("act").textContent = view.me?.id ? `Act as ${view.me.id}` : "Join"));
setInterval(readMail, MAIL_MS); // also of a hidden page: others want to write to its agent
