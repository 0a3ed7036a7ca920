// Somebody's own part in the world: joining, walking, acting and messages.

import { actForm, agreed, joinForms } from "./acting.js";
import { ActionNotTaken } from "./client.js";
import { show } from "./details.js";
import { $, el, sync } from "./dom.js";
import { later, notify, onDraw, view } from "./view.js";
import { words } from "./world.js";

const MAIL_MS = 3000;

let map = null;

/** Names the map in whose middle people join. */
export const playOn = (shown) => (map = shown);

const unread = ({ mail = [], read }) => mail.filter(({ key }) => key > read).length;
const counted = (text, count) => (count ? `${text} · ${count} new` : text);
const who = el("select", { id: "who", ariaLabel: "Who acts" });
const mail = el("ul", { id: "mail", ariaLabel: "Messages" });
let again = () => {}; // shows the forms anew

export function showActing(choose) {
  const { me, live, chosen, described } = view;
  again = (more) => choose({ acting: true, ...more });
  if (!me.id || chosen.joining) {
    const joined = (says) => (notify(says, "me"), again());
    return show("Join this world", ...joinForms(me, map.centre.map(Math.round), joined));
  }
  const taken = live.rows.flatMap(({ events }) => events.filter(({ kind }) => kind === "action.taken"));
  const someone = [...live.agents.keys()].find((id) => id !== me.id) ?? me.id;
  const add = el("button", { onclick: () => again({ joining: true }) }, "Add a person");
  const leaving = el("button", { onclick: leave, hidden: !described.actions["agent.leave"] }, "Leave");
  who.onchange = () => again(me.be(me.people.find(({ id }) => id === who.value)));
  const people = el("div", { className: "who pair" }, who, add, leaving);
  const about = el("p", { className: "soft" }, "Tap or click on the map to walk, or use the arrow keys there.");
  const focused = document.activeElement;
  show(me.id, people, mail, actForm(me, described, someone, taken.map(({ payload }) => payload)), about);
  if (focused?.isConnected) focused.focus({ preventScroll: true }); // an input that was moved into the new form
  readMail(me.person);
}

async function leave() {
  if (!(await agreed(`Does ${view.me.id} leave this world? What ${view.me.id} has here may be lost.`, "Leave"))) return;
  await view.me.act("agent.leave", {}).then(findPeople).catch((error) => notify(error.message));
}

async function findPeople() {
  const { me } = view;
  const [id, count] = [me.id, me.people?.length];
  if (!(await me.find())) return;
  if (id && !me.people.some((one) => one.id === id)) notify(`${id} has left this world.`, "me");
  if (view.chosen.acting && !view.chosen.joining && count !== me.people.length) again();
  later();
}

function letter({ value: { from, body } }) {
  const answer = () => {
    Object.assign($("kind"), { value: "message.send" }).oninput();
    const { elements } = $("kind").form;
    elements.to.value = from;
    Object.assign(elements.body, { value: "" }).focus();
  };
  const text = el("p", {}, el("b", {}, from), " ", words(body));
  return el("li", {}, text, el("button", { className: "plain mark", onclick: answer }, "Answer"));
}

async function readMail(person) {
  if (!person) return;
  await view.me.readMail(person).then(later, (error) => {
    // Where the gateway does not answer, the first line says so.
    if (error instanceof ActionNotTaken) notify(`Old messages cannot be removed: ${error.message}`);
  });
}

export async function walk(to) {
  const say = (text) => notify(text, "walk");
  if (view.past) return say("This is the past. Go back to live to walk.");
  await view.me.act("agent.move", { to }).then(() => say(""), (error) => say(error.message));
}

$("map").onkeydown = (event) => {
  const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, 1], ArrowDown: [0, -1] }[event.key];
  const place = view.live?.agents.get(view.me?.id);
  if (!step || !place) return;
  event.preventDefault();
  walk([place[0] + step[0], place[1] + step[1]]);
};

onDraw(() => {
  const { me } = view;
  const { person } = me;
  const people = me.people ?? [];
  sync(mail, person?.mail ?? [], ({ key }) => key, letter);
  if (person && unread(person) && view.chosen.acting && mail.isConnected && !document.hidden)
    me.keep(Object.assign(person, { read: person.mail[0].key }));
  const named = (one) => counted(one.id, unread(one));
  sync(who, people, named, (one) => new Option(named(one), one.id));
  if (who.value !== me.id) who.value = me.id;
  const count = people.reduce((sum, one) => sum + unread(one), 0);
  Object.assign($("act"), { hidden: !view.mayAct, textContent: me.id ? counted(`Act as ${me.id}`, count) : "Join" });
  $("act").classList.toggle("main", count > 0 || !me.id);
  document.title = count ? `(${count}) ${me.world}` : me.world;
});

// Also on a hidden page: others want to write to its people. Of those who do not act, one is looked after each time.
let turn = 0;
setInterval(() => {
  const { me, live } = view;
  if (!live) return;
  if (!me.people || me.people.some(({ id }) => !live.agents.has(id))) findPeople().catch(() => {}); // or next time
  new Set([me.person, me.people?.[turn++ % me.people.length]]).forEach(readMail);
}, MAIL_MS);
