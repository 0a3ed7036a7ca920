// What the page shows of which moment. Controls change it, and then have it drawn.

import { $ } from "./dom.js";

const DRAW_DELAY_MS = 250;

export const view = {
  live: null, // the newest scene, which the stream changes
  past: null, // the one that is shown instead
  compared: null, // the one that this is compared with
  selection: {}, // {agent}, {module}, {object}, {entry}, {row}, {line}, {block: true} or {acting: true}
  me: null,
  canAct: true,
  isGuest: false, // the page was opened with a link of `agentworld share`
  description: null, // what can be done now
  validators: [],
  buckets: [], // what happened in each span of the slider
};

export const currentScene = () => view.past ?? view.live;

const notices = new Map();

/** Says something about a topic; no text takes it back. What is said of other topics stays: it may not be read yet. */
export function notify(text, topic = "") {
  if (text) notices.set(topic, text);
  else notices.delete(topic);
  $("notice").textContent = [...notices.values()].join("\n");
  $("notice").hidden = !notices.size;
}

$("notice").onclick = () => [...notices.keys()].forEach((topic) => notify("", topic));

const renderers = [];
let drawTimer = 0;

/** Has a function called with the scene whenever the page is drawn. */
export const onDraw = (render) => renderers.push(render);

export function draw() {
  clearTimeout(drawTimer);
  drawTimer = 0;
  if (currentScene()) for (const render of renderers) render(currentScene());
}

/** Draws soon: lists are drawn at most four times a second. */
export const scheduleDraw = () => (drawTimer ||= setTimeout(draw, DRAW_DELAY_MS));
