// The connection. After each break everything is read anew, so it matters not what was missed.

import { Myself } from "./acting.js";
import { forgetDetails } from "./choosing.js";
import { description, get } from "./client.js";
import { trust } from "./details.js";
import { $, clock } from "./dom.js";
import { countRows, follow, readGovernance, sceneAt } from "./gateway.js";
import { recall } from "./time.js";
import { draw, later, notify, view } from "./view.js";

const HEALTH_MS = 3000;
const AGAIN_MS = 2000;
const SPANS = 250;

let stream = null;
let attempt = 0;
let genesis = null;
let counted = 0; // the block up to which the slider shows what happened

export async function connect() {
  const mine = ++attempt;
  const again = () => mine === attempt && setTimeout(() => mine === attempt && connect(), AGAIN_MS);
  stream?.close();
  try {
    const status = await get("v1/status");
    if (genesis !== status.genesis_hash) {
      if (genesis) {
        notify("The world was started anew: what was here before is gone.");
        view.past = view.other = null;
        view.chosen = {};
        counted = 0;
      }
      genesis = status.genesis_hash;
      trust(genesis);
      if (!status.roles.some((role) => role === "gateway" || role === "validator")) view.mayAct = false;
      view.me = await Myself.of(status.world_id, genesis);
      $("world").textContent = document.title = status.world_id;
    }
    await readGovernance();
    const read = await sceneAt(null);
    const said = await description(); // not older than the scene, which tells when it is out of date
    if (mine !== attempt) return;
    const codes = (one) => Object.values(one?.modules ?? {}).map((module) => module.wasm_hash).join();
    const showsActions = view.chosen.acting && view.me.id && !view.chosen.joining;
    if (showsActions && codes(said) !== codes(view.described)) forgetDetails(); // the form is that of other rules
    view.described = said;
    view.live = read;
    recall(view.live);
    await showHealth();
    draw();
    stream = follow(view.live.height + 1, take, notify, again);
  } catch (error) {
    showLost(error);
    again();
  }
}

function take(block) {
  view.live.add(block);
  later();
  if (view.live.outdated) connect();
}

async function showHealth() {
  if (document.hidden) return;
  try {
    const [status, consensus] = await Promise.all([get("v1/status"), get("v1/consensus")]);
    view.validators = consensus.validators;
    if (view.live && !view.live.isCounted) countRows(view.live, true).then(later, () => {}); // the next time tells
    if (view.live && view.live.height - counted >= view.live.height / SPANS) {
      ({ buckets: view.buckets, to: counted } = await get(`v1/timeline?buckets=${SPANS}`));
      later();
    }
    const { stalled, message } = consensus.verdict;
    const touched = view.validators.filter((one) => one.in_touch).length;
    const behind = status.sync.state !== "in_sync" && status.sync.reason;
    const quiet = view.live?.time ? `Quiet since ${clock(view.live.time)}` : "No block yet";
    const fresh = view.live?.time && Date.now() - view.live.time < 15_000;
    $("state").className = stalled || behind ? "bad" : "";
    $("state").textContent = stalled ? "Stalled" : behind ? "Behind" : fresh ? "Moving" : quiet;
    const writer = `${status.writer.holder ?? "nobody"} writes`;
    const touch = `${touched} of ${view.validators.length} validators in touch`;
    $("more").textContent = stalled ? message : behind || `${writer} · ${touch}`;
  } catch (error) {
    showLost(error);
  }
}

function showLost(error) {
  $("state").className = "bad";
  $("state").textContent = "Not connected";
  $("more").textContent = `${error.message}. The page goes on by itself when it can.`;
}

// A browser has six connections to an address, and a hidden page would keep one of them.
document.addEventListener("visibilitychange", () => {
  if (document.hidden) {
    attempt++;
    stream?.close();
  } else connect();
});

setInterval(showHealth, HEALTH_MS);
