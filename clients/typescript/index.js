// The entry point from which hack/generate-js builds agentworld.js: the page's client, and WebSockets for Node.js.
//
// The WebSocket class of Node.js is not used. It takes no CA and no pinned certificate, and it keeps the process alive
// for as long as it is open, so a program would not exit after its last action. Version 20 also lacks it by default.
//
// ws is bundled, because `npm install DIRECTORY` only links this package, and would not install a dependency.

import { setNodejsOpener, SUBPROTOCOL } from "../../node/agentworld_node/page/websocket.js";

export * from "../../node/agentworld_node/page/client.js";

const MAX_MESSAGE_BYTES = 4 * 2 ** 20;

setNodejsOpener((url, { token, trust, signal, onOpen, onMessage, onClose }) => {
  const WebSocket = require("ws"); // unlike an import, this never runs in a browser
  const { globalAgent } = process.getBuiltinModule(url.startsWith("https:") ? "node:https" : "node:http");
  const socket = new WebSocket(url, SUBPROTOCOL, {
    headers: token ? { Authorization: `Bearer ${token}` } : {},
    // The global agent knows the program's proxy, but would skip the check of a pinned certificate.
    agent: trust?.createConnection ? undefined : globalAgent,
    ...trust,
    maxPayload: MAX_MESSAGE_BYTES,
    perMessageDeflate: false,
    closeTimeout: 0, // a peer that never completes the closing handshake must not keep the process alive
    finishRequest: (request) => request.on("socket", (stream) => stream.unref()).end(),
  });
  socket.on("open", onOpen).on("error", onClose).on("close", onClose);
  socket.on("message", (data, isBinary) => (isBinary ? onMessage(new Uint8Array(data)) : onClose()));
  signal.addEventListener("abort", () => {
    socket.close(1000);
    socket.terminate();
  });
  return (message) => socket.send(message);
});
