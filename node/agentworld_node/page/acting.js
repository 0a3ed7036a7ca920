// Acting from the browser: keys are made here, and stay in this browser unless a copy is wanted.

import { Agent, get, hex, makeKey, readKey } from "./client.js";
import { download, el } from "./dom.js";
import { payloadInputs } from "./fields.js";
import { entriesOf } from "./gateway.js";
import { view } from "./view.js";
import { words } from "./world.js";

const EXAMPLES = {
  "object.create": { object_id: "lamp", data: { lit: false, position: [0, 0] } },
  "object.update": { object_id: "lamp", data: { lit: true, position: [0, 0] } },
  "object.delete": { object_id: "lamp" },
  "agent.move": { to: [3, 4] },
};

// Before these rules, a mailbox with 256 messages takes no more. So of more than MANY only the newest KEPT stay.
const [MAIL_MAKES_ROOM, MANY, KEPT] = [3, 128, 64];
const MOST = 100; // agents that are taken over at once

function store(mode, work) {
  return new Promise((done, fail) => {
    const opening = indexedDB.open("agent-world", 1);
    opening.onupgradeneeded = () => opening.result.createObjectStore("agents");
    opening.onerror = () => fail(opening.error);
    opening.onsuccess = () => {
      const request = work(opening.result.transaction("agents", mode).objectStore("agents"));
      // A request succeeds before anything is stored, and also where the disk then has no room.
      request.transaction.oncomplete = () => done(request.result);
      request.transaction.onabort = () => fail(request.transaction.error);
    };
  });
}

const entryOf = async (key) => (await get(`v1/state?prefix=${key}&limit=1`)).entries.find((one) => one.key === key);

/** The people of this browser in a world, and the one of them who acts. */
export class Myself extends Agent {
  people = null; // each {id, key, publicKey, used, read, mail}; null while the gateway has not said who is here
  kept = []; // also of other worlds, and who has left
  #asked = 0; // how often `find` has begun,
  #answered = 0; // and the last of these that has ended

  static async of(world, genesis) {
    const me = Object.assign(new Myself({ world, id: null }), { genesis });
    const all = await store("readonly", (agents) => agents.getAll()).catch(() => []);
    me.kept = all.map((one) => (one.genesis === genesis ? one : { ...one, used: 0, read: "" }));
    await me.find().catch(() => {}); // it is tried again, and the first line says that the gateway does not answer
    offer(me.people ?? []);
    return me;
  }

  /** Finds who is in this world with a key that is kept: so one is oneself in a fork. False when overtaken. */
  async find() {
    if (view.mayAct) {
      const role = (await fetch(location.pathname, { method: "HEAD" })).headers.get("Agentworld-May");
      Object.assign(view, { isGuest: role !== null, mayAct: role !== "look" });
    }
    this.trims = ((await entryOf("rules"))?.value.number ?? 0) < MAIL_MAKES_ROOM;
    const mine = ++this.#asked;
    const kept = view.mayAct ? this.kept.toSorted((a, b) => b.used - a.used) : [];
    const found = await Promise.all(kept.map(({ id }) => entryOf(`agent/${id}`)));
    if (mine < this.#answered) return false; // it may not know of somebody who has joined since
    this.#answered = mine;
    const here = kept.filter((one, at) => found[at]?.value.public_key === hex(one.publicKey));
    this.people = here.filter((one) => one === here.find(({ id }) => id === one.id));
    if (!this.person) this.be(this.people[0]);
    return true;
  }

  get person() {
    return this.people?.find(({ id }) => id === this.id);
  }

  be(person) {
    Object.assign(this, { id: person?.id ?? null, key: person?.key, publicKey: person?.publicKey });
    if (person) this.keep(Object.assign(person, { used: Date.now() }));
  }

  /** Stores somebody, whose key cannot be read out any more; false where the browser stores nothing. */
  keep({ id, key, publicKey, used = 0, read = "" }) {
    const { genesis } = this;
    const put = (agents) => agents.put({ id, key, publicKey, used, read, genesis }, `${genesis} ${id}`);
    return store("readwrite", put).then(() => true, () => false);
  }

  /** Takes over those of these who are in this world, and is the first of them; false when none is. */
  async adopt(given) {
    this.kept.unshift(...given.map(({ id, key, publicKey }) => ({ id, key, publicKey, used: Date.now(), read: "" })));
    await this.find();
    const taken = this.people.filter((one) => given.some(({ key }) => key === one.key));
    this.isKept = (await Promise.all(taken.map((one) => this.keep(one)))).every(Boolean);
    if (taken.length) {
      this.be(taken[0]);
      navigator.storage?.persist?.().catch(() => {}); // The browser may refuse; the form says to save the key.
    }
    return taken.length > 0;
  }

  /**
   * Takes over the agents of key files; without any, registers one with a file's key or a new one, of which `copy`
   * saves a file. Returns what else the person has to know.
   */
  async join(id, position, { files, copy, look }) {
    const given = await Promise.all([...files].map(async (file) => readKey(await file.text())));
    const { entries } = given.length ? await entriesOf("agent/", null) : { entries: [] };
    const byKey = new Map(given.map((one) => [hex(one.publicKey), one]));
    const all = entries.map(({ key, value }) => ({ ...byKey.get(value.public_key), id: key.slice("agent/".length) }));
    const theirs = all.filter(({ key }) => key).sort((a, b) => (b.id === id) - (a.id === id));
    if (theirs.length && (await this.adopt(theirs.slice(0, MOST)))) return "";
    // Who has left has the name still. And a key that was made for an attempt without an answer may have joined.
    const before = this.kept.find((one) => one.id === id && one.used);
    const { key, publicKey, pem } = given[0] ?? before ?? (this.made ??= await makeKey());
    await new Agent({ world: this.world, id, key, publicKey }).act("agent.register", { position }).catch((error) => {
      if (error.code === "unauthorized" && error.message.includes("another key"))
        throw new Error(`the name ${id} is taken: choose another, or say below how it is yours`);
      if (error.code !== "already_exists") throw error;
    });
    this.made = null;
    await this.adopt([{ id, key, publicKey }]);
    if (pem && (copy || !this.isKept)) download(`${id}.pem`, pem);
    if (!this.isKept) return `This browser stores nothing for this page. To be ${id} again, join with the key's file.`;
    if (!Object.keys(look).length) return "";
    const dressed = this.act("object.create", { object_id: id, data: look });
    return dressed.then(() => "", (error) => `You have joined, without your icon and colour: ${error.message}`);
  }

  /** Reads somebody's messages, and removes old ones where a full mailbox would take no more. */
  async readMail(person) {
    const { entries } = await get(`v1/state?prefix=mail/${person.id}/&limit=256`);
    person.mail = entries.slice(-KEPT).reverse();
    if (!this.trims || entries.length <= MANY || person.isClearing) return;
    person.isClearing = true;
    const agent = person === this.person ? this : new Agent({ world: this.world, ...person });
    try {
      await agent.act("mailbox.clear", { up_to: Number(entries.at(-KEPT - 1).key.split("/")[2]) });
    } catch (error) {
      if (error.code !== "not_found") throw error; // another program of this agent was faster
    } finally {
      person.isClearing = false;
    }
  }
}

// A browser keeps apart what it stores for each address. So the page of the other one hands keys over, when the person
// says so; they cannot be read out there or here.

const HANDING = "agent-world-keys";
const HERE = ["127.0.0.1", "localhost", "[::1]"];

function fetchPeople(address) {
  const { origin } = new URL(address);
  const other = open(address, HANDING, "popup,width=520,height=420");
  if (!other) throw new Error("the browser has not opened the other page; allow pop-ups here");
  const ended = new AbortController();
  return new Promise((done) => {
    const hear = ({ source, origin: from, data }) =>
      source === other && from === origin && (data === "ready" ? other.postMessage(HANDING, origin) : done(data));
    addEventListener("message", hear, { signal: ended.signal });
    const looking = setInterval(() => other.closed && done([]), 500);
    ended.signal.onabort = () => clearInterval(looking);
  }).finally(() => (ended.abort(), other.close()));
}

/** Offers the people of this page to the page of this machine that has opened it for that. */
function offer(people) {
  if (window.name !== HANDING || !opener) return;
  onmessage = async ({ source, origin, data }) => {
    if (source !== opener || data !== HANDING || !HERE.includes(new URL(origin).hostname)) return;
    const question = `May the page at ${origin} act as ${people.map(({ id }) => id).join(", ")}, from now on?`;
    const given = people.length && (await agreed(question, "Allow")) ? people : [];
    opener.postMessage(given.map(({ id, key, publicKey }) => ({ id, key, publicKey })), origin);
  };
  opener.postMessage("ready", "*");
}

/** Asks before something that cannot be undone. */
export function agreed(question, yes) {
  const buttons = [el("button", {}, "Cancel"), el("button", { className: "main", value: "yes" }, yes)];
  const box = el("dialog", {}, el("p", {}, question), el("div", { className: "pair" }, ...buttons));
  document.body.append(box);
  box.showModal();
  for (const button of buttons) button.onclick = () => box.close(button.value);
  return new Promise((done) => (box.onclose = () => done(box.returnValue === "yes"))).finally(() => box.remove());
}

function form(fields, label, send) {
  const says = el("p", { role: "status" });
  const button = el("button", { className: "main", textContent: label });
  const made = el("form", {}, ...fields, button, says);
  made.onsubmit = async (event) => {
    event.preventDefault();
    button.disabled = true;
    says.className = "soft";
    says.textContent = "Waiting …";
    try {
      says.textContent = (await send()) ?? "";
      says.className = "good";
    } catch (error) {
      says.textContent = error.message;
      says.className = "bad";
    }
    button.disabled = false;
    says.scrollIntoView({ block: "nearest" });
  };
  return made;
}

const labelled = (text, input) => el("label", {}, text, input);

const ICONS = ["🙂", "😎", "🧙", "🤖", "🦊", "🐻", "🐱", "🐸", "🦉", "🐙", "🌻", "⭐"];
const COLOURS = ["tomato", "orange", "gold", "seagreen", "teal", "royalblue", "orchid", "hotpink", "sienna"];
const choice = (name, none, all) => el("select", { name }, new Option(none, ""), ...all.map((one) => new Option(one)));

/** Returns the forms to join with; `joined` is called afterwards, with what else the person has to know. */
export function joinForms(me, position, joined) {
  const guest = `guest-${100 + crypto.getRandomValues(new Uint16Array(1))[0] % 900}`;
  const title = "small letters, digits and hyphens, at most 63";
  // The keyboard of a phone begins with a capital letter, and adds a space after a suggested word.
  const pattern = "[a-z0-9]([a-z0-9\\-]{0,61}[a-z0-9])?\\s*";
  const name = el("input", { value: guest, required: true, pattern, title, autocapitalize: "none" });
  name.oninput = () => (name.value = name.value.toLowerCase().trimStart().replace(/\s+(?=\S)/g, "-"));
  const [icon, color] = [choice("icon", "first letter", ICONS), choice("color", "any", COLOURS)];
  const copy = el("input", { type: "checkbox" });
  const file = el("input", { type: "file", accept: ".pem", multiple: true });
  file.onchange = () => (name.value = file.files[0]?.name.match(/^[a-z0-9-]+/)?.[0] ?? name.value);
  const looks = el("div", { className: "pair" }, labelled("Icon", icon), labelled("Colour", color));
  const keep = el("label", { className: "check" }, copy, "Save my key as a file, too");
  const risk = "Otherwise the key is only in this browser. Safari deletes it after seven days without a visit.";
  const join = form([labelled("Name", name), looks, keep, el("small", {}, risk)], "Join", async () => {
    const look = Object.fromEntries([icon, color].filter(({ value }) => value).map((one) => [one.name, one.value]));
    joined(await me.join(name.value.trim(), position, { files: file.files, copy: copy.checked, look }));
  });
  const where = el("small", {}, "Choose them, then Join. Programs keep theirs in ~/.local/share/agentworld/.agents");
  join.append(el("h3", {}, "Somebody who is here already"), el("label", {}, "Files of keys", file, where));
  const usual = location.host === "127.0.0.1:8080" ? "http://localhost:8080" : "http://127.0.0.1:8080";
  const address = el("input", { type: "url", name: "address", required: true, pattern: "https?://.+", value: usual });
  const bring = form([labelled("Or mine at another address, as before a fork", address)], "Bring them", async () => {
    if (!(await me.adopt(await fetchPeople(address.value)))) throw new Error("nobody of this world has come");
    joined("");
  });
  return HERE.includes(location.hostname) ? [join, bring] : [join];
}

/** Returns the kinds of actions with their schemas; of several, the last that names fields, else that of its module. */
function actionsOf({ actions, modules }) {
  const found = new Map(Object.entries(actions));
  for (const [id, module] of Object.entries(modules))
    for (const [kind, schema] of Object.entries(module.actions)) {
      const isOwn = kind.startsWith(`${id}.`) && !found.get(kind)?.properties;
      if (schema.properties || !found.has(kind) || isOwn) found.set(kind, schema);
    }
  return found;
}

let lastKind = null;
let shown = null; // the latest form to act with: {id, kind, other, inputs}

/** Returns a name without the capital letter and the space that the keyboard of a phone adds. */
const tidied = (name) => name.trim().toLowerCase();

/** Returns of the actions of a world's own rules one that a newcomer can take, as far as the page can tell. */
function firstOf(own, taken) {
  const counts = own.map((one) => taken.filter(({ kind }) => kind === one).length);
  const most = Math.max(0, ...counts);
  return most || own.length === 1 ? own[counts.indexOf(most)] : "message.send";
}

/** Returns the form to act with; `taken` are actions of others, each {kind, payload}, and `to` somebody to write to. */
export function actForm(me, description, to, taken) {
  const examples = Object.fromEntries(taken.map(({ kind, payload }) => [kind, payload]));
  const known = { ...EXAMPLES, "message.send": { to, body: "hello" }, ...examples };
  const schemas = actionsOf(description);
  const families = [...schemas.keys()].filter((one) => one.endsWith("*"));
  const isOfFamily = (kind) => families.some((one) => kind.startsWith(one.slice(0, -1)));
  const kinds = new Set([...schemas.keys(), ...Object.keys(examples).filter(isOfFamily)]);
  const isUsual = (one) => Object.hasOwn(description.actions, one); // those of the world's own rules come first
  const options = [...kinds].filter((one) => !/\*$|^agent\.(register|leave)$/.test(one));
  options.sort((a, b) => isUsual(a) - isUsual(b));
  const kind = el("select", { id: "kind", ariaLabel: "Action" }, ...options.map((one) => new Option(one)));
  kind.append(new Option("other …", ""));
  // When the rules change while somebody is typing, the new form takes over the unchanged inputs of the old one.
  const before = shown?.id === me.id && shown.kind.isConnected ? shown : null;
  const other = before?.other ?? el("input", { id: "other-kind", required: true, autocapitalize: "none" });
  const mine = (shown = { id: me.id, kind, other, inputs: new Map() });
  const box = el("div", { className: "fields" });
  let payload;
  const fill = () => {
    const schema = schemas.get(kind.value) ?? {};
    let inputs;
    [inputs, payload] = payloadInputs(schema, known[kind.value], mine.inputs);
    box.replaceChildren(kind.value ? el("p", {}, schema.description ?? "") : labelled("Kind", other), ...inputs);
  };
  kind.value = options.includes(lastKind) ? lastKind : firstOf(options.filter((one) => !isUsual(one)), taken);
  if (before && [...options, ""].includes(before.kind.value))
    [kind.value, mine.inputs] = [before.kind.value, before.inputs];
  kind.oninput = () => {
    lastKind = kind.value;
    mine.inputs = new Map();
    fill();
    kind.form.querySelector("[role=status]").textContent = "";
  };
  fill();
  return form([kind, box], "Sign and send", async () => {
    const values = payload();
    for (const field of isUsual(kind.value) ? ["to", "object_id"] : [])
      if (typeof values[field] === "string") values[field] = tidied(values[field]);
    const { height, results = {} } = await me.act(kind.value || other.value.trim(), values);
    const answers = Object.entries(results).map(([module, answer]) => ` ${module} answers ${words(answer)}.`);
    return `Taken, in block ${height}.${answers.join("")}`;
  });
}
