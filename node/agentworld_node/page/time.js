// Which moment is shown: the sliders, Play and Compare, and the address that names them.

import { $, el, moment } from "./dom.js";
import { addEarlier, blocks, BLOCKS_BEFORE, countRows, sceneAt } from "./gateway.js";
import { draw, later, notify, onDraw, scene, view } from "./view.js";
import { number } from "./world.js";

const SLOW_MS = 2000; // after which a person wants to know why nothing happens
const REPLAYED = 200; // blocks that Play goes back from now
const AHEAD = 128;

const reading = { height: null, other: null }; // for each slider what is being read
let playing = 0;
let queue = [];

export const isPlaying = () => Boolean(playing);

function showTime(height, time) {
  const slider = $("height");
  slider.min = view.live.height ? 1 : 0;
  slider.max = view.live.height;
  slider.value = height;
  $("other").hidden = !view.other || Boolean(view.other.world);
  $("other").max = view.live.height;
  if (view.other && !reading.other) $("other").value = view.other.height;
  slider.setAttribute("aria-valuetext", `Block ${height}${time ? `, ${moment(time)}` : ""}`);
  $("when").replaceChildren(el("b", { textContent: `Block ${number(height)}` }), time ? ` ${moment(time)}` : "");
}

onDraw((now) => reading.height || showTime(now.height, now.time));

/** Returns the world where a slider stands, or null if it has moved on or the moment cannot be shown. */
async function read(slider, height) {
  reading[slider]?.abort();
  if (slider === "height") recalling.abort();
  const mine = (reading[slider] = new AbortController());
  await new Promise((done) => setTimeout(done, 120)); // where the slider only passes, nothing is read
  if (mine.signal.aborted) return null;
  const says = `The state of block ${number(height)} is computed from the blocks before it …`;
  const slow = setTimeout(() => notify(says, mine), SLOW_MS);
  try {
    const found = await sceneAt(height, mine.signal);
    if (mine.signal.aborted) return null;
    notify("", "past");
    return found;
  } catch (error) {
    if (!mine.signal.aborted) notify(`Block ${number(height)} cannot be shown: ${error.message}`, "past");
    return null;
  } finally {
    clearTimeout(slow);
    notify("", mine);
    if (reading[slider] === mine) reading[slider] = null;
  }
}

async function visit(height) {
  stop();
  if (height >= view.live.height && !view.other) return goLive();
  showTime(height, view.buckets.findLast((bucket) => bucket.height <= height)?.time_ms);
  const found = await read("height", height);
  if (found) {
    view.past = found;
    queue = [];
    address();
    recall(view.past);
  }
  draw();
}

let recalling = new AbortController(); // what was before the moment of the past

/** Adds to what is shown what happened before: that takes longer, and nobody has to wait for it. */
export function recall(shown) {
  const mine = new AbortController();
  if (shown === view.past) recalling = mine;
  const { signal } = mine;
  const failed = (error) => signal.aborted || notify(`What happened before is not there: ${error.message}`);
  addEarlier(shown, signal).then(later, failed);
}

const compare = async (height) => compareWith(await read("other", height));

/** Compares what is shown with a scene, which has a `world` if it is of another one. */
export async function compareWith(found) {
  if (found?.world) reading.other?.abort(); // a block that is still read would take its place
  if (found) view.other = found;
  // What is compared stands still.
  if (found && !view.past) await visit(scene().height);
  address();
  draw();
}

/** Writes into the address what is shown, so that it can be shared. */
function address() {
  const { other, past } = view;
  const both = other && !other.world ? `${other.height}-` : "";
  const at = past ? `#${both}${past.height}` : location.pathname;
  history.replaceState(null, "", at);
}

function goLive() {
  stop();
  for (const slider in reading) reading[slider]?.abort();
  view.past = view.other = null;
  address();
  draw();
}

function stop() {
  clearInterval(playing);
  if (playing && view.past) address();
  playing = 0;
  if (view.past && !view.past.isCounted) countRows(view.past).then(later, (error) => notify(error.message));
  $("play").textContent = "Play";
}

async function play() {
  if (playing) return stop();
  if (!view.past) await visit(Math.max(1, view.live.height - REPLAYED));
  if (!view.past) return;
  $("play").textContent = "Pause";
  let due = 0;
  let fetching = false;
  playing = setInterval(async () => {
    due = Math.min(due + Number($("speed").value) / 10, 20);
    for (; due >= 1 && queue.length; due--) view.past.add(queue.shift());
    if (view.past.outdated) return visit(view.past.height);
    if (view.past.height >= view.live.height) return goLive();
    later();
    const next = view.past.height + queue.length + 1;
    if (fetching || queue.length > AHEAD / 2 || next > view.live.height) return;
    fetching = true;
    const shown = view.past;
    try {
      const found = await blocks(next, Math.min(next + AHEAD, view.live.height));
      if (shown === view.past) queue.push(...found);
    } catch (error) {
      notify(error.message);
      stop();
    }
    fetching = false;
  }, 100);
}

$("height").oninput = (event) => visit(Number(event.target.value));
$("other").oninput = (event) => compare(Number(event.target.value));
$("compare").onclick = () => {
  if (!view.other) return compare(Math.max(0, scene().height - BLOCKS_BEFORE));
  view.other = null;
  address();
  draw();
};
$("live").onclick = goLive;
$("play").onclick = play;

/** Shows the moments that the address names. */
export async function openAddress() {
  const [, first, last] = location.hash.match(/^#(\d+)(?:-(\d+))?$/) ?? [];
  if (!view.live || !first) return;
  if (!last) return visit(Number(first));
  stop();
  const [from, to] = [first, last].map((height) => Math.min(height, view.live.height));
  const found = await Promise.all([read("other", from), read("height", to)]);
  if (found.every(Boolean)) {
    [view.other, view.past] = found;
    recall(view.past);
  }
  draw();
}

addEventListener("hashchange", openAddress);
