/* Checks and conversions of arguments, where MicroPython would accept a value that CPython rejects, or lose a change
 * that CPython reports. */
#include <string.h>
#include "py/objint.h"
#include "py/objlist.h"
#include "py/objtype.h"
#include "py/smallint.h"
#include "rules.h"

/* Assign the arguments of a call to `values`, which has their defaults, or MP_OBJ_NULL if there is none. */
void rules_arguments(size_t n_args, const mp_obj_t *args, mp_map_t *named, size_t count, const qstr_short_t *names,
                     mp_obj_t *values) {
  size_t unused = n_args + named->used;
  for (size_t i = 0; i < count; i++) {
    mp_obj_t name = MP_OBJ_NEW_QSTR(names[i]);
    mp_map_elem_t *entry = i < n_args || !unused ? NULL : mp_map_lookup(named, name, MP_MAP_LOOKUP);
    if (i < n_args || entry) values[i] = entry ? entry->value : args[i], unused--;
    else if (values[i] == MP_OBJ_NULL)
      mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("'%q' argument required"), names[i]);
  }
  if (unused) mp_raise_TypeError(MP_ERROR_TEXT("an argument is unknown, or is given twice"));
}

/* Return the built-in value within an instance of a subclass of list, str and so on, or else the value itself. */
mp_obj_t rules_native(mp_obj_t value) {
  if (!mp_obj_is_obj(value)) return value;
  const mp_obj_type_t *type = ((mp_obj_base_t *)MP_OBJ_TO_PTR(value))->type;
  if (!mp_obj_is_instance_type(type)) return value;
  const mp_obj_type_t *base;
  return instance_count_native_bases(type, &base) ? ((mp_obj_instance_t *)MP_OBJ_TO_PTR(value))->subobj[0] : value;
}

bool rules_has(mp_obj_t value, qstr name) {
  mp_obj_t member[2];
  mp_load_method_maybe(value, name, member);
  return member[0] != MP_OBJ_NULL;
}

static mp_obj_t find_member(const mp_obj_type_t *type, qstr name) {
  mp_obj_t member[2];
  mp_load_method_maybe(MP_OBJ_FROM_PTR(type), name, member);
  return member[0];
}

/* Call the reflected method of an instance, such as __radd__, if CPython asks it before the left operand: if its class
 * derives from that of the left one, or before a sequence is joined or repeated. Return NULL without a result. */
mp_obj_t rules_reflect_first(mp_binary_op_t op, mp_obj_t left, mp_obj_t right) {
  static const byte mirrored[] = {MP_BINARY_OP_MORE, MP_BINARY_OP_LESS, MP_BINARY_OP_EQUAL, MP_BINARY_OP_MORE_EQUAL,
                                  MP_BINARY_OP_LESS_EQUAL};
  const mp_obj_type_t *base = mp_obj_get_type(left), *type = mp_obj_get_type(right);
  if (base == type) return MP_OBJ_NULL;
  bool is_built_in = !mp_obj_is_instance_type(base), compares = op <= MP_BINARY_OP_MORE_EQUAL;
  if (op >= MP_BINARY_OP_INPLACE_OR && op <= MP_BINARY_OP_INPLACE_POWER && is_built_in && base != &mp_type_dict &&
      base != &mp_type_set)
    op += MP_BINARY_OP_OR - MP_BINARY_OP_INPLACE_OR;
  if (!compares && (op < MP_BINARY_OP_OR || op > MP_BINARY_OP_POWER)) return MP_OBJ_NULL;
  bool is_sequence = is_built_in && MP_OBJ_TYPE_HAS_SLOT(base, subscr);
  bool joins = is_sequence && (op == MP_BINARY_OP_ADD || op == MP_BINARY_OP_MULTIPLY);
  if (!joins && !mp_obj_is_subclass_fast(type, base)) return MP_OBJ_NULL;
  qstr name = mp_binary_op_method_name[compares ? mirrored[op] : op + MP_BINARY_OP_REVERSE_OR - MP_BINARY_OP_OR];
  mp_obj_t method = find_member(type, name);
  if (method == MP_OBJ_NULL || (!compares && method == find_member(base, name))) return MP_OBJ_NULL;
  mp_obj_t result = mp_call_function_2(method, right, left);
  return result == mp_const_notimplemented ? MP_OBJ_NULL : result;
}

/* Return whether an instance may get an attribute. It may not if all its classes have __slots__ without that name. */
bool rules_has_slot(const mp_obj_type_t *type, qstr name) {
  for (; type && type != &mp_type_object; type = MP_OBJ_TYPE_GET_SLOT_OR_NULL(type, parent)) {
    if (type->base.type != &mp_type_type || !mp_obj_is_instance_type(type)) return true; /* several or built-in bases */
    mp_map_t *members = &MP_OBJ_TYPE_GET_SLOT(type, locals_dict)->map;
    mp_map_elem_t *slots = mp_map_lookup(members, MP_OBJ_NEW_QSTR(MP_QSTR___slots__), MP_MAP_LOOKUP);
    if (!slots || mp_obj_is_true(mp_binary_op(MP_BINARY_OP_CONTAINS, slots->value, MP_OBJ_NEW_QSTR(name))) ||
        mp_obj_is_true(mp_binary_op(MP_BINARY_OP_CONTAINS, slots->value, MP_OBJ_NEW_QSTR(MP_QSTR___dict__))))
      return true;
  }
  return strstr(qstr_str(name), "__"); /* the slot of a private name lacks the prefix of its class */
}

bool rules_is_mutable(mp_obj_t value) {
  const mp_obj_type_t *type = mp_obj_get_type(value);
  return type == &mp_type_list || type == &mp_type_dict || type == &mp_type_set || type == &mp_type_bytearray;
}

/* Return the size of a repeated sequence. Raise MemoryError before the multiplication could overflow. */
size_t rules_product(size_t size, mp_int_t *times) {
  if (!size) *times = 0;
  if ((uint64_t)size * *times >> 28) m_malloc_fail(SIZE_MAX);
  return size * *times;
}

/* Return an integer or a bool as an int, in its compact form if it fits. Raise TypeError for any other value. */
mp_obj_t rules_integer(mp_obj_t value) {
  if (mp_obj_is_small_int(value)) return value;
  mp_obj_t number = mp_obj_is_bool(value) ? MP_OBJ_NEW_SMALL_INT(value == mp_const_true) : rules_native(value);
  if (!mp_obj_is_int(number))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("'%s' object cannot be interpreted as an integer"),
                      mp_obj_get_type_str(value));
  mp_int_t small;
  if (mp_obj_is_small_int(number) || !mpz_as_int_checked(&((mp_obj_int_t *)MP_OBJ_TO_PTR(number))->mpz, &small))
    return number;
  return mp_obj_new_int(small);
}

/* Return an index or the bound of a slice. A huge one becomes a position that is still beyond every sequence. */
mp_int_t rules_position(mp_obj_t value) {
  value = rules_integer(value);
  return mp_obj_is_small_int(value) ? MP_OBJ_SMALL_INT_VALUE(value) : mp_obj_int_sign(value) * MP_SMALL_INT_MAX;
}

mp_obj_t rules_byte(mp_obj_t value) {
  mp_uint_t number = rules_position(value);
  if (number > 255) mp_raise_ValueError(MP_ERROR_TEXT("byte must be in range(0, 256)"));
  return MP_OBJ_NEW_SMALL_INT(number);
}

/* Implement list.sort(). As in CPython, the list is empty while a key function or a comparison can see it. */
void rules_sort_list(mp_obj_t list, mp_obj_t key, bool reverse) {
  mp_obj_list_t *self = MP_OBJ_TO_PTR(list);
  if (!self->len) return;
  mp_obj_list_t original = *self;
  mp_obj_list_init(self, 0);
  self->items[0] = MP_OBJ_SENTINEL; /* an added item overwrites this mark, even if it is removed again */
  nlr_buf_t nlr;
  if (nlr_push(&nlr)) {
    *self = original;
    nlr_jump(nlr.ret_val);
  }
  rules_sort(original.items, original.len, key, reverse);
  if (self->items[0] != MP_OBJ_SENTINEL) mp_raise_ValueError(MP_ERROR_TEXT("list modified during sort"));
  nlr_pop();
  *self = original;
}

void rules_check_mapping(mp_obj_t value) {
  if (!rules_has(value, MP_QSTR_keys))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("'%s' object is not a mapping"), mp_obj_get_type_str(value));
}

/* Add the entries of `**mapping` to a dict. Unlike update(), this takes no list of pairs. */
void rules_update(mp_obj_t dict, mp_obj_t mapping) {
  rules_check_mapping(mapping);
  mp_binary_op(MP_BINARY_OP_INPLACE_OR, dict, mapping);
}

/* ---- The module _expressions, with the helpers that must run between two operands of an expression */

static mp_obj_t copy_mapping(mp_obj_t mapping) {
  mp_obj_t copy = mp_obj_new_dict(0);
  return rules_update(copy, mapping), copy;
}
MP_DEFINE_CONST_FUN_OBJ_1(rules_copy_mapping_obj, copy_mapping);

/* Return the key that stands for `**` in a dict display. The interpreter merges its value into the dict at once. */
static mp_obj_t rest(void) { return MP_OBJ_FROM_PTR(&rules_rest_obj); }
MP_DEFINE_CONST_FUN_OBJ_0(rules_rest_obj, rest);

/* Return the text of a field of an f-string now, if a later field could change the value. */
static mp_obj_t freeze(mp_obj_t value, char conversion) {
  if (!mp_obj_is_obj(value) || mp_obj_is_str(value) || mp_obj_is_int(value) || mp_obj_is_float(value)) return value;
  vstr_t buffer;
  mp_print_t print;
  vstr_init_print(&buffer, 16, &print);
  rules_format(&print, value, conversion, "", 0);
  mp_obj_t text = mp_obj_new_str_from_vstr(&buffer);
  return rules_additional(MP_QSTR_Text, 1, 0, &text);
}
static mp_obj_t early_format(mp_obj_t value) { return freeze(value, 0); }
static MP_DEFINE_CONST_FUN_OBJ_1(early_format_obj, early_format);
static mp_obj_t early_str(mp_obj_t value) { return freeze(value, 's'); }
static MP_DEFINE_CONST_FUN_OBJ_1(early_str_obj, early_str);
static mp_obj_t early_repr(mp_obj_t value) { return freeze(value, 'r'); }
static MP_DEFINE_CONST_FUN_OBJ_1(early_repr_obj, early_repr);
static MP_DEFINE_CONST_FUN_OBJ_1(integer_obj, rules_integer);

RULES_MODULE(rules_expressions, RULES_FUNCTION(MP_QSTR_rest, rules_rest_obj),
             RULES_FUNCTION(MP_QSTR_early_format, early_format_obj), RULES_FUNCTION(MP_QSTR_early_str, early_str_obj),
             RULES_FUNCTION(MP_QSTR_early_repr, early_repr_obj), RULES_FUNCTION(MP_QSTR_integer, integer_obj));
MP_REGISTER_MODULE(MP_QSTR__expressions, rules_expressions);
