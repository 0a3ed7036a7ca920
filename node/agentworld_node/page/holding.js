// Holding time: pause, step and speed of a world on this machine. Everybody sees how time goes; only a browser of that
// machine reaches the supervisor, which changes it.

import { get, inWords } from "./client.js";
import { $, el } from "./dom.js";
import { notify } from "./view.js";

const LOOK_MS = 1000;
const SPEEDS = [1, 2, 5, 10];
const isHere = ["127.0.0.1", "localhost"].includes(location.hostname);

let now = {};
let tried = null; // the supervisor that has been asked whether it listens to this page
let wishes = 0;

const pace = el("span", { id: "pace" });
const pause = el("button", { id: "pause", onclick: () => wish({ do: now.paused ? "run" : "pause" }) });
const step = el("button", { id: "step", textContent: "Step", onclick: () => wish({ do: "step" }) });
const faster = el("select", { id: "faster", ariaLabel: "Speed of the world", title: "Speed of the world" });
const controls = el("div", { id: "holding", role: "group", ariaLabel: "Time of the world", hidden: true });
step.title = "Let in the actions that wait, and one beat";
faster.append(...SPEEDS.map((value) => el("option", { value, textContent: `${value}×` })));
faster.onchange = () => wish({ speed: Number(faster.value) });
controls.append(pause, step, faster);
$("state").after(pace);
$("state").parentElement.after(controls);

async function ask(body) {
  const answer = await (await fetch(`${now.control}/v1/time`, { method: "POST", body: JSON.stringify(body) })).json();
  if (answer.error) throw new Error(inWords(answer.error));
  return answer;
}

async function wish(body) {
  wishes++;
  await ask(body).then(show, (error) => notify(`Time cannot be held: ${error.message}`));
  wishes++;
}

function show(told) {
  now = told;
  const paused = now.beat === null ? "Paused" : `Paused after beat ${now.beat}`;
  const fast = now.speed > 1 && now.beat !== null ? `${now.speed} times as fast` : "";
  pace.textContent = now.recording ? "A recording" : now.paused ? paused : fast;
  pace.className = now.paused ? "still" : "";
  pause.textContent = now.paused ? "Resume world" : "Pause world";
  pause.className = now.paused ? "main" : "";
  faster.hidden = now.beat === null; // only beats can be faster
  if (faster.value !== String(now.speed)) faster.value = now.speed;
}

async function look() {
  try {
    const before = wishes;
    const told = document.hidden ? null : await get("v1/time");
    if (told && wishes === before) show(told);
    if (told && !told.control) return; // time is not held in this world
    if (isHere && now.control && now.control !== tried) {
      tried = now.control;
      controls.hidden = !(await ask({}).catch(() => null));
    }
  } catch {
    [controls.hidden, tried] = [true, null]; // that the gateway does not answer, the first line says
  }
  setTimeout(look, LOOK_MS);
}

look();
