// What the page shows of which moment. Controls change it, and then have it drawn.

import { $ } from "./dom.js";

const DRAWN_MS = 250;

export const view = {
  live: null, // the newest scene, which the stream changes
  past: null, // the one that is shown instead
  other: null, // the one that this is compared with
  chosen: {}, // {agent}, {module}, {object}, {entry}, {row}, {line}, {block: true} or {acting: true}
  me: null,
  mayAct: true,
  isGuest: false, // the page was opened with a link of `agentworld share`
  described: null, // what can be done now
  validators: [],
  buckets: [], // what happened in each span of the slider
};

export const scene = () => view.past ?? view.live;

const notices = new Map();

/** Says something about a topic; no text takes it back. What is said of other topics stays: it may not be read yet. */
export function notify(text, topic = "") {
  if (text) notices.set(topic, text);
  else notices.delete(topic);
  $("notice").textContent = [...notices.values()].join("\n");
  $("notice").hidden = !notices.size;
}

$("notice").onclick = () => [...notices.keys()].forEach((topic) => notify("", topic));

const painters = [];
let waiting = 0;

/** Has a function called with the scene whenever the page is drawn. */
export const onDraw = (painter) => painters.push(painter);

export function draw() {
  clearTimeout(waiting);
  waiting = 0;
  if (scene()) for (const painter of painters) painter(scene());
}

/** Draws soon: lists are drawn at most four times a second. */
export const later = () => (waiting ||= setTimeout(draw, DRAWN_MS));
