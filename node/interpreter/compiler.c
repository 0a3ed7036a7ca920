/* The state of the compiler for one file, and a hash table that keeps its work linear in the size of that file. */
#include <string.h>
#include "py/objstr.h"
#include "py/objtuple.h"
#include "py/runtime.h"

/* The name of the file that is being compiled, or a size of 0. After a failure, the host reads it from this export. */
struct { const char *text; uint32_t size; } compiling;

typedef struct { const void *owner; uint32_t key, value; } entry;
static entry *entries;
static uint32_t entry_count, slot_count;

void rules_start_compiling(const char *name) {
  compiling.text = name, compiling.size = strlen(name);
  rules_reset_scratch();
  entry_count = slot_count = 0;
}
void rules_finish_compiling(void) { compiling.size = 0; }

static entry *find_entry(const void *owner, uint32_t key) {
  uint32_t at = (key + (uintptr_t)owner * 40503) * 2654435761u >> (__builtin_clz(slot_count) + 1);
  while (entries[at].owner && (entries[at].owner != owner || entries[at].key != key)) at = (at + 1) & (slot_count - 1);
  return &entries[at];
}

/* Return the place of a number in a hash table that lasts for one file. The number is 0 at first, and the next call
 * may move it. MicroPython would search its lists of constants and of variables from the start for each use. */
uint32_t *rules_table_entry(const void *owner, uint32_t key) {
  if (entry_count * 2 >= slot_count) {
    entry *old = entries, *old_end = entries + slot_count;
    slot_count = MAX(slot_count * 2, 1024);
    entries = memset(rules_scratch(slot_count * sizeof(entry)), 0, slot_count * sizeof(entry));
    for (; old < old_end; old++)
      if (old->owner) *find_entry(old->owner, old->key) = *old;
  }
  entry *found = find_entry(owner, key);
  if (!found->owner) *found = (entry){owner, key, 0}, entry_count++;
  return &found->value;
}

static uint32_t hash_bytes(uint32_t hash, const void *data, size_t size) {
  for (size_t i = 0; i < size; i++) hash = (hash ^ ((const uint8_t *)data)[i]) * 16777619;
  return hash;
}

/* Hash a constant. The hashes of Python would not do: those of strings have 16 bits, and that of n / 1024 is 0. */
uint32_t rules_hash_constant(mp_obj_t constant) {
  uint32_t hash = 2166136261u;
  if (mp_obj_is_type(constant, &mp_type_tuple)) {
    const mp_obj_tuple_t *tuple = MP_OBJ_TO_PTR(constant);
    for (size_t i = 0; i < tuple->len; i++) {
      uint32_t item = rules_hash_constant(tuple->items[i]);
      hash = hash_bytes(hash, &item, sizeof item);
    }
    return hash;
  }
  if (mp_obj_is_str_or_bytes(constant)) {
    GET_STR_DATA_LEN(constant, data, size);
    return hash_bytes(hash, data, size);
  }
  if (mp_obj_is_int(constant) || mp_obj_is_float(constant)) {
    double number = mp_obj_is_float(constant) ? mp_obj_float_get(constant) : 0;
    return hash_bytes(MP_OBJ_SMALL_INT_VALUE(mp_unary_op(MP_UNARY_OP_HASH, constant)), &number, sizeof number);
  }
  return (uintptr_t)mp_obj_get_type(constant);
}
