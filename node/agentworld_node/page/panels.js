// The lists: agents, modules with their charts, events, and the activity along the slider.

import { changesIn, compared } from "./changes.js";
import { $, clock, current, el, moment, sync } from "./dom.js";
import { showOutcome } from "./outcome.js";
import { sized, tables } from "./tables.js";
import { later } from "./view.js";
import { concerns, isNumber, number, stateOf, switchOf, told, words } from "./world.js";

const [EVENTS, FEW_EVENTS] = [100, 25]; // the second among thousands, whose rows are all new each time
const FEW_EVENTS_MS = 1000; // these stay so long: to make them costs the map a frame
const CHANGES = 300;
const [LINES, MORE_LINES] = [12, 48]; // the second where there is no map
const NOTHING = {};
const hovers = matchMedia("(hover: hover)");

/** Shows the newest events, a row for each action; rows do not move away below a pointer or the focus. */
export function showEvents(scene, chosen, choose, isLive) {
  const list = $("events");
  const text = $("search").value.trim().toLowerCase();
  const wanted = (row) => {
    const hidden = switchOf(row);
    if (hidden && !text && !$(hidden).checked) return false;
    told(row);
    return (!chosen.agent || concerns(row, chosen.agent)) && row.text.includes(text);
  };
  const [shown, most] = [[], isLive && !text && !chosen.agent && scene.agents.size > 1000 ? FEW_EVENTS : EVENTS];
  for (let i = scene.rows.length - 1; i >= 0 && shown.length < most; i--)
    if (wanted(scene.rows[i])) shown.push(scene.rows[i]);
  const asked = [isLive, $("moves").checked, $("governance").checked, text, chosen.agent].join();
  const isFresh = list.asked === asked && list.chosen === chosen && performance.now() - list.at < FEW_EVENTS_MS;
  if (most === FEW_EVENTS && isFresh && list.firstChild.key !== (shown[0] ?? NOTHING)) return later();
  const read = hovers.matches ? ":hover, :focus-within" : ":focus-within";
  const held = isLive && list.asked === asked && list.firstChild.key !== NOTHING && list.matches(read);
  const place = held ? shown.indexOf(list.firstChild.key) : 0;
  const says = place ? `${place < 0 ? "many" : place} new` : chosen.agent ? `of ${chosen.agent}` : "";
  $("events-title").replaceChildren("Events ", el("span", { textContent: says }));
  Object.assign(list, { asked, chosen, at: performance.now() });
  const items = held ? [...list.children].map((item) => item.key) : shown.length ? shown : [NOTHING];
  sync(list, items, (row) => row, (row) => {
    if (row === NOTHING) return el("li", { className: "message" }, "Nothing like this in these blocks.");
    const [said, ...then] = told(row);
    const line = el("span", {}, said, ...then.map((one) => el("em", {}, ` → ${one}`)));
    if (row.refused) line.className = "bad";
    const where = [el("i", {}, number(row.height)), el("i", {}, clock(row.time)), el("b", {}, row.who)];
    return el("li", {}, el("button", { onclick: () => choose(row) }, ...where, line));
  }, (item, row) => row !== NOTHING && current(item.firstChild, row === chosen.row));
}

/** Shows where two moments of a world differ. */
export function showChanges(old, now, between, choose) {
  const text = $("filter").value.trim().toLowerCase();
  const asked = [old, old.height, now, now.height, between.entries, text];
  if ($("changes").asked?.every((one, place) => one === asked[place])) return; // rows stay, and with them the focus
  $("changes").asked = asked;
  const block = ({ height }) => `block ${number(height)}`;
  const here = $("world").textContent;
  const names = old.world ? [old.world === here ? "saved" : old.world, here] : [old, now].map(block);
  showOutcome([old, now], names);
  const told = (row) => `${row.kind} ${row.id} ${row.path.join(" ")}`.toLowerCase();
  const found = [...compared(old, now), ...changesIn(between.entries)].filter((row) => told(row).includes(text));
  const times = old.time && !old.world ? ` · ${moment(old.time)} to ${moment(now.time)}` : "";
  const count = `${number(found.length)}${between.hasMore ? " and more" : ""}`;
  const span = old.world ? `, ${block(old)}, to ${here}, ${block(now)}` : ` to ${number(now.height)}`;
  const unread = between.unread?.length ? ` · too large to compare: ${between.unread.join(", ")}` : "";
  const says = `${count} from ${names[0]}${span}${times}${unread}`;
  $("changes-title").replaceChildren("Changes ", el("span", { textContent: says }));
  const lines = found.slice(0, CHANGES).map(({ kind, id, path, before, after, entry }) => {
    const [from, to] = [before, after].map((value) => (value === undefined ? null : words(value)));
    const more = isNumber(before) && isNumber(after) ? BigInt(after) - BigInt(before) : null;
    const change = from === null ? `new: ${to}` : to === null ? `gone: ${from}` : `${from} → ${to}`;
    const line = el("span", {}, `${path.join(" ")} `, el("em", {}, change));
    if (more !== null) line.append(el("em", {}, ` (${more > 0 ? "+" : ""}${number(more)})`));
    const onclick = () => choose(entry ? { entry } : { [kind]: id });
    return el("li", {}, el("button", { onclick }, el("i", {}, kind), el("b", {}, id), line));
  });
  const left = found.length - lines.length;
  const last = !found.length ? "Nothing differs." : left ? `and ${number(left)} more; search for them` : "";
  $("changes").replaceChildren(...lines, ...(last ? [el("li", { className: "message" }, last)] : []));
}

/** Shows what each module keeps, and one of its numbers as a line; `choose` shows all that one keeps. */
export function showModules(scene, choose) {
  const ids = [...new Set([scene.versions, scene.modules, scene.series].flatMap((each) => [...each.keys()]))].sort();
  $("modules-title").replaceChildren("Modules ", el("span", { textContent: ids.length ? "" : "none yet" }));
  const make = (id) => {
    const name = el("button", { className: "plain", textContent: id, onclick: () => choose(id) });
    const title = el("h3", {}, name, el("span"), el("select"));
    return el("article", {}, title, el("div", { className: "chart" }), el("div"));
  };
  sync($("modules"), ids, (id) => id, make, (box, id) => {
    const [title, chart, state] = box.children;
    const choice = title.lastChild;
    choice.previousSibling.textContent = scene.versions.get(id) ?? "";
    const lines = scene.series.get(id) ?? new Map();
    if (choice.length !== lines.size) {
      const names = [...lines.keys()];
      const before = lines.has(choice.value) ? choice.value : names.find((name) => /price|total|^\w+$/.test(name));
      choice.replaceChildren(...names.map((name) => el("option", { textContent: name })));
      if (before) choice.value = before;
    }
    choice.ariaLabel = `Line of ${id}`;
    choice.onchange = () => showModules(scene, choose);
    choice.hidden = chart.hidden = !lines.size;
    if (lines.size) drawLine(chart, lines.get(choice.value), choice.value);
    const most = document.body.classList.contains("placeless") ? MORE_LINES : LINES;
    const [from, rows] = [scene.modules.get(id), scene.tables.get(id)];
    if (state.matches(":active") || (state.most === most && state.from === from && state.rows === rows)) return;
    Object.assign(state, { most, from, rows });
    const kept = from ? tables(stateOf(from), most, `modstate/${id}`, () => choose(id)) : [];
    kept.push(...Object.entries(rows ?? {}).map(([name, count]) => sized(name, count)));
    state.replaceChildren(...(kept.length ? kept : [el("p", { className: "soft", textContent: "keeps nothing yet" })]));
  });
}

const SVG = "http://www.w3.org/2000/svg";
const [WIDE, HIGH] = [300, 60];

/** Draws [height, number] in a box, with a mark at the block `marked`. */
export function drawLine(box, points, name, marked) {
  if (!box.firstChild) {
    const picture = document.createElementNS(SVG, "svg");
    picture.setAttribute("viewBox", `0 0 ${WIDE} ${HIGH}`);
    picture.setAttribute("preserveAspectRatio", "none");
    picture.setAttribute("role", "img");
    picture.append(document.createElementNS(SVG, "path"), document.createElementNS(SVG, "path"));
    box.append(picture, el("dl"));
  }
  const values = points.map(([, value]) => value);
  const [low, high] = [(a, b) => (b < a ? b : a), (a, b) => (b > a ? b : a)].map((better) => values.reduce(better));
  const above = (value) => Number(BigInt(value) - BigInt(low));
  const [from, to] = [points[0][0], points.at(-1)[0]];
  const x = (height) => (((height - from) / Math.max(1, to - from)) * WIDE).toFixed(1);
  const y = (value) => (high > low ? HIGH - 3 - (above(value) / above(high)) * (HIGH - 6) : HIGH / 2).toFixed(1);
  const [picture, list] = box.children;
  picture.firstChild.setAttribute("d", `M${points.map(([height, value]) => `${x(height)} ${y(value)}`).join("L")}`);
  picture.lastChild.setAttribute("d", marked >= from && marked <= to ? `M${x(marked)} 0V${HIGH}` : "");
  picture.setAttribute("aria-label", `${name}, blocks ${from} to ${to}: ${low} to ${high}, last ${values.at(-1)}`);
  const pairs = [["last", values.at(-1)], ["high", high], ["low", low]];
  const both = ([term, value]) => [el("dt", { textContent: term }), el("dd", { textContent: number(value) })];
  list.replaceChildren(...pairs.flatMap(both));
}

/** Shows how much happened along the slider; refusals are red. */
export function showActivity(buckets, from, to, last) {
  const canvas = $("activity");
  const [width, ratio] = [canvas.clientWidth, devicePixelRatio];
  canvas.width = width * ratio;
  canvas.height = 20 * ratio;
  const pen = canvas.getContext("2d");
  pen.scale(ratio, ratio);
  const style = getComputedStyle(document.documentElement);
  const [soft, bad] = ["--soft", "--bad"].map((name) => style.getPropertyValue(name));
  const most = buckets.map(({ actions }) => actions).sort((a, b) => a - b)[Math.floor(buckets.length * 0.97)] || 1;
  const wide = (((buckets[1]?.height ?? last) - (buckets[0]?.height ?? 0)) / Math.max(1, last)) * width;
  for (const bucket of buckets) {
    pen.globalAlpha = bucket.height >= from && bucket.height <= to ? 1 : 0.4;
    for (const [colour, count] of [[soft, bucket.actions], [bad, bucket.refusals]]) {
      const size = count && Math.max(2, Math.min(1, count / most) * 19);
      pen.fillStyle = colour;
      pen.fillRect(((bucket.height - 1) / last) * width, 20 - size, Math.min(4, Math.max(1, wide - 1)), size);
    }
  }
}
