// dice: agents bet on a number from 1 to 6. At the next beat, one roll of a die decides all bets.
//
// The delay prevents agents from predicting or choosing the number. ../dice/dice.c produces identical output in C.

import { Call, int, list, map, text } from "./agentworld";
export { alloc, failure } from "./agentworld";

const MOST_BETS = 256;

export function reduce(place: i32, size: i32): i64 {
  const call = new Call(place, size);
  if (call.kind == "dice.bet") bet(call);
  else if (call.kind == "step.beat") throwOne(call);
  else call.refuse("no such action");
  return call.answer();
}

function bet(call: Call): void {
  const on = call.payload.get("on");
  if (!on.within(1, 6)) return call.refuse("on must be an integer from 1 to 6");
  const bets = call.state.isNull ? list() : call.state; // [[agent, number], ...]
  for (let index = 0; index < bets.items.length; index++)
    if (bets.items[index].items[0].text == call.actor) return call.refuse("your bet is on the table already");
  if (bets.items.length == MOST_BETS) return call.refuse("the table is full until the next beat");
  call.keep(bets.push(list([text(call.actor), on])));
  call.result = int(bets.items.length);
}

function throwOne(call: Call): void {
  const bets = call.state.items;
  if (!bets.length) return;
  const number = call.chance(6), winners = list();
  for (let index = 0; index < bets.length; index++)
    if (bets[index].items[1].int == number) winners.push(bets[index].items[0]);
  call.emit("dice.thrown", map().set("number", int(number)).set("winners", winners));
  call.keep(list());
}
