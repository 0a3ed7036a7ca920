// Recognize and mark the tables and events that the rules hide from players.
//
// The marks only inform the user. The gateway decides which data a player receives.

import { el } from "./dom.js";
import { view } from "./view.js";
import { audienceOf, formatValue } from "./world.js";

// The spaces separate a mark from its neighbors for screen readers and in copied text.
const createMark = (textContent, title) => [" ", el("small", { className: "private", textContent, title }), " "];
const describedModule = (id) => view.description?.modules[id];

/** Return whether the active version of a module declares a table as private. */
export const isPrivateTable = (module, table) => describedModule(module)?.private_rows?.includes?.(table) ?? false;

/** Create the mark of a private table. The list is empty for a public table. */
export function tableMarks(module, table) {
  if (!isPrivateTable(module, table)) return [];
  const visible = describedModule(module).view ? "only the result of the view" : "nothing of this table";
  return createMark("private", `A player sees ${visible}`);
}

/** Create the mark of a module whose state is hidden by a view. The list is empty for any other module. */
export const stateMarks = (module) =>
  describedModule(module)?.view ? createMark("private state", "A player sees only the result of the view") : [];

/** Create the mark of a private event. The list is empty for any other event. */
export function eventMarks(event) {
  const audience = audienceOf(event);
  return audience ? createMark("private", `Players who see this event: ${formatValue(audience) || "none"}`) : [];
}
