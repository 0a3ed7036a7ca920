// Serves the example, and passes /v1/ on to a gateway, as a web server would: node serve.js [GATEWAY [PORT]]

import { createReadStream } from "node:fs";
import http from "node:http";
import https from "node:https";

const [gateway = "http://127.0.0.1:8080", port = "8000"] = process.argv.slice(2);
const { request } = new URL(gateway).protocol === "https:" ? https : http;
const files = new Map([
  ["/", { type: "text/html", file: new URL("index.html", import.meta.url) }],
  ["/agentworld.js", { type: "text/javascript", file: new URL(import.meta.resolve("agent-world")) }],
]);

const server = http.createServer((incoming, response) => {
  const { url = "", method } = incoming;
  const { host = "", origin, cookie, ...headers } = incoming.headers; // the first three are of this server alone
  const { type, file } = files.get(url) ?? {};
  // Behind `//` stands another host, and `..` leads to other files: their scripts would run as those of this page.
  const address = url.startsWith("/v1/") ? new URL(url, gateway) : null;
  // Other websites can give their names the address of this machine.
  if (!/^(localhost|127\.0\.0\.1)(:\d+)?$/.test(host)) response.writeHead(403).end();
  else if (file) {
    response.setHeader("Content-Type", `${type}; charset=utf-8`);
    createReadStream(file).pipe(response);
  } else if (address?.pathname.startsWith("/v1/")) {
    const upstream = request(address, { method, headers }, (upstreamResponse) => {
      response.writeHead(upstreamResponse.statusCode ?? 502, upstreamResponse.headers);
      upstreamResponse.pipe(response);
    });
    upstream.on("error", () => (response.headersSent ? response.destroy() : response.writeHead(502).end()));
    response.on("close", () => upstream.destroy()); // who leaves follows no more
    incoming.pipe(upstream);
  } else response.writeHead(404).end();
});
server.listen(Number(port), "127.0.0.1", () => {
  const address = server.address();
  console.log(`http://127.0.0.1:${typeof address === "object" && address?.port}`);
});
