/* clock: a reducer that counts beats, the periodic timer events of a world.
 *
 * State: [beat count, number of the last beat].
 */
#include "../sdk/agentworld.h"

static aw_output tick(const aw_input *input) {
  aw_output output = {.changed = true};
  int64_t beats = 0, number = 0;
  if (input->state.size) {
    aw_reader r = aw_read(input->state);
    if (aw_array(&r) != 2) aw_fail("the state is not that of this module");
    beats = aw_int(&r);
  }
  if (!aw_find_int(input->payload, AW_TEXT("beat"), 1, INT64_MAX, &number)) aw_fail("the event is no beat");
  aw_put_array(&output.state, 2);
  aw_put_int(&output.state, beats + 1);
  aw_put_int(&output.state, number);
  return output;
}

AW_EXPORT(reduce) uint64_t reduce(uint32_t at, uint32_t size) {
  aw_input input = aw_input_of(at, size);
  aw_output output = tick(&input);
  return aw_finish(&output);
}
