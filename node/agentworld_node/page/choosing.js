// Details: those of what is chosen, else of the block.

import { show, showAgent, showBlock, showEntry, showModule, showObject, showRow } from "./details.js";
import { $, el } from "./dom.js";
import { showLine } from "./lines.js";
import { showActing } from "./playing.js";
import { draw, onDraw, view } from "./view.js";

let asking = new AbortController();
let detailed = {};

onDraw(async (now) => {
  // A town shows its block only to who asks.
  const [isChosen, { classList }] = [Object.keys(view.chosen).length > 0, document.body];
  classList.toggle("chosen", isChosen);
  classList.toggle("town", view.live.isTown());
  if (!isChosen && classList.contains("town")) return asking.abort();
  const held = $("details").matches(":hover, :focus-within") || performance.now() - detailed.at < 1500;
  const stays = view.chosen.row || view.chosen.acting || view.chosen.line;
  const same = stays || now.height === detailed.height || (held && !view.past);
  if (detailed.chosen === view.chosen && same) return;
  asking.abort();
  asking = new AbortController();
  const { signal } = asking;
  detailed = { chosen: view.chosen, height: now.height, at: performance.now() };
  try {
    if (view.chosen.row) await showRow(view.chosen.row, signal);
    else if (view.chosen.agent) await showAgent(now, view.chosen.agent, !view.past, choose, signal);
    else if (view.chosen.module) await showModule(now, view.chosen.module, !view.past, choose, signal);
    else if (view.chosen.entry) await showEntry(now, view.chosen.entry, !view.past, choose, signal);
    else if (view.chosen.object) showObject(now, view.chosen.object, !view.past);
    else if (view.chosen.line) showLine(view.chosen.line);
    else if (view.chosen.acting) showActing(choose);
    else await showBlock(now, view.validators, signal);
  } catch (error) {
    if (!signal.aborted) show("Details", el("p", { className: "bad", textContent: error.message }));
  }
});

/** Has the details made anew the next time, though the same is chosen. */
export const forgetDetails = () => (detailed = {});

let opener = null;
const narrow = matchMedia("(max-width: 820px)"); // there the details lie above the rest

export function choose(what) {
  const kinds = ["agent", "module", "object", "entry", "row", "block"];
  if (kinds.some((kind) => what[kind] && what[kind] === view.chosen[kind])) return close();
  opener ??= document.activeElement;
  view.chosen = what;
  draw();
  if (narrow.matches) $("details-title").focus();
}

function close() {
  view.chosen = {};
  draw();
  opener?.focus();
  opener = null;
}

$("close").onclick = close;
$("when").onclick = () => choose({ block: true });
document.addEventListener("click", ({ target: { line } }) => line && choose({ line })); // numbers in tables
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape" && document.body.classList.contains("chosen")) close();
});

$("act").onclick = () => choose({ acting: true });
