/* The functions of arguments.c, ranges.c and texts.c, for cpython.patch. py/obj.h includes this file. */
#pragma once

/* A dict or a set has a field `changes`. A new iterator makes it odd, and the next change makes it even again, so the
 * iterator notices any number of changes. */
#define RULES_WATCH(table) ((table)->changes |= 1)
#define RULES_NOTE_CHANGE(table) do { if ((table)->changes & 1) (table)->changes++; } while (0)
#define RULES_VERSION(table) ((table)->used << 6 | (table)->changes)

/* The attributes of an instance. Once a script has read its __dict__, they are in that dict. */
#define RULES_MEMBERS(instance) \
  ((instance)->members.is_fixed ? &((mp_obj_dict_t *)(instance)->members.table)->map : &(instance)->members)

#define RULES_IS_INSTANCE(o) \
  (mp_obj_is_obj(o) && ((mp_obj_base_t *)MP_OBJ_TO_PTR(o))->type->flags & MP_TYPE_FLAG_INSTANCE_TYPE)

struct _mp_obj_iter_buf_t;
mp_obj_t mp_obj_tuple_getiter(mp_obj_t tuple, struct _mp_obj_iter_buf_t *buffer);
#define mp_obj_is_tuple_compatible(o) (MP_OBJ_TYPE_GET_SLOT_OR_NULL(mp_obj_get_type(o), iter) == mp_obj_tuple_getiter)

extern const struct _mp_obj_type_t mp_type_RecursionError;
extern const struct _mp_obj_fun_builtin_fixed_t rules_rest_obj, rules_copy_mapping_obj;

mp_obj_t rules_additional(qstr name, size_t n_args, size_t n_kw, const mp_obj_t *args);
void rules_arguments(size_t n_args, const mp_obj_t *args, mp_map_t *named, size_t count, const qstr_short_t *names,
                     mp_obj_t *values);
int instance_count_native_bases(const struct _mp_obj_type_t *type, const struct _mp_obj_type_t **last_native_base);
mp_obj_t rules_native(mp_obj_t value);
mp_obj_t rules_reflect_first(mp_binary_op_t op, mp_obj_t left, mp_obj_t right);
bool rules_has(mp_obj_t value, qstr name);
bool rules_has_slot(const struct _mp_obj_type_t *type, qstr name);
bool rules_is_printable(unichar c);
size_t rules_space(const byte *s, bool is_text);
size_t rules_line_end(const byte *s, const byte *end, bool is_text);
bool rules_is_ascii(mp_obj_t value);
mp_obj_t rules_ascii_number(mp_obj_t value);
qstr rules_class_name(mp_obj_t name);
bool rules_is_mutable(mp_obj_t value);
bool rules_is_mapping(mp_obj_t template, mp_obj_t value);
size_t rules_product(size_t size, mp_int_t *times);
mp_obj_t rules_integer(mp_obj_t value);
mp_int_t rules_position(mp_obj_t value);
mp_obj_t rules_byte(mp_obj_t value);
bool rules_bounds(size_t n_args, const mp_obj_t *args, const byte **start, const byte **end);
mp_obj_t rules_needle(mp_obj_t text, mp_obj_t needle);
void rules_check_mapping(mp_obj_t value);
void rules_update(mp_obj_t dict, mp_obj_t mapping);
void rules_sort_list(mp_obj_t list, mp_obj_t key, bool reverse);
mp_obj_t rules_reversed_dict(mp_obj_t items);
const char *rules_without_underscores(const char *text, size_t *size, bool is_integer);
mp_obj_t rules_convert(size_t n_args, const mp_obj_t *args, mp_map_t *named, bool to_text);
mp_obj_t rules_field(mp_obj_t value, const char *path, const char *end);
