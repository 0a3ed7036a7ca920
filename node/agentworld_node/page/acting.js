// Acting from the browser: the key is made here, and stays in this browser unless a copy is wanted.

import { Agent, get, makeKey, readKey } from "./client.js";
import { el, facts } from "./dom.js";
import { payloadInputs } from "./fields.js";
import { words } from "./world.js";

const EXAMPLES = {
  "object.create": { object_id: "lamp", data: { lit: false, position: [0, 0] } },
  "object.update": { object_id: "lamp", data: { lit: true, position: [0, 0] } },
  "agent.move": { to: [3, 4] },
};

// A mailbox with 256 messages takes no more. So of more than MANY only the newest KEPT stay.
const [MANY, KEPT] = [128, 64];

function store(mode, work) {
  return new Promise((done, fail) => {
    const opening = indexedDB.open("agent-world", 1);
    opening.onupgradeneeded = () => opening.result.createObjectStore("agents");
    opening.onerror = () => fail(opening.error);
    opening.onsuccess = () => {
      const request = work(opening.result.transaction("agents", mode).objectStore("agents"));
      request.onsuccess = () => done(request.result);
      request.onerror = () => fail(request.error);
    };
  });
}

/** The agent of this browser in a world. */
export class Myself extends Agent {
  /** Returns the agent that this browser has, or one without an id. */
  static async of(world, genesis) {
    const kept = await store("readonly", (agents) => agents.get(genesis)).catch(() => null);
    return Object.assign(new Myself({ world, id: null, ...kept }), { genesis });
  }

  /**
   * Registers an agent with a new key, or with that of a file, whose agent may be here already. With `copy` the key is
   * also saved as a file. Returns what else the person has to know.
   */
  async join(id, position, { file, copy }) {
    // A key that was made for an attempt without an answer may have joined. What is kept cannot be read out any more.
    const { key, publicKey, pem } = file ? await readKey(await file.text()) : (this.made ??= await makeKey());
    try {
      await new Agent({ world: this.world, id, key, publicKey }).act("agent.register", { position });
    } catch (error) {
      if (error.code === "unauthorized") throw new Error(`the name ${id} is taken, by another key`);
      if (error.code !== "already_exists") throw error;
    }
    Object.assign(this, { id, key, publicKey });
    const keeping = store("readwrite", (agents) => agents.put({ id, key, publicKey }, this.genesis));
    const isKept = await keeping.then(() => true, () => false);
    if (pem && (copy || !isKept)) download(`${id}.pem`, pem);
    return isKept ? "" : `This browser stores nothing for this page. To be ${id} again, join with the file of the key.`;
  }

  /** Shows the messages that wait, and removes old ones before nobody can write any more. */
  async readMail(box) {
    const { entries } = await get(`v1/state?prefix=mail/${this.id}/&limit=256`);
    if (box) showMessages(box, entries.slice(-KEPT).reverse());
    if (entries.length <= MANY || this.isClearing) return;
    this.isClearing = true;
    try {
      await this.act("mailbox.clear", { up_to: Number(entries.at(-KEPT - 1).key.split("/")[2]) });
    } catch (error) {
      if (error.code !== "not_found") throw error; // another program of this agent was faster
    } finally {
      this.isClearing = false;
    }
  }
}

/** Shows messages in a box, unless it shows them already: who reads or marks them is not disturbed. */
function showMessages(box, entries) {
  const newest = entries[0]?.key;
  if (box.newest === newest) return;
  box.newest = newest;
  const rows = entries.map(({ value }) => [value.from, words(value.body)]);
  box.replaceChildren(...(rows.length ? [el("h3", { textContent: "Messages" }), facts(rows)] : []));
}

function download(name, text) {
  const link = el("a", { href: URL.createObjectURL(new Blob([text])), download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 10_000);
}

function form(fields, label, send) {
  const says = el("p", { role: "status" });
  const button = el("button", { className: "main", textContent: label });
  const made = el("form", {}, ...fields, button, says);
  made.onsubmit = async (event) => {
    event.preventDefault();
    button.disabled = true;
    says.className = "soft";
    says.textContent = "Waiting for a block …";
    try {
      says.textContent = await send();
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

/** Returns the form to join with; `joined` is called afterwards, with what else the person has to know. */
export function joinForm(me, position, joined) {
  const guest = `guest-${100 + crypto.getRandomValues(new Uint16Array(1))[0] % 900}`;
  const title = "small letters, digits and hyphens, at most 63";
  const name = el("input", { value: guest, required: true, pattern: "[a-z0-9]([a-z0-9\\-]{0,61}[a-z0-9])?", title });
  const copy = el("input", { type: "checkbox" });
  const file = el("input", { type: "file", accept: ".pem" });
  file.onchange = () => (name.value = file.files[0]?.name.match(/^[a-z0-9-]+/)?.[0] ?? name.value);
  const about = el("p", {}, "Become an agent of this world. Your key is made here and stays in this browser.");
  const keep = el("label", { className: "check" }, copy, "Save a copy of the key as a file, for other programs");
  const fields = [about, labelled("Name", name), keep, labelled("Or join with the file of a key that you have", file)];
  return form(fields, "Join", async () => {
    joined(await me.join(name.value, position, { file: file.files[0], copy: copy.checked }));
    return `You are ${name.value}.`;
  });
}

/** Returns the kinds of actions with their schemas; of several for one kind, the last that names its fields. */
function actionsOf({ actions, modules }) {
  const found = new Map(Object.entries(actions));
  for (const [kind, schema] of Object.values(modules).flatMap((module) => Object.entries(module.actions))) {
    if (schema.properties || !found.has(kind)) found.set(kind, schema);
  }
  return found;
}

let lastKind = "message.send";

/** Returns the form to act with; the examples are actions that others have taken, and `to` somebody to write to. */
export function actForm(me, description, to, examples) {
  const known = { ...EXAMPLES, "message.send": { to, body: "hello" }, ...examples };
  const schemas = actionsOf(description);
  const families = [...schemas.keys()].filter((one) => one.endsWith("*"));
  const isOfFamily = (kind) => families.some((one) => kind.startsWith(one.slice(0, -1)));
  const kinds = new Set([...schemas.keys(), ...Object.keys(examples).filter(isOfFamily)]);
  const options = [...kinds].filter((one) => !one.endsWith("*") && one !== "agent.register").sort();
  const kind = el("select", { id: "kind" }, ...options.map((one) => new Option(one)), new Option("other …", ""));
  const other = el("input", { id: "other-kind", required: true });
  const box = el("div", { className: "fields" });
  let payload;
  const fill = () => {
    const schema = schemas.get((lastKind = kind.value)) ?? {};
    let inputs;
    [inputs, payload] = payloadInputs(schema, known[kind.value]);
    box.replaceChildren(kind.value ? el("p", {}, schema.description ?? "") : labelled("Kind", other), ...inputs);
  };
  kind.value = options.includes(lastKind) ? lastKind : "message.send";
  kind.oninput = () => {
    fill();
    kind.form.querySelector("[role=status]").textContent = "";
  };
  fill();
  const about = el("p", { textContent: "Click on the map to walk, or use the arrow keys there." });
  return form([about, labelled("Action", kind), box], "Sign and send", async () => {
    const { height, results = {} } = await me.act(kind.value || other.value, payload());
    const answers = Object.entries(results).map(([module, answer]) => ` ${module} answers ${words(answer)}.`);
    return `Taken, in block ${height}.${answers.join("")}`;
  });
}
