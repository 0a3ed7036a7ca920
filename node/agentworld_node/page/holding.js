// Time controls (pause, step and speed) for a world that runs on this machine.
//
// Every viewer sees the pause state. Commands go to the supervisor, which only a browser on its own machine can reach,
// and which accepts only the world's default token.

import { inWords } from "./client.js";
import { setRecording } from "./clock.js";
import { $, el } from "./dom.js";
import { currentToken, get, session, sessionEvents } from "./session.js";
import { notify } from "./view.js";

const POLL_INTERVAL_MS = 1000;
const SPEEDS = [1, 2, 5, 10];
const isLocal = ["127.0.0.1", "localhost"].includes(location.hostname);

let timeState = {};
let probedSupervisor = null; // the URL of the supervisor that we last probed for access
// Incremented before and after each command, so that a poll that overlaps one can discard its stale response.
let commandCounter = 0;

const paceLabel = el("span", { id: "pace" });
const pauseButton = el("button", {
  id: "pause",
  onclick: () => sendCommand({ do: timeState.paused ? "run" : "pause" }),
});
const stepButton = el("button", { id: "step", textContent: "Step", onclick: () => sendCommand({ do: "step" }) });
const speedSelect = el("select", { id: "faster", ariaLabel: "Simulation speed", title: "Simulation speed" });
const controls = el("div", { id: "holding", role: "group", ariaLabel: "Time controls", hidden: true });
stepButton.title = "Run the queued actions and one beat (timer event)";
speedSelect.append(...SPEEDS.map((value) => el("option", { value, textContent: `${value}×` })));
speedSelect.onchange = () => sendCommand({ speed: Number(speedSelect.value) });
controls.append(pauseButton, stepButton, speedSelect);
$("state").after(paceLabel);
$("state").parentElement.after(controls);

async function postToSupervisor(body) {
  const headers = { Authorization: `Bearer ${currentToken()}` };
  const response = await fetch(`${timeState.control}/v1/time`, { method: "POST", headers, body: JSON.stringify(body) });
  const result = await response.json();
  if (result.error) throw new Error(inWords(result.error));
  return result;
}

async function sendCommand(body) {
  commandCounter++;
  await postToSupervisor(body).then(render, (error) => notify(`Time control failed: ${error.message}`));
  commandCounter++;
}

function render(state) {
  timeState = state;
  setRecording(Boolean(state.recording));
  const pausedText = timeState.beat === null ? "Paused" : `Paused after beat ${timeState.beat}`;
  const speedText = timeState.speed > 1 && timeState.beat !== null ? `${timeState.speed}× speed` : "";
  if (timeState.recording) paceLabel.textContent = "Recorded run";
  else paceLabel.textContent = timeState.paused ? pausedText : speedText;
  paceLabel.toggleAttribute("data-recording", Boolean(timeState.recording));
  paceLabel.className = timeState.paused ? "still" : "";
  pauseButton.textContent = timeState.paused ? "Resume world" : "Pause world";
  pauseButton.className = timeState.paused ? "main" : "";
  speedSelect.hidden = timeState.beat === null; // the speed affects only beats (periodic timer events)
  if (speedSelect.value !== String(timeState.speed)) speedSelect.value = timeState.speed;
}

function hideControls() {
  controls.hidden = true;
  probedSupervisor = null;
}

async function poll() {
  try {
    const counterBefore = commandCounter;
    const state = document.hidden ? null : await get("v1/time", undefined, { patience: 0 });
    if (state && commandCounter === counterBefore) render(state);
    if (state && !state.control) return; // this world has no time control, so stop polling
    if (state && !state.may_control) hideControls();
    else if (isLocal && state && timeState.control && timeState.control !== probedSupervisor) {
      probedSupervisor = timeState.control;
      controls.hidden = !(await postToSupervisor({}).catch(() => null));
    }
  } catch {
    // No notice is needed, because the header already reports that the gateway is unreachable.
    hideControls();
  }
  setTimeout(poll, POLL_INTERVAL_MS);
}

// The role Player may not read the state of the time control, so wait until the role is known.
function startPolling() {
  if (session.isPlayer === false) poll();
  else sessionEvents.addEventListener("change", startPolling, { once: true });
}

sessionEvents.addEventListener("signin", hideControls); // the new token must not reach the supervisor unchecked
startPolling();
