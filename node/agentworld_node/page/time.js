// Navigation through history: the sliders, playback, comparison, and the URL fragment that records them.

import { $, el, formatTimestamp } from "./dom.js";
import { backfillHistory, fetchBlocks, fetchScene, HISTORY_BLOCKS, refreshRowCounts } from "./gateway.js";
import { session } from "./session.js";
import { currentScene, draw, notify, onDraw, scheduleDraw, view } from "./view.js";
import { formatNumber } from "./world.js";

const SLOW_NOTICE_DELAY_MS = 2000; // a load that takes longer than this shows a notice
const REPLAY_BLOCKS = 200; // how far Play rewinds when it starts from the live scene
const PREFETCH_BLOCKS = 128;

const pendingLoads = { height: null, other: null }; // the AbortController of each slider's current load
let playTimer = 0;
let playQueue = [];

export const isPlaying = () => Boolean(playTimer);

function showTime(height, time) {
  const slider = $("height");
  slider.min = view.live.height ? 1 : 0;
  slider.max = view.live.height;
  slider.value = height;
  $("other").hidden = !view.compared || Boolean(view.compared.world);
  $("other").max = view.live.height;
  if (view.compared && !pendingLoads.other) $("other").value = view.compared.height;
  slider.setAttribute("aria-valuetext", `Block ${height}${time ? `, ${formatTimestamp(time)}` : ""}`);
  $("when").replaceChildren(
    el("b", { textContent: `Block ${formatNumber(height)}` }),
    time ? ` ${formatTimestamp(time)}` : "",
  );
}

onDraw((scene) => pendingLoads.height || showTime(scene.height, scene.time));

/** Load the scene for a slider's position. Returns null if the slider has moved on or the load has failed. */
async function loadForSlider(slider, height) {
  pendingLoads[slider]?.abort();
  if (slider === "height") pastHistoryLoad.abort();
  const controller = (pendingLoads[slider] = new AbortController());
  await new Promise((resolve) => setTimeout(resolve, 120)); // debounce while the slider is being dragged
  if (controller.signal.aborted) return null;
  const notice = `Reconstructing the state at block ${formatNumber(height)} from earlier blocks…`;
  const noticeTopic = { topic: "loading" };
  const slowTimer = setTimeout(() => notify(notice, noticeTopic), SLOW_NOTICE_DELAY_MS);
  try {
    const scene = await fetchScene(height, controller.signal);
    if (controller.signal.aborted) return null;
    notify("", "past");
    return scene;
  } catch (error) {
    if (!controller.signal.aborted) notify(`Failed to load block ${formatNumber(height)}: ${error.message}`, "past");
    return null;
  } finally {
    clearTimeout(slowTimer);
    notify("", noticeTopic);
    if (pendingLoads[slider] === controller) pendingLoads[slider] = null;
  }
}

/** Display the scene at a height. At the latest height, return to the live scene unless a comparison is open. */
async function goToHeight(height) {
  stopPlayback();
  if (height >= view.live.height && !view.compared) return goLive();
  showTime(height, view.buckets.findLast((bucket) => bucket.height <= height)?.time_ms);
  const scene = await loadForSlider("height", height);
  if (scene) {
    view.past = scene;
    playQueue = [];
    updateUrl();
    loadHistory(view.past);
  }
  draw();
}

let pastHistoryLoad = new AbortController(); // aborts the history load of the past scene

/** Load the earlier events of a scene in the background, so that the scene itself is displayed without delay. */
export function loadHistory(scene) {
  const controller = new AbortController();
  if (scene === view.past) pastHistoryLoad = controller;
  const { signal } = controller;
  const showError = (error) => signal.aborted || notify(`Failed to load earlier events: ${error.message}`);
  backfillHistory(scene, signal).then(scheduleDraw, showError);
}

const compare = async (height) => compareWith(await loadForSlider("other", height));

/** Compare the displayed scene with `scene`, which has a `world` property if it was loaded from a file. */
export async function compareWith(scene) {
  if (scene?.world) pendingLoads.other?.abort(); // a pending load would replace the scene from the file
  if (scene) view.compared = scene;
  // A comparison needs a fixed height, so leave the live scene.
  if (scene && !view.past) await goToHeight(currentScene().height);
  updateUrl();
  draw();
}

/** Write the displayed heights to the URL fragment, so that the view can be shared as a link. */
function updateUrl() {
  const { compared, past } = view;
  const rangeStart = compared && !compared.world ? `${compared.height}-` : "";
  const url = past ? `#${rangeStart}${past.height}` : location.pathname;
  history.replaceState(null, "", url);
}

function goLive() {
  stopPlayback();
  for (const slider in pendingLoads) pendingLoads[slider]?.abort();
  view.past = view.compared = null;
  updateUrl();
  draw();
}

function stopPlayback() {
  clearInterval(playTimer);
  if (playTimer && view.past) updateUrl();
  playTimer = 0;
  if (view.past && !view.past.hasCurrentRowCounts)
    refreshRowCounts(view.past).then(scheduleDraw, (error) => notify(error.message));
  $("play").textContent = "Play";
}

async function togglePlayback() {
  if (playTimer) return stopPlayback();
  if (!view.past) await goToHeight(Math.max(1, view.live.height - REPLAY_BLOCKS));
  if (!view.past) return;
  $("play").textContent = "Pause";
  let due = 0;
  let fetching = false;
  playTimer = setInterval(async () => {
    due = Math.min(due + Number($("speed").value) / 10, 20);
    for (; due >= 1 && playQueue.length; due--) view.past.add(playQueue.shift());
    if (view.past.outdated) return goToHeight(view.past.height);
    if (view.past.height >= view.live.height) return goLive();
    scheduleDraw();
    const next = view.past.height + playQueue.length + 1;
    if (fetching || playQueue.length > PREFETCH_BLOCKS / 2 || next > view.live.height) return;
    fetching = true;
    const scene = view.past;
    try {
      const blocks = await fetchBlocks(next, Math.min(next + PREFETCH_BLOCKS, view.live.height));
      if (scene === view.past) playQueue.push(...blocks);
    } catch (error) {
      notify(error.message);
      stopPlayback();
    }
    fetching = false;
  }, 100);
}

$("height").oninput = (event) => goToHeight(Number(event.target.value));
$("other").oninput = (event) => compare(Number(event.target.value));
$("compare").onclick = () => {
  if (!view.compared) return compare(Math.max(0, currentScene().height - HISTORY_BLOCKS));
  view.compared = null;
  updateUrl();
  draw();
};
$("live").onclick = goLive;
$("play").onclick = togglePlayback;

/** Display the block (#300) or the comparison (#45-300) in the URL fragment. */
export async function openUrlFragment() {
  const [, first, last] = location.hash.match(/^#(\d+)(?:-(\d+))?$/) ?? [];
  if (!view.live || !first || session.isPlayer) return;
  if (!last) return goToHeight(Number(first));
  stopPlayback();
  const [from, to] = [first, last].map((height) => Math.min(height, view.live.height));
  const scenes = await Promise.all([loadForSlider("other", from), loadForSlider("height", to)]);
  if (scenes.every(Boolean)) {
    [view.compared, view.past] = scenes;
    loadHistory(view.past);
  }
  draw();
}

addEventListener("hashchange", openUrlFragment);
