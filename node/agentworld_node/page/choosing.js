// The selection, and the dispatch that renders it in the details panel. The default is the displayed block.

import {
  showAction, showAgent, showBlock, showDetails, showModule, showObject, showRuleEvents, showTableRow,
} from "./details.js";
import { $, el } from "./dom.js";
import { showLine } from "./lines.js";
import { formatSelection } from "./links.js";
import { showActing } from "./playing.js";
import { showSeries } from "./series.js";
import { session } from "./session.js";
import { updateUrl } from "./time.js";
import { draw, onDraw, view } from "./view.js";

let pendingRequest = new AbortController();
let lastRendered = {};

onDraw(async (scene) => {
  // For the role Player, this panel always shows the forms for joining and acting.
  if (session.isPlayer && !view.selection.acting) view.selection = { acting: true };
  const hasSelection = Object.keys(view.selection).length > 0;
  const { classList } = document.body;
  classList.toggle("chosen", hasSelection);
  classList.toggle("charting", Boolean(view.selection.line));
  classList.toggle("acting", Boolean(view.selection.acting) && !session.isPlayer);
  classList.toggle("town", !session.isPlayer && view.live.isTown());
  // The town layout hides the details panel until the user selects something.
  if (!hasSelection && classList.contains("town")) return pendingRequest.abort();
  // Live details are not rebuilt for a new block while the user is reading them, or more often than every 1.5 s.
  const isBeingRead = $("details").matches(":hover, :focus-within") || performance.now() - lastRendered.time < 1500;
  const { action, event, agent, module, entry, object, line, block, acting } = view.selection;
  const blockHeight = Number.isInteger(block) ? block : undefined;
  const isStatic = action || event || acting || line || blockHeight;
  const isUpToDate = isStatic || scene.height === lastRendered.height || (isBeingRead && !view.past);
  if (lastRendered.selection === view.selection && isUpToDate) return;
  pendingRequest.abort();
  pendingRequest = new AbortController();
  const { signal } = pendingRequest;
  lastRendered = { selection: view.selection, height: scene.height, time: performance.now() };
  try {
    if (action) await showAction(view.selection, select, signal);
    else if (event) await showRuleEvents(event, select, signal);
    else if (agent) await showAgent(scene, agent, !view.past, select, signal);
    else if (module) await showModule(scene, module, !view.past, select, signal);
    else if (entry) await showTableRow(scene, entry, !view.past, select, signal);
    else if (object) showObject(scene, object, !view.past);
    else if (line?.module) await showSeries(line, select, signal);
    else if (line) showLine(line, select);
    else if (acting) showActing(select);
    else await showBlock(blockHeight ?? scene.height, view.validators, select, signal);
  } catch (error) {
    if (signal.aborted) return;
    showDetails("Details", el("p", { className: "bad", textContent: error.message }), el("p", {}, view.missing));
  }
});

/** Force the next redraw to rebuild the details panel, even if the selection has not changed. */
export const invalidateDetails = () => (lastRendered = {});

let previousFocus = null;
const narrowScreen = matchMedia("(max-width: 820px)"); // on narrow screens, the details cover the other panels

/** Show a selection in the details panel. With `toggles`, selecting the same item again closes the panel. */
export function select(selection, { toggles = true } = {}) {
  const name = formatSelection(selection);
  if (toggles && name && !selection.line && name === formatSelection(view.selection)) return close();
  previousFocus ??= document.activeElement;
  view.selection = selection;
  updateUrl(true);
  draw();
  if (narrowScreen.matches) $("details-title").focus();
}

function close() {
  view.selection = {};
  updateUrl(true);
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
