/* dice: agents bet on a number from 1 to 6. At the next beat, one roll of a die decides all bets.
 *
 * The delay prevents agents from predicting or choosing the number. ../typescript/dice.ts is the AssemblyScript version,
 * and produces identical output.
 *
 * dice.bet {"on": 3}     places a bet, one per agent, and returns the number of pending bets
 *
 * State: [[agent, number], ...]. Emits dice.thrown {number, winners}.
 */
#include "../sdk/agentworld.h"

#define MOST_BETS 256

static void bet(const aw_input *input, aw_output *output) {
  int64_t on;
  if (!aw_find_int(input->payload, AW_TEXT("on"), 1, 6, &on))
    return aw_refuse(output, AW_TEXT("on must be an integer from 1 to 6"));
  aw_reader r = aw_read(input->state);
  uint32_t bets = input->state.size ? aw_array(&r) : 0;
  aw_span others = {r.at, (uint32_t)(r.end - r.at)};
  for (uint32_t left = bets; left; left--) {
    aw_array(&r);
    if (aw_same(aw_text(&r), input->actor)) return aw_refuse(output, AW_TEXT("your bet is on the table already"));
    aw_int(&r);
  }
  if (bets == MOST_BETS) return aw_refuse(output, AW_TEXT("the table is full until the next beat"));
  output->changed = true;
  aw_put_array(&output->state, bets + 1);
  aw_put_raw(&output->state, others);
  aw_put_array(&output->state, 2);
  aw_put_text(&output->state, input->actor);
  aw_put_int(&output->state, on);
  aw_put_int(&output->result, bets + 1);
}

static void throw_one(const aw_input *input, aw_output *output) {
  aw_reader r = aw_read(input->state);
  uint32_t bets = input->state.size ? aw_array(&r) : 0, count = 0;
  if (!bets) return;
  int64_t number = aw_chance(input, 6);
  aw_writer winners = {0};
  for (; bets; bets--) {
    aw_array(&r);
    aw_span agent = aw_text(&r);
    if (aw_int(&r) != number) continue;
    aw_put_text(&winners, agent);
    count++;
  }
  aw_writer *w = aw_emit(output, AW_TEXT("dice.thrown"));
  aw_put_map(w, 2);
  aw_put_text(w, AW_TEXT("number"));
  aw_put_int(w, number);
  aw_put_text(w, AW_TEXT("winners"));
  aw_put_array(w, count);
  aw_put_raw(w, aw_written(&winners));
  output->changed = true;
  aw_put_array(&output->state, 0);
}

static aw_output play(const aw_input *input) {
  aw_output output = {0};
  if (aw_same(input->kind, AW_TEXT("dice.bet")))
    bet(input, &output);
  else if (aw_same(input->kind, AW_TEXT("step.beat")))
    throw_one(input, &output);
  else
    aw_refuse(&output, AW_TEXT("no such action"));
  return output;
}

AW_ENTRIES(reduce, reduce_batch, play)
