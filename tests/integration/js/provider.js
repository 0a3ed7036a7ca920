// An OpenID provider on loopback, which gives JWT access tokens to the clients ada, bob and eve.
// Usage: node provider.js SETTINGS.json
import { createSecretKey } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const { port, keys, cert, key, secret } = JSON.parse(readFileSync(process.argv[2], "utf8"));

const provider = new Provider(`https://127.0.0.1:${port}`, {
  jwks: { keys },
  clients: ["ada", "bob", "eve"].map((name) => ({
    client_id: name,
    client_secret: secret,
    grant_types: ["client_credentials"],
    redirect_uris: [],
    response_types: [],
  })),
  ttl: { ClientCredentials: 600 },
  extraTokenClaims: (_context, token) => ({ groups: token.clientId === "eve" ? ["staff"] : ["staff", "players"] }),
  formats: {
    customizers: {
      // A test asks for a token that has expired, or has another flaw, by sending the claims to replace.
      jwt: (context, _token, jwt) => Object.assign(jwt.payload, JSON.parse(context.get("Test-Claims"))),
    },
  },
  features: {
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      enabled: true,
      getResourceServerInfo(context, resource) {
        const alg = context.get("Test-Algorithm");
        const sign = alg === "HS256" ? { alg, key: createSecretKey(Buffer.from(secret)) } : { alg };
        return { scope: "play", audience: resource.replace("urn:", ""), accessTokenFormat: "jwt", jwt: { sign } };
      },
    },
  },
});

createServer({ cert, key }, provider.callback()).listen(port, "127.0.0.1", () => console.log("listening"));
