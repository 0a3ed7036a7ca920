// Track `clock_ms` and `time_ms`, and render countdowns for both.
//
// The world's clock (`clock_ms`) stands still while the world does not run. Only the gateway can tell what it shows, so
// a countdown follows the gateway's readings, and shows no number without a recent one.
//
// The time of a block (`time_ms`) is the gateway's time, but no less than that of the latest block. It does not wait
// for a paused world, and a sped-up world runs ahead with each block.
//
// The browser's own time is never used, because it can be wrong by more than a round of a game lasts.

import { el } from "./dom.js";
import { formatDuration, formatInstant, isClockTime, isInstant, isOnClock } from "./instants.js";
import { currentScene, onDraw, view } from "./view.js";

export const TICK_MS = 250;
const URGENT_SECONDS = 10;
const READING_INTERVAL_MS = 1000;
const MAX_READING_AGE_MS = 4000;

let gatewayOffsetMs = 0; // the gateway's time minus performance.now()
let reading = null; // of the world's clock, if it has one; `rate` is null if the gateway cannot tell
let isRecording = false;

/** Set both times from a response of /v1/player/world that has just arrived. */
export function setClock({ now_ms: now, clock_ms: atBlock, clock_now_ms: estimate, clock_rate: rate }) {
  gatewayOffsetMs = now - performance.now();
  reading = typeof atBlock === "number" ? { ms: estimate ?? atBlock, rate, takenAt: performance.now() } : null;
}

/** Stop relying on the last reading of the world's clock, because the connection is lost. */
export const loseClock = () => reading && (reading.rate = null);

/** Tell the clock whether the world is only a recording. */
export const setRecording = (recording) => (isRecording = recording);

/** Return the time of the gateway's machine. */
export const gatewayTime = () => performance.now() + gatewayOffsetMs;

const readingAge = () => performance.now() - reading.takenAt;

/** Return the milliseconds until a point in time in the displayed scene, or null if they are unknown. */
export function distanceTo(ms) {
  if (!isOnClock(ms)) {
    const blockTime = currentScene()?.time ?? 0;
    return ms - (view.past || isRecording ? blockTime : Math.max(blockTime, gatewayTime()));
  }
  if (view.past || !reading) return null;
  if (reading.rate === null || readingAge() > MAX_READING_AGE_MS) return null;
  return ms - reading.ms - reading.rate * readingAge();
}

/** Return whether a value with this name gets a countdown. */
export const isPointInTime = (value, name) => isInstant(value, name) || (reading !== null && isClockTime(value, name));

/** Create the element for a point in time, which shows how far away that time is. */
export function createInstant(ms) {
  const [dateTime, label] = isOnClock(ms)
    ? [`PT${ms / 1000}S`, `clock ${formatDuration(Math.floor(ms / 1000))}`]
    : [new Date(ms).toISOString(), formatInstant(ms)];
  const element = el("time", { dateTime, ms }, el("span", { className: "distance" }), " ", el("span", {}, label));
  showDistance(element);
  return element;
}

function describeDistance(seconds) {
  if (seconds === null) return view.past ? "" : "unknown";
  if (seconds === 0) return "now";
  return seconds > 0 ? `in ${formatDuration(seconds)}` : `${formatDuration(-seconds)} ago`;
}

function showDistance(element) {
  const ms = distanceTo(element.ms);
  const seconds = ms === null ? null : Math.trunc(ms / 1000); // rounding up would show time that nobody has
  // A time that has passed stays so without a reading.
  const isAhead = seconds === null ? !view.past && element.ms > reading?.ms : ms > 0;
  const text = seconds === null && !isAhead && !view.past ? "passed" : describeDistance(seconds);
  if (element.firstChild.textContent !== text) element.firstChild.textContent = text;
  element.classList.toggle("ahead", isAhead);
  element.classList.toggle("urgent", ms > 0 && seconds <= URGENT_SECONDS);
}

const allTimes = () => [...document.querySelectorAll("time")];

/** Return whether the page shows a time on the world's clock. A pause makes no block, so the page must poll for it. */
export const showsClockTime = () => allTimes().some(({ ms }) => isOnClock(ms));

/** Return whether the page needs a new reading of the world's clock. */
export const needsReading = () => reading && !view.past && readingAge() > READING_INTERVAL_MS && showsClockTime();

const tick = () => allTimes().forEach(showDistance);
onDraw(tick);
setInterval(tick, TICK_MS);
