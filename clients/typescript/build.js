// Makes agentworld.js, the client in one file, of the modules that the page of each gateway serves.

import { readFileSync, writeFileSync } from "node:fs";

const page = new URL("../../node/agentworld_node/page/", import.meta.url);
const MODULES = ["wire", "keys", "proof", "payloads", "client"]; // each behind what it imports; the last is the client

const parts = MODULES.map((name) => {
  const text = readFileSync(new URL(`${name}.js`, page), "utf8")
    .replace(/^import \{[^}]*\} from "\.\/.*";\n/gm, "")
    .replace(/^(export \{[^}]*\}) from "\.\/.*";/gm, "$1;")
    .replaceAll(/import\("\.\/\w+\.js"\)\./g, "");
  return name === MODULES.at(-1) ? text : text.replace(/^export /gm, "");
});
writeFileSync(new URL("agentworld.js", import.meta.url), parts.join("\n"));
