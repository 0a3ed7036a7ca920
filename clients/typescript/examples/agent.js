// An example agent that registers, greets each agent that joins, and exits after three greetings.
//
// Usage: node agent.js [GATEWAY [KEY_FILE]]

import { connect, follow, get, Prover } from "agent-world";

const [gateway = "http://127.0.0.1:8080", keyFile = "greeter.pem"] = process.argv.slice(2);
const { world_id: world, genesis_hash: genesis } = await get(`${gateway}/v1/status`);

const greeter = await connect({ gateway, id: "greeter", keyFile });
await greeter.register([0, 0]);

// All proofs depend on this hash, so compare it with one from a source that you trust.
const prover = new Prover(genesis, gateway);
const head = await prover.head();
console.log(`${world} ${genesis}: a quorum has signed block ${head?.block.height}`);

let greeted = 0;
for await (const { height, events } of follow({ gateway, from: 1, kind: "agent.registered" })) {
  for (const { payload } of events.filter((event) => event.payload.agent_id !== greeter.id)) {
    await greeter.act("message.send", { to: payload.agent_id, body: "welcome" });
    const { value } = await prover.value(`agent/${payload.agent_id}`, height);
    console.log(`greeted ${payload.agent_id}, who joined at ${value.position}`);
    greeted += 1;
  }
  if (greeted >= 3) break;
}
