// Open a WebSocket for binary messages, in a browser or in Node.js.

export const SUBPROTOCOL = "agentworld.v1";

let openInNodejs = null;

/** Set the function that opens a WebSocket in Node.js. It needs a package, which a browser could not import. */
export function setNodejsOpener(open) {
  openInNodejs = open;
}

/** Return whether this runtime can open a WebSocket. */
export function supportsWebSocket() {
  const { process, WebSocket } = globalThis;
  return Boolean(process?.versions?.node ? openInNodejs && process.getBuiltinModule : WebSocket);
}

/**
 * Start to open a WebSocket at an HTTP URL, and return a function that sends a message.
 *
 * Aborting `signal` closes the socket. `onClose` is called, perhaps repeatedly, if the handshake fails or the
 * connection ends. The socket does not keep Node.js alive.
 */
export function openWebSocket(url, options) {
  return globalThis.process?.versions?.node ? openInNodejs(url, options) : openInBrowser(url, options);
}

function openInBrowser(url, { token, signal, onOpen, onMessage, onClose }) {
  // A browser cannot set headers on a WebSocket, and a token in the URL would reach the logs of proxies.
  const encodedToken = btoa(token).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  const subprotocols = token ? [SUBPROTOCOL, `agentworld.token.${encodedToken}`] : [SUBPROTOCOL];
  const socket = new WebSocket(url.replace(/^http/, "ws"), subprotocols);
  socket.binaryType = "arraybuffer";
  socket.onopen = onOpen;
  socket.onmessage = ({ data }) => (typeof data === "string" ? onClose() : onMessage(new Uint8Array(data)));
  socket.onerror = socket.onclose = onClose;
  signal.addEventListener("abort", () => socket.close(1000));
  return (message) => socket.send(message);
}
