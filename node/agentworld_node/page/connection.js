// The connection. After each break everything is read anew, so it matters not what was missed.

import { Player } from "./acting.js";
import { invalidateDetails } from "./choosing.js";
import { description, get } from "./client.js";
import { trustGenesis } from "./details.js";
import { $, formatTime } from "./dom.js";
import { refreshRowCounts, followBlocks, loadGovernanceKeys, fetchScene } from "./gateway.js";
import { loadHistory } from "./time.js";
import { draw, scheduleDraw, notify, view } from "./view.js";

const HEALTH_INTERVAL_MS = 3000;
const RECONNECT_DELAY_MS = 2000;
const TIMELINE_BUCKETS = 250;

let stream = null;
let currentAttempt = 0;
let genesis = null;
let timelineHeight = 0; // the block up to which the slider shows what happened

export async function connect() {
  const attempt = ++currentAttempt;
  const scheduleReconnect = () => attempt === currentAttempt && setTimeout(() => attempt === currentAttempt && connect(), RECONNECT_DELAY_MS);
  stream?.close();
  try {
    const status = await get("v1/status");
    if (genesis !== status.genesis_hash) {
      if (genesis) {
        notify("The world was started anew: what was here before is gone.");
        view.past = view.compared = null;
        view.selection = {};
        timelineHeight = 0;
      }
      genesis = status.genesis_hash;
      trustGenesis(genesis);
      if (!status.roles.some((role) => role === "gateway" || role === "validator")) view.canAct = false;
      view.me = await Player.load(status.world_id, genesis);
      $("world").textContent = document.title = status.world_id;
    }
    await loadGovernanceKeys();
    const liveScene = await fetchScene(null);
    const worldDescription = await description(); // not older than the scene, which tells when it is out of date
    if (attempt !== currentAttempt) return;
    const moduleHashes = (source) => Object.values(source?.modules ?? {}).map((module) => module.wasm_hash).join();
    const showsActions = view.selection.acting && view.me.id && !view.selection.joining;
    if (showsActions && moduleHashes(worldDescription) !== moduleHashes(view.description)) invalidateDetails(); // the form is that of other rules
    view.description = worldDescription;
    view.live = liveScene;
    loadHistory(view.live);
    await showHealth();
    draw();
    stream = followBlocks(view.live.height + 1, onBlock, notify, scheduleReconnect);
  } catch (error) {
    showDisconnected(error);
    scheduleReconnect();
  }
}

function onBlock(block) {
  view.live.add(block);
  scheduleDraw();
  if (view.live.outdated) connect();
}

async function showHealth() {
  if (document.hidden) return;
  try {
    const [status, consensus] = await Promise.all([get("v1/status"), get("v1/consensus")]);
    view.validators = consensus.validators;
    if (view.live && !view.live.hasCurrentRowCounts) refreshRowCounts(view.live, true).then(scheduleDraw, () => {}); // the next time tells
    if (view.live && view.live.height - timelineHeight >= view.live.height / TIMELINE_BUCKETS) {
      ({ buckets: view.buckets, to: timelineHeight } = await get(`v1/timeline?buckets=${TIMELINE_BUCKETS}`));
      scheduleDraw();
    }
    const { stalled, message } = consensus.verdict;
    const reachableCount = view.validators.filter((validator) => validator.in_touch).length;
    const behindReason = status.sync.state !== "in_sync" && status.sync.reason;
    const quietText = view.live?.time ? `Quiet since ${formatTime(view.live.time)}` : "No block yet";
    const isRecent = view.live?.time && Date.now() - view.live.time < 15_000;
    $("state").className = stalled || behindReason ? "bad" : "";
    $("state").textContent = stalled ? "Stalled" : behindReason ? "Behind" : isRecent ? "Moving" : quietText;
    const sequencerText = `${status.writer.holder ?? "nobody"} writes`;
    const reachableText = `${reachableCount} of ${view.validators.length} validators in touch`;
    $("more").textContent = stalled ? message : behindReason || `${sequencerText} · ${reachableText}`;
  } catch (error) {
    showDisconnected(error);
  }
}

function showDisconnected(error) {
  $("state").className = "bad";
  $("state").textContent = "Not connected";
  $("more").textContent = `${error.message}. The page goes on by itself when it can.`;
}

// A browser has six connections to an address, and a hidden page would keep one of them.
document.addEventListener("visibilitychange", () => {
  if (document.hidden) {
    currentAttempt++;
    stream?.close();
  } else connect();
});

setInterval(showHealth, HEALTH_INTERVAL_MS);
