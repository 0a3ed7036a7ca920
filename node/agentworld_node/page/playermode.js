// The page for the role Player, which reads the world only through the player API.
//
// The page waits for the next block with a long poll, and then loads the active agent's view, new events and open
// tables. It builds a small scene from them, so that the map, the event list and the forms work as for an operator.

import { renderAgentView, renderViewMessage, splitTableName } from "./agentview.js";
import { invalidateDetails } from "./choosing.js";
import { toJson } from "./client.js";
import { createInstant, distanceTo, loseClock, setClock, showsClockTime } from "./clock.js";
import { $, el, keepingFocus, scrollBox, syncChildren } from "./dom.js";
import { BoundPlayer, readAs, RestrictedPlayer } from "./identity.js";
import { entries as entriesInOrder } from "./order.js";
import { nullIfNotFound } from "./player.js";
import { readMail, refreshPeople } from "./playing.js";
import { isPrivateTable } from "./privacy.js";
import { sleep } from "./retries.js";
import { getPlayerWorld } from "./session.js";
import { rowTable } from "./tables.js";
import { withDeadline } from "./transport.js";
import { draw, notify, onDraw, view } from "./view.js";
import { formatNumber, Scene, speakerOf } from "./world.js";

const [POLL_WAIT_SECONDS, POLL_TIMEOUT_MS] = [10, 30_000];
const COUNTDOWN_WAIT_SECONDS = 1; // a pause makes no block, so only the end of a poll can stop or restart a countdown
const UPDATE_INTERVAL_MS = 400; // limits the requests of a page in a world with many blocks per second
const HISTORY_BLOCKS = 2000; // how far back the event list starts
const RETAINED_EVENTS = 4000;
const MAX_EVENT_PAGES = 8; // per update, so that a long history does not delay the view
const [TABLE_PAGE_ROWS, MAX_TABLE_ROWS, INITIALLY_OPEN_TABLES] = [50, 1000, 3];
const [MAX_MAP_TABLES, MAX_MAP_ROWS] = [8, 256];

/** Return null for the error of an agent that does not exist, is banned or has another key. Throw any other error. */
function nullIfNotOwned(error) {
  return ["wrong_key", "agent_banned"].includes(error.reason) ? null : nullIfNotFound(error);
}

let world = null; // the latest response of /v1/player/world
// The data of the active agent. `next` is the height of the first block whose events have not been loaded.
let feed = createFeed(null);
let restart = () => {};

function createFeed(agent) {
  return { agent, view: null, next: null, eventRows: [], tables: new Map() };
}

/**
 * Show a world and keep it current, until `signal` aborts or a request fails.
 *
 * `reconnect` must abort `signal` and call this function again.
 */
export async function followAsPlayer(firstResponse, signal, reconnect) {
  restart = reconnect;
  for (let response = firstResponse; ; ) {
    await adoptWorld(response);
    signal.throwIfAborted();
    const hasMoreEvents = await update(signal);
    showStatus();
    draw();
    await sleep(UPDATE_INTERVAL_MS);
    const waitSeconds = world.paused || showsClockTime() ? COUNTDOWN_WAIT_SECONDS : POLL_WAIT_SECONDS;
    const query = `?after=${world.height}&wait_s=${hasMoreEvents ? 0 : waitSeconds}`;
    response = await withDeadline(POLL_TIMEOUT_MS, signal, (deadline, onBytes) =>
      getPlayerWorld(query, deadline, showWaiting, onBytes),
    );
  }
}

/** Take over a response of /v1/player/world. Load the user's agents if it describes another world than before. */
async function adoptWorld(response) {
  const previous = world;
  world = response;
  setClock(world);
  if (view.me?.world !== world.world_id || view.me.genesis !== world.key_scope) {
    if (view.me) notify("The world was recreated. Its previous state and history are no longer available here.");
    const { world_id: worldId, key_scope: genesis, agent_id: agentId, rules: protocolVersion } = world;
    const PlayerClass = agentId ? BoundPlayer : RestrictedPlayer;
    view.me = await PlayerClass.load({ world: worldId, genesis, agentId, protocolVersion });
    feed = createFeed(null);
    $("world").textContent = world.world_id;
    invalidateDetails();
  }
  view.me.protocolVersion = world.rules;
  if (previous && toJson(world.description) === toJson(view.description)) return;
  view.description = world.description;
  showRules(world.description.modules);
  if (view.me.id && !view.selection.joining) invalidateDetails(); // the action form was built for other rules
}

/** Load the active agent's data, and replace the scene. Return whether more events are waiting. */
async function update(signal) {
  const { person } = view.me;
  if (!person) {
    // The events of an agent that has left stay, because they may explain why it was removed.
    feed = { ...createFeed(null), eventRows: feed.eventRows };
    view.live = buildScene([]);
    return false;
  }
  if (feed.agent !== person.id) feed = createFeed(person.id);
  // The agent's key may be replaced between any two of its requests.
  const hasMoreEvents = await loadFeed(person, signal).catch(nullIfNotOwned);
  if (hasMoreEvents !== null) return hasMoreEvents;
  await refreshPeople();
  view.live ??= buildScene([]);
  return view.me.person !== person; // load the view of the new key without waiting for a block
}

async function loadFeed(person, signal) {
  const agentView = await readAs(person, "view", {}, signal);
  feed.view = agentView;
  const [hasMoreEvents, entries] = await Promise.all([
    loadEvents(person, signal),
    fetchMapEntries(person, agentView, signal),
    loadTables(person, agentView, signal),
  ]);
  signal.throwIfAborted();
  view.live = buildScene(entries);
  if (!agentView.active) await refreshPeople();
  return hasMoreEvents;
}

function buildScene(entries) {
  return Object.assign(new Scene(world.height, entries), { eventRows: feed.eventRows, time: world.time_ms });
}

/** Append the agent's new events to the feed. Return whether more are waiting. */
async function loadEvents(person, signal) {
  feed.next ??= Math.max(1, world.height - HISTORY_BLOCKS);
  for (let pages = 0; pages < MAX_EVENT_PAGES; pages++) {
    const { events, next, height } = await readAs(person, "events", { from: feed.next }, signal).catch((error) => {
      if (error.reason !== "history_pruned") throw error;
      return { events: [], next: error.firstHeight, height: world.height };
    });
    signal.throwIfAborted();
    feed.next = next;
    feed.eventRows.push(...events.map((event) => createEventRow(event, person.id)));
    feed.eventRows.splice(0, feed.eventRows.length - RETAINED_EVENTS);
    if (events.some(({ kind }) => kind === "message.sent")) readMail(person);
    if (next > height) return false;
  }
  return true;
}

/** Create the row of the event list for one event. A player does not learn which action caused an event. */
function createEventRow(event, agent) {
  const { kind, tick: height, payload } = event;
  const actor = kind === "message.sent" ? payload.from : (speakerOf(event) ?? payload.module_id ?? agent);
  const actionKind = kind === "agent.moved" ? "agent.move" : kind;
  const refused = kind === "action.rejected";
  return { id: null, height, time: null, actor, kind: actionKind, refused, events: [event], isUnclipped: true };
}

/** Fetch the agents, objects and map rows that the agent may see, as state entries for a scene. */
async function fetchMapEntries(person, { position, others, tables }, signal) {
  const agentEntry = (id, place) => ({ key: `agent/${id}`, value: { position: place } });
  const toEntry = (table, [key, value]) => {
    if (table === "agents") return agentEntry(key, value);
    return { key: table === "objects" ? `object/${key}` : `row/${splitTableName(table).join("/")}/${key}`, value };
  };
  const fetchTable = async (table) =>
    entriesInOrder((await readAs(person, "rows", { table, limit: MAX_MAP_ROWS }, signal)).rows)
      .map((row) => toEntry(table, row));
  const drawn = tables.filter((name) => ["agents", "objects"].includes(name) || splitTableName(name)[1] === "map");
  return [
    ...(await Promise.all(drawn.slice(0, MAX_MAP_TABLES).map(fetchTable))).flat(),
    ...(others?.nearest ?? []).map((other) => agentEntry(other.id, other.position)),
    ...(position ? [agentEntry(person.id, position)] : []),
  ];
}

/** Update the list of tables that the agent may browse, and load the rows of the open ones. */
async function loadTables(person, { tables }, signal) {
  // The view already contains any visible row of a private table, and the acting panel shows the mail.
  const names = tables.filter((name) => name !== "mail" && !isPrivateTable(...splitTableName(name)));
  const initiallyOpen = names.filter((name) => name.includes(".") && !name.endsWith(".map"));
  const create = (name) => createTable(name, initiallyOpen.slice(0, INITIALLY_OPEN_TABLES).includes(name));
  feed.tables = new Map(names.map((name) => [name, feed.tables.get(name) ?? create(name)]));
  await Promise.all([...feed.tables.values()].map((table) => table.load(person, signal)));
}

/** Create a collapsible table. `load` fetches its rows if it is open. */
function createTable(name, open) {
  const prefixInput = el("input", { type: "search", placeholder: "Filter by key prefix", hidden: true });
  prefixInput.ariaLabel = `Filter ${name} by key prefix`;
  const box = el("div");
  const moreButton = el("button", { className: "plain mark", textContent: "Show more", hidden: true });
  const element = el("details", { open }, el("summary", {}, name), prefixInput, box, moreButton);
  element.dataset.table = name;
  let [size, latestLoad] = [TABLE_PAGE_ROWS, 0];
  const load = async (person, signal) => {
    if (!element.open) return;
    const [ownLoad, rows] = [++latestLoad, []];
    let page = { more: true };
    for (let pages = 0; page.more && pages < size / TABLE_PAGE_ROWS; pages++) {
      const query = { table: name, prefix: prefixInput.value, after: page.after, limit: TABLE_PAGE_ROWS };
      page = await readAs(person, "rows", query, signal);
      rows.push(...entriesInOrder(page.rows));
    }
    const renderKey = toJson([rows, page.more]);
    if (ownLoad !== latestLoad || renderKey === box.renderKey) return;
    box.renderKey = renderKey;
    const noRows = el("p", { className: "soft" }, "No rows.");
    const content = rows.length ? scrollBox(name, rowTable(rows, { name })) : noRows;
    keepingFocus(box, () => box.replaceChildren(content));
    moreButton.hidden = !page.more || size >= MAX_TABLE_ROWS;
    if (page.more) prefixInput.hidden = false;
  };
  const reload = () =>
    load(view.me.person).catch((error) => {
      box.renderKey = null;
      box.replaceChildren(el("p", { className: "bad" }, error.message));
    });
  element.ontoggle = prefixInput.oninput = reload;
  moreButton.onclick = () => {
    size += TABLE_PAGE_ROWS;
    return reload();
  };
  return { element, load };
}

function showRules(modules) {
  const renderAction = ([kind, { description = "" }]) => [el("dt", {}, kind), el("dd", {}, description)];
  // A module that only checks a built-in action has nothing to tell about it.
  const isListed = ([kind, { description }]) => description || !Object.hasOwn(world.description.actions, kind);
  const renderModule = ([id, { about, actions }]) => [
    el("h3", {}, id),
    ...String(about ?? "").split("\n\n").map((paragraph) => el("p", {}, paragraph)),
    el("dl", {}, ...Object.entries(actions).filter(isListed).flatMap(renderAction)),
  ];
  const parts = Object.entries(modules).flatMap(renderModule);
  if (!parts.length) parts.push(el("p", { className: "soft" }, "This world has only the built-in actions."));
  $("rules").replaceChildren(...parts);
}

/** Show why the gateway cannot answer for now, such as an issuer whose keys it does not know yet. */
export function showWaiting({ message }) {
  loseClock();
  $("state").className = "bad";
  $("state").textContent = "Waiting";
  $("more").textContent = `${message}. Retrying automatically…`;
}

function showStatus() {
  if (world.stalled) {
    $("state").className = "bad";
    $("state").textContent = "Stalled";
    $("more").textContent = "Too few validators are reachable. The world accepts no actions until they are back.";
    return;
  }
  $("state").className = world.paused ? "unknown" : "";
  $("state").textContent = world.paused ? "Paused" : "Connected";
  $("more").textContent = world.height ? `Block ${formatNumber(world.height)}` : "No blocks yet";
}

/** Repeat the nearest deadline of the view in its title bar, because it may be anywhere in a view that scrolls. */
function showNextDeadline() {
  const left = ({ ms }) => distanceTo(ms) ?? ms; // a view may have times of both kinds
  const [next] = [...$("view").querySelectorAll("dd > time.ahead")].sort((a, b) => left(a) - left(b));
  if (next?.ms === $("deadline").lastChild?.ms) return;
  const label = next?.parentNode.previousSibling.textContent.replace(/_ms$/, "");
  $("deadline").replaceChildren(...(next ? [`${label} `, createInstant(next.ms)] : []));
}

onDraw((scene) => {
  if (!world) return;
  if (feed.agent !== view.me.id) {
    feed = view.me.id ? createFeed(view.me.id) : { ...createFeed(null), eventRows: feed.eventRows };
    view.live = buildScene([]);
    restart();
  }
  $("sight-title").textContent = feed.agent ? `View of ${feed.agent}` : "View";
  if (feed.view) renderAgentView($("view"), feed.view);
  else renderViewMessage($("view"), feed.agent ? "Loading…" : "Join the world to see it as your agent does.");
  syncChildren($("tables"), feed.tables.values(), (table) => table, (table) => table.element);
  showNextDeadline();
  // On a phone, the form for joining is far down the page, and the game starts at the top.
  if (feed.agent && !document.body.classList.contains("joined")) scrollTo(0, 0);
  document.body.classList.toggle("joined", Boolean(feed.agent));
  document.body.classList.toggle("tableless", !feed.tables.size);
  document.body.classList.toggle("mapless", !feed.view?.others && !scene.isTown());
});
