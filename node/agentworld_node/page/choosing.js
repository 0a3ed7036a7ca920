// The selection, and the dispatch that renders it in the details panel. The default is the displayed block.

import { showAgent, showBlock, showDetails, showEventRow, showModule, showObject, showTableRow } from "./details.js";
import { $, el } from "./dom.js";
import { showLine } from "./lines.js";
import { showActing } from "./playing.js";
import { session } from "./session.js";
import { draw, onDraw, view } from "./view.js";

let pendingRequest = new AbortController();
let lastRendered = {};

onDraw(async (scene) => {
  // For the role Player, this panel always shows the forms for joining and acting.
  if (session.isPlayer && !view.selection.acting) view.selection = { acting: true };
  const hasSelection = Object.keys(view.selection).length > 0;
  const { classList } = document.body;
  classList.toggle("chosen", hasSelection);
  classList.toggle("town", !session.isPlayer && view.live.isTown());
  // The town layout hides the details panel until the user selects something.
  if (!hasSelection && classList.contains("town")) return pendingRequest.abort();
  // Live details are not rebuilt for a new block while the user is reading them, or more often than every 1.5 s.
  const isBeingRead = $("details").matches(":hover, :focus-within") || performance.now() - lastRendered.time < 1500;
  const isStatic = view.selection.row || view.selection.acting || view.selection.line;
  const isUpToDate = isStatic || scene.height === lastRendered.height || (isBeingRead && !view.past);
  if (lastRendered.selection === view.selection && isUpToDate) return;
  pendingRequest.abort();
  pendingRequest = new AbortController();
  const { signal } = pendingRequest;
  lastRendered = { selection: view.selection, height: scene.height, time: performance.now() };
  try {
    if (view.selection.row) await showEventRow(view.selection.row, signal);
    else if (view.selection.agent) await showAgent(scene, view.selection.agent, !view.past, select, signal);
    else if (view.selection.module) await showModule(scene, view.selection.module, !view.past, select, signal);
    else if (view.selection.entry) await showTableRow(scene, view.selection.entry, !view.past, select, signal);
    else if (view.selection.object) showObject(scene, view.selection.object, !view.past);
    else if (view.selection.line) showLine(view.selection.line);
    else if (view.selection.acting) showActing(select);
    else await showBlock(scene, view.validators, signal);
  } catch (error) {
    if (!signal.aborted) showDetails("Details", el("p", { className: "bad", textContent: error.message }));
  }
});

/** Force the next redraw to rebuild the details panel, even if the selection has not changed. */
export const invalidateDetails = () => (lastRendered = {});

let previousFocus = null;
const narrowScreen = matchMedia("(max-width: 820px)"); // on narrow screens, the details cover the other panels

/** Show a selection in the details panel. Selecting the same item again closes the panel. */
export function select(selection) {
  const kinds = ["agent", "module", "object", "entry", "row", "block"];
  if (kinds.some((kind) => selection[kind] && selection[kind] === view.selection[kind])) return close();
  previousFocus ??= document.activeElement;
  view.selection = selection;
  draw();
  if (narrowScreen.matches) $("details-title").focus();
}

function close() {
  view.selection = {};
  draw();
  previousFocus?.focus();
  previousFocus = null;
}

$("close").onclick = close;
$("when").onclick = () => select({ block: true });
// Numbers in tables are buttons with a `line` property, which describes their chart.
document.addEventListener("click", ({ target: { line } }) => line && select({ line }));
document.addEventListener("keydown", (event) => {
  // A player's panel cannot be closed. Escape only leaves the form for adding an agent.
  const canClose = session.isPlayer ? view.selection.joining : document.body.classList.contains("chosen");
  if (event.key === "Escape" && canClose) close();
});

$("act").onclick = () => select({ acting: true });
