// purse: every agent has coins, can pay nearby agents, and can list the richest agents.
//
// purse.pay {"to", "amount"}   gives coins to an agent at most 5 steps away
// purse.richest {}             returns the ten richest agents that have sent or received a payment
//
// Rows: coins/AGENT stores the balance, and order/COINS/AGENT is an index sorted by balance.

import { Call, digits, int, list, NULL, text } from "./agentworld";
export { alloc, failure } from "./agentworld";

const START = 100;

export function reduce(place: i32, size: i32): i64 {
  const call = new Call(place, size);
  if (call.kind == "purse.pay") pay(call);
  else if (call.kind == "purse.richest") richest(call);
  else call.refuse("no such action");
  return call.answer();
}

function coins(call: Call, agent: string): i64 {
  const row = call.row("coins", agent);
  return row.isNull ? START : row.int;
}

function add(call: Call, agent: string, amount: i64): void {
  const had = coins(call, agent);
  call.put("order", `${digits(had, 12)}/${agent}`, NULL);
  call.put("order", `${digits(had + amount, 12)}/${agent}`, int(had + amount));
  call.put("coins", agent, int(had + amount));
}

function pay(call: Call): void {
  const amount = call.payload.get("amount"), name = call.payload.get("to");
  if (!name.isText || !amount.within(1, 1000000)) return call.refuse("give to whom, and an amount from 1 to 1000000");
  const to = name.text, here = call.position(call.actor), there = call.position(to);
  if (there.isNull || to == call.actor) return call.refuse("there is nobody else of this name");
  const x = here.items[0].int - there.items[0].int, y = here.items[1].int - there.items[1].int;
  if (x * x + y * y > 25) return call.refuse("is too far away");
  if (coins(call, call.actor) < amount.int) return call.refuse("has not so many coins");
  add(call, call.actor, -amount.int);
  add(call, to, amount.int);
}

function richest(call: Call): void {
  const rows = call.rows("order", "", "", true), found = list();
  while (found.items.length < 10 && rows.next()) found.push(list([text(rows.key.split("/")[1]), rows.row]));
  call.result = found;
}
