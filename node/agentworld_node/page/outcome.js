// What became of the people in two moments, and the file by which a moment of another world comes here.
//
// The page asks nobody but its own gateway, and that asks no other one for it. So a person carries the moment over.

import { $, el, download } from "./dom.js";
import { stateAt } from "./gateway.js";
import { census } from "./people.js";
import { compareWith } from "./time.js";
import { notify, scene } from "./view.js";
import { fromJson, toJson, unhex } from "./wire.js";
import { isPlace, number, Scene, words } from "./world.js";

const FORMAT = "agent-world moment 1";
const LARGEST = 256 * 2 ** 20;
const FIGURES = ["sum", "median", "least", "most"];

/** Shows the figures of each column that are not the same in two scenes, which have these names. */
export function showOutcome(scenes, names) {
  const both = scenes.map((one) => {
    const columns = census(one).columns.filter(({ figures }) => figures);
    return new Map([{ id: "", name: "people", figures: { sum: one.agents.size } }, ...columns].map((c) => [c.id, c]));
  });
  const head = (textContent, scope = "row") => el("th", { textContent, scope });
  const parts = [...new Map([...both[1], ...both[0]])].flatMap(([id, { name }]) => {
    const said = both.map((columns) => FIGURES.map((of) => words(columns.get(id)?.figures[of] ?? "")));
    if (id && said[0].join(" ") === said[1].join(" ")) return [];
    const cell = (textContent, at) =>
      el("td", { textContent, className: said[0][at] === said[1][at] ? "number soft" : "number" });
    const line = (cells, side) => el("tr", {}, head(side ? "" : name), head(names[side]), ...cells.map(cell));
    return el("tbody", { title: id }, ...said.map(line));
  });
  const heads = el("tr", {}, el("td", { colSpan: 2 }), ...FIGURES.map((of) => head(of, "col")));
  $("outcome").replaceChildren(el("table", {}, el("thead", {}, heads), ...parts));
}

/** Returns the scene in a file; throws for what is none. */
async function sceneOf(file) {
  if (file.size > LARGEST) throw new Error("it is too large");
  const { format, world, height, time, ...state } = fromJson(await file.text());
  if (format !== FORMAT || !world?.trim() || !Number.isInteger(height)) throw new Error("it has another format");
  const found = Object.assign(new Scene(height, state.entries, state), { world, time: Number(time) || 0 });
  const isWhole = [...found.agents.values()].every(isPlace) && [...found.modules.values()].every(unhex);
  if (!isWhole || ![...found.objects.values()].every(({ owner }) => owner)) throw new Error("it is damaged");
  return found;
}

$("save").onclick = async () => {
  const [{ height, time }, world] = [scene(), $("world").textContent];
  try {
    const { entries, ...state } = await stateAt(height);
    const plain = entries.map(({ key, value }) => ({ key, value }));
    download(`${world}-${height}.json`, toJson({ format: FORMAT, world, time, ...state, entries: plain }));
  } catch (error) {
    notify(`Block ${number(height)} cannot be saved: ${error.message}`);
  }
};

$("load").onclick = () => $("moment").click();
$("moment").oninput = async ({ target }) => {
  const [file] = target.files;
  if (!file) return;
  const failed = ({ name, message }) =>
    notify(`${file.name} is no saved world: ${name === "Error" ? message : "it cannot be read as one"}. ` +
      "Make one on the page of the other world, by Compare and Save.", "file");
  await sceneOf(file).then((found) => (notify("", "file"), compareWith(found)), failed);
  target.value = "";
};
