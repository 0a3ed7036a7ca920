/* Declarations that several of the interpreter's C files share. */
#include "py/runtime.h"

extern mp_obj_t rules_script; /* agentworld.script */

bool rules_less_slowly(mp_obj_t a, mp_obj_t b);

/* Return a < b. Small integers are compared without a call, because sorting and heaps spend most of their fuel here. */
__attribute__((always_inline)) static inline bool rules_less(mp_obj_t a, mp_obj_t b) {
  if (mp_obj_is_small_int(a) && mp_obj_is_small_int(b)) return (mp_int_t)a < (mp_int_t)b;
  return rules_less_slowly(a, b);
}

typedef struct { mp_obj_t key, value; } pair;
typedef bool comparator(const pair *a, const pair *b);

/* Sort `n` pairs. They must be followed by room for n / 2 more. */
void rules_sort_pairs(pair *pairs, size_t n, comparator *is_before);
void rules_reverse(pair *pairs, size_t n);

/* Define a built-in module from the entries of its globals. */
#define RULES_FUNCTION(name, function) {MP_ROM_QSTR(name), MP_ROM_PTR(&function)}
#define RULES_MODULE(module, ...) \
  static const mp_rom_map_elem_t module##_table[] = {__VA_ARGS__}; \
  static MP_DEFINE_CONST_DICT(module##_globals, module##_table); \
  const mp_obj_module_t module = {{&mp_type_module}, (mp_obj_dict_t *)&module##_globals}
