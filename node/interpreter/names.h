/* An index of the interned strings (qstrs) that exist after boot, and lookups of such names in a map. */
#pragma once
#include <stdint.h>

#define RULES_MAX_NAMES 3000 /* later strings take the slower way */

/* MicroPython would search its list of pools for each access to a string. */
typedef struct { const char *text; uint16_t hash, size; } rules_name;
extern rules_name rules_names[RULES_MAX_NAMES];
extern uint32_t rules_name_count;
uint32_t rules_count_qstrs(void);

/* mp_map_lookup for a key that is an interned string, without adding or removing it. */
#define rules_find_name(map, key) \
  ((map)->all_keys_are_qstrs && MP_OBJ_QSTR_VALUE(key) < rules_name_count ? rules_find_indexed_name(map, key) \
                                                                           : mp_map_lookup(map, key, MP_MAP_LOOKUP))
struct _mp_map_t;
struct _mp_map_elem_t *rules_find_indexed_name(struct _mp_map_t *map, void *key);
