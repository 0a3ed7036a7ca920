// Bundle the client modules of the gateway's page into the single file agentworld.js.
//
// The modules are concatenated without their imports, so their top-level names must be unique.

import { readFileSync, writeFileSync } from "node:fs";

const page = new URL("../../node/agentworld_node/page/", import.meta.url);
// Each module comes after its imports. Only the last one keeps its exports.
const MODULES = [
  "wire", "keys", "proof", "payloads", "errors", "credentials", "retries", "failover", "transport", "player",
  "websocket", "socket", "nonces", "outbox", "submission", "keyfile", "keystore", "rekey", "client",
];

const parts = MODULES.map((name) => {
  const text = readFileSync(new URL(`${name}.js`, page), "utf8")
    .replace(/^import \{[^}]*\} from "\.\/.*";\n/gm, "")
    .replace(/^(export \{[^}]*\}) from "\.\/.*";/gm, "$1;")
    .replaceAll(/import\("\.\/\w+\.js"\)\./g, "");
  return name === MODULES.at(-1) ? text : text.replace(/^export /gm, "");
});
writeFileSync(new URL("agentworld.js", import.meta.url), parts.join("\n"));
