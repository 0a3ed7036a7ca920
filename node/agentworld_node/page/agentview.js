// Render an agent's view: the data that the rules show to this agent. Players and operators use the same route for it.

import { toJson } from "./client.js";
import { el, keyValueTable } from "./dom.js";
import { tableMarks } from "./privacy.js";
import { inSession } from "./session.js";
import { stateTables } from "./tables.js";
import { onDraw, view } from "./view.js";
import { formatValue, isCollection } from "./world.js";

const OPERATOR_REFRESH_MS = 1000;
const FAILED_VIEW = "The view of this module failed. The operator of the world can see the error.";

/** Split the name "module.table" into [module, table]. A built-in table has no second part. */
export const splitTableName = (name) => name.split(/\.(.*)/s, 2);

/** Turn the fields that are lists of scalars into text, so that a list of names takes one line and not one per name. */
function joinFlatLists(value) {
  if (Array.isArray(value)) return value.some(isCollection) ? value : formatValue(value) || "none";
  if (!isCollection(value)) return value;
  const joinField = ([name, field]) => [name, Array.isArray(field) ? joinFlatLists(field) : field];
  return Object.fromEntries(Object.entries(value).map(joinField));
}

/** Show the response of /v1/player/view in `box`. An unchanged view is not rebuilt, so that selected text stays. */
export function renderAgentView(box, { agent, position, resources, views, failed_views: failed, states, rows }) {
  const renderKey = toJson([agent, position, resources, views, failed, states, rows]);
  if (box.renderKey === renderKey) return;
  box.renderKey = renderKey;
  const renderValue = (value) => stateTables(joinFlatLists(value), Infinity, null);
  const renderModule = ([id, value]) => [el("h3", {}, id), ...renderValue(value)];
  const renderFailure = (id) => [el("h3", {}, id), el("p", { className: "bad" }, FAILED_VIEW)];
  const renderRow = ([name, row]) => [
    el("h3", {}, `Your row in ${name}`, ...tableMarks(...splitTableName(name))),
    ...renderValue(row),
  ];
  box.replaceChildren(
    ...Object.entries({ ...views, ...states }).flatMap(renderModule),
    ...failed.flatMap(renderFailure),
    ...Object.entries(rows).flatMap(renderRow),
    el("h3", {}, "Your agent"),
    keyValueTable([["position", formatValue(position)], ...Object.entries(resources)]),
  );
}

/** Replace the view in `box` with a message. */
export function renderViewMessage(box, text, className = "soft") {
  box.renderKey = null;
  box.replaceChildren(el("p", { className }, text));
}

const operatorTitle = el("summary");
const operatorBox = el("div", { className: "agent-view" });
const operatorSection = el("details", { id: "own-view", ontoggle: refreshOperatorView }, operatorTitle, operatorBox);
let loaded = { agent: null, height: null };
let isLoading = false;

/** Return the part of an operator's acting panel that shows the active agent's view. It loads only while it is open. */
export function operatorViewSection() {
  const { me, description } = view;
  if (loaded.agent !== me.id) {
    loaded = { agent: me.id, height: null };
    operatorTitle.textContent = `View of ${me.id}, as a player sees it`;
    operatorSection.open = Object.values(description.modules).some((one) => one.view || one.private_rows?.length);
    renderViewMessage(operatorBox, "Loading…");
  }
  queueMicrotask(refreshOperatorView); // the caller adds the section to the page first
  return operatorSection;
}

async function refreshOperatorView() {
  const { me, live } = view;
  const isShown = operatorSection.open && operatorSection.checkVisibility?.() !== false && loaded.agent === me.id;
  if (!isShown || isLoading || loaded.height === live.height) return;
  const request = (loaded = { agent: me.id, height: live.height });
  isLoading = true;
  try {
    const agentView = await inSession(() => me.clientOf(me.person).view());
    if (request === loaded) renderAgentView(operatorBox, agentView);
  } catch (error) {
    if (request === loaded) renderViewMessage(operatorBox, error.message, "bad");
    request.height = null; // the timer below retries
  }
  setTimeout(() => {
    isLoading = false;
    refreshOperatorView();
  }, OPERATOR_REFRESH_MS);
}

onDraw(() => operatorSection.isConnected && refreshOperatorView());
