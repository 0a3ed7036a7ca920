// The world's clock, and the elements that count down by it.
//
// The world's time is the time that a block would get now: the gateway's clock, but no less than the time of the latest
// block. A sped-up world runs ahead of that clock with each block, and a paused world stays at its latest block.
// The browser's own clock is never used, because it can be wrong by more than a round of a game lasts.

import { el } from "./dom.js";
import { formatDuration, formatInstant } from "./instants.js";
import { currentScene, onDraw, view } from "./view.js";

const TICK_MS = 250;
const URGENT_SECONDS = 10;

let gatewayOffsetMs = 0; // the gateway's clock minus performance.now()
let isStopped = false;

/** Set the clock from a response of /v1/player/world that has just arrived. */
export function setClock({ now_ms: now }) {
  gatewayOffsetMs = now - performance.now();
}

/** Tell the clock whether the world is paused or only a recording. */
export const setClockStopped = (stopped) => (isStopped = stopped);

/** Return the time of the gateway's machine. */
export const gatewayTime = () => performance.now() + gatewayOffsetMs;

/** Return the world's time in the displayed scene. */
function worldTime() {
  const blockTime = currentScene()?.time ?? 0;
  return view.past || isStopped ? blockTime : Math.max(blockTime, gatewayTime());
}

/** Create the element for a point in time, which shows how far away that time is. */
export function createInstant(ms) {
  const parts = [el("span", { className: "distance" }), " ", el("span", {}, formatInstant(ms))];
  const element = el("time", { dateTime: new Date(ms).toISOString(), ms }, ...parts);
  showDistance(element);
  return element;
}

function showDistance(element) {
  const seconds = Math.ceil((element.ms - worldTime()) / 1000);
  let text = seconds > 0 ? `in ${formatDuration(seconds)}` : `${formatDuration(-seconds)} ago`;
  if (seconds === 0) text = "now";
  if (element.firstChild.textContent !== text) element.firstChild.textContent = text;
  element.classList.toggle("ahead", seconds > 0);
  element.classList.toggle("urgent", seconds > 0 && seconds <= URGENT_SECONDS);
}

/** Return whether the page shows a point in time that has not been reached. */
export const isCountingDown = () => Boolean(document.querySelector("time.ahead"));

const tick = () => document.querySelectorAll("time").forEach(showDistance);
onDraw(tick);
setInterval(tick, TICK_MS);
