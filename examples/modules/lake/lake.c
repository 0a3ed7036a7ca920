/* lake: the rules of lake.py in C. Both give the same state, events and results.
 *
 * lake.fish {"nets": 3}     returns the number of fish caught
 *
 * State: {"fish": n, "caught": {agent: n, ...}}. Emits lake.caught {fish, left, agent}.
 */
#include "../sdk/agentworld.h"

#define ROOM 10000 /* the maximum number of fish in the lake */

/* Writes the state, adding `catch` to the agent's total. Deterministic CBOR requires sorted keys, shortest first. */
static void keep(aw_output *output, int64_t fish, aw_span caught, aw_span agent, int64_t catch) {
  aw_reader r = aw_read(caught), found;
  uint32_t agents = caught.size ? aw_map(&r) : 0;
  bool is_known = agents && aw_find(caught, agent, &found);
  aw_writer *w = &output->state;
  output->changed = true;
  aw_put_map(w, 2);
  aw_put_text(w, AW_TEXT("fish"));
  aw_put_int(w, fish);
  aw_put_text(w, AW_TEXT("caught"));
  aw_put_map(w, agents + (agent.size && !is_known));
  for (; agents; agents--) {
    aw_span name = aw_text(&r);
    int64_t had = aw_int(&r);
    if (agent.size && (name.size == agent.size ? aw_compare(name, agent) >= 0 : name.size > agent.size)) {
      aw_put_text(w, agent);
      aw_put_int(w, catch + (is_known ? had : 0));
      agent.size = 0;
      if (is_known) continue;
    }
    aw_put_text(w, name);
    aw_put_int(w, had);
  }
  if (agent.size) {
    aw_put_text(w, agent);
    aw_put_int(w, catch);
  }
}

static aw_output live(const aw_input *input) {
  aw_output output = {0};
  aw_reader r;
  int64_t fish = ROOM, nets;
  aw_span caught = {0}, nobody = {0};
  if (input->state.size) {
    if (!aw_find(input->state, AW_TEXT("fish"), &r)) aw_fail("the state is not that of this module");
    fish = aw_int(&r);
    if (aw_find(input->state, AW_TEXT("caught"), &r)) caught = aw_skip(&r);
  }
  if (aw_same(input->kind, AW_TEXT("step.beat"))) {
    keep(&output, fish + fish * (ROOM - fish) / (8 * ROOM), caught, nobody, 0);
    return output;
  }
  if (!aw_find_int(input->payload, AW_TEXT("nets"), 1, 10, &nets)) {
    aw_refuse(&output, AW_TEXT("a boat has 1 to 10 nets"));
    return output;
  }
  int64_t catch = nets * fish / 1000;
  if (!catch) {
    aw_refuse(&output, AW_TEXT("the nets stay empty: let the lake rest"));
    return output;
  }
  fish -= catch;
  keep(&output, fish, caught, input->actor, catch);
  aw_writer *w = aw_emit(&output, AW_TEXT("lake.caught"));
  aw_put_map(w, 3);
  aw_put_text(w, AW_TEXT("fish"));
  aw_put_int(w, catch);
  aw_put_text(w, AW_TEXT("left"));
  aw_put_int(w, fish);
  aw_put_text(w, AW_TEXT("agent"));
  aw_put_text(w, input->actor);
  aw_put_int(&output.result, catch);
  return output;
}

AW_ENTRIES(reduce, reduce_batch, live)
