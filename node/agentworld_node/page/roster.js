// The table of the people, which sorts by a click.

import { $, current, el, sync } from "./dom.js";
import { badge } from "./looks.js";
import { inOrder, NEAR, recentCensus } from "./people.js";
import { later } from "./view.js";
import { isNumber, number, words } from "./world.js";

const SHOWN = 100;
const [THOUSANDS, ROW_HEIGHT] = [1000, 24];
const hovers = matchMedia("(hover: hover)");
let order = { by: "name", isDescending: false };
let drawn = [];

// Among thousands a hundred rows cost the map ten frames each time. So they are made for who scrolls.
const box = $("agents").closest(".scroll");
let inSight = SHOWN;
function measure() {
  const before = inSight;
  inSight = box.scrollTop ? SHOWN : Math.min(SHOWN, Math.ceil(box.clientHeight / ROW_HEIGHT) + 2);
  if (inSight > before) later();
}
box.onscroll = measure;
new ResizeObserver(measure).observe(box);

/** Makes a row have a button for each cell {id, text, click, title, isNumber}; they stay, and with them the focus. */
function fill(row, cells, role = "cell") {
  const make = () => el("div", { role }, el("button", { className: "plain" }));
  sync(row, cells, ({ id }) => id, make, (cell, { text, click, title = text, isNumber = false, sorted = null }) => {
    const button = cell.lastChild;
    if (button.textContent !== text) button.textContent = text;
    Object.assign(button, { title, onclick: click, hidden: !text });
    cell.classList.toggle("number", isNumber);
    cell.ariaSort = sorted;
  });
}

/** Shows the people whose names contain what is searched for, with all that is kept about them. */
export function showPeople(scene, chosen, choose) {
  const [text, list, all] = [$("find").value.trim().toLowerCase(), $("agents"), recentCensus(scene)];
  if (all.height !== scene.height) later();
  const most = all.names.length > THOUSANDS ? inSight : SHOWN;
  const asked = [scene, text, order, most, all, chosen];
  if (asked.every((one, place) => one === drawn[place])) return;
  // Rows do not change their places below a pointer.
  const isHeld = hovers.matches && list.matches(":hover") && asked.slice(0, 4).every((one, at) => one === drawn[at]);
  drawn = isHeld ? asked.slice(0, 4) : asked;
  const [{ names }, isTown] = [all, document.body.classList.contains("town")];
  const columns = all.columns.filter(({ id }) => isTown || id !== "near");
  const found = [...names.keys()].filter((place) => !text || names[place].toLowerCase().includes(text));
  const values = columns.find(({ id }) => id === order.by)?.values ?? names;
  const held = () => [...list.children].map(({ key }) => names.indexOf(key)).filter((place) => place >= 0);
  const shown = isHeld && list.firstChild ? held() : inOrder(found, values, order.isDescending, most);
  const listed = Math.min(SHOWN, found.length);
  const count = `${listed < names.length ? `${listed} of ` : ""}${number(names.length)}`;
  const title = (document.querySelector("nav [data-tab=agents]").textContent = isTown ? "People" : "Agents");
  $("agents-title").replaceChildren(`${title} `, el("span", { textContent: count }));

  fill($("columns"), [{ id: "name", name: "name" }, ...columns].map(({ id, name, figures }) => {
    const click = () => {
      order = { by: id, isDescending: order.by === id ? !order.isDescending : Boolean(figures) };
      box.scrollTop = 0;
      showPeople(scene, chosen, choose);
    };
    const title = `Sort by ${id === "near" ? `how many others are at most ${NEAR} away` : id}`;
    const sorted = order.by === id ? (order.isDescending ? "descending" : "ascending") : null;
    return { id, text: name, title, click, sorted, isNumber: Boolean(figures) };
  }), "columnheader");

  const numberCell = ({ id, name, prefix }, value, which) => {
    const click = () => choose({ line: { column: id, name, prefix, ...which } });
    return { id, text: number(value), title: "Show as a line", click, isNumber: true };
  };
  sync(list, shown, (place) => names[place], () => el("li", { role: "row" }), (row, place) => {
    const [agent, click] = [names[place], () => choose({ agent: names[place] })];
    fill(row, [{ id: "name", text: agent, click }, ...columns.map((column) => {
      const value = column.values[place];
      if (isNumber(value)) return numberCell(column, value, { agent });
      return { id: column.id, text: value === undefined ? "" : words(value).slice(0, 400), click };
    })]);
    if (row.firstChild.children.length < 2) row.firstChild.prepend(el("i", { onclick: () => choose({ agent }) }));
    badge(row.firstChild.firstChild, scene.lookOf(agent));
    current(row, agent === (chosen.agent ?? chosen.line?.agent));
  });

  const figures = columns.some((column) => column.figures) ? ["median", "sum"] : [];
  sync($("figures"), figures, (of) => of, () => el("div", { role: "row" }), (row, of) => {
    const cell = (one) => (one.figures ? numberCell(one, one.figures[of], { of }) : { id: one.id, text: "" });
    fill(row, [{ id: "name", text: of }, ...columns.map(cell)]);
  });
}
