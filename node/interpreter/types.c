/* CPython behavior that MicroPython's built-in types do not have: Unicode letters, assignment to extended slices,
 * type unions, and the wording of errors. */
#include <string.h>
#include <wctype.h>
#include "py/builtin.h"
#include "py/objlist.h"
#include "py/objstr.h"
#include "py/objtuple.h"
#include "py/runtime.h"
#include "py/unicode.h"

/* Implement str.upper() and str.lower() for non-ASCII letters too. */
mp_obj_t rules_case(mp_obj_t text, bool upper) {
  size_t size;
  const byte *s = (const byte *)mp_obj_str_get_data(text, &size), *end = s + size;
  vstr_t result;
  vstr_init(&result, size + 1);
  for (; s < end && *s < 128; s++) result.buf[result.len++] = upper ? unichar_toupper(*s) : unichar_tolower(*s);
  for (; s < end; s = utf8_next_char(s)) {
    unichar c = utf8_get_char(s);
    if (upper ? c == 0x149 || c == 0x390 || c == 0x3b0 || c == 0x1fd2 || c - 0xfb00 < 7 : c == 0x130 || c == 0x3a3)
      return rules_additional(upper ? MP_QSTR_upper : MP_QSTR_lower, 1, 0, &text);
    if (upper && c == 0xdf) vstr_add_str(&result, "SS"); /* German sharp s */
    else
      vstr_add_char(&result, c < 128 ? (upper ? unichar_toupper(c) : unichar_tolower(c))
                                     : upper ? towupper(c) : towlower(c));
  }
  return mp_obj_new_str_from_vstr(&result);
}

/* Implement the predicates isalpha(), isupper() and so on, for str and bytes. */
mp_obj_t rules_is(bool (*kind)(unichar), mp_obj_t text) {
  if (kind == unichar_isdigit && !rules_is_ascii(text)) return rules_additional(MP_QSTR_isdigit, 1, 0, &text);
  mp_buffer_info_t buffer;
  mp_get_buffer_raise(text, &buffer, MP_BUFFER_READ);
  const byte *s = buffer.buf, *end = s + buffer.len;
  bool is_text = mp_obj_is_str(text), for_case = kind == unichar_isupper || kind == unichar_islower, matched = false;
  for (; s < end; s = is_text ? utf8_next_char(s) : s + 1) {
    unichar c = is_text ? utf8_get_char(s) : *s & 128 ? 0 : *s;
    if (for_case && !unichar_isupper(c) && !unichar_islower(c)) continue;
    if (kind == unichar_isspace ? !rules_space(s, is_text) : !kind(c)) return mp_const_false;
    matched = true;
  }
  return mp_obj_new_bool(matched);
}

/* Implement str.split() with the keyword arguments sep and maxsplit. */
mp_obj_t rules_split(size_t n_args, const mp_obj_t *args, mp_map_t *kwargs) {
  mp_obj_t positional[3] = {args[0], mp_const_none, MP_OBJ_NEW_SMALL_INT(-1)};
  static const qstr_short_t names[] = {MP_QSTR_sep, MP_QSTR_maxsplit};
  rules_arguments(n_args - 1, args + 1, kwargs, 2, names, positional + 1);
  return mp_obj_str_split(3, positional);
}

/* Look up a key in an instance of a dict subclass, and call its __missing__ method if the key is absent. */
mp_obj_t rules_item(mp_obj_t object, mp_obj_t dict, mp_obj_t key) {
  mp_map_elem_t *entry = mp_map_lookup(mp_obj_dict_get_map(dict), key, MP_MAP_LOOKUP);
  if (entry) return entry->value;
  mp_obj_t call[2];
  mp_load_method_maybe(MP_OBJ_FROM_PTR(mp_obj_get_type(object)), MP_QSTR___missing__, call);
  if (call[0] == MP_OBJ_NULL) mp_raise_type_arg(&mp_type_KeyError, key);
  return mp_call_function_2(call[0], object, key);
}

/* Return the pairs that dict() and update() iterate. An object with keys() is a mapping, such as a table of rows. */
mp_obj_t rules_pairs(mp_obj_t items) {
  if (!rules_has(items, MP_QSTR_keys)) return items;
  return mp_obj_is_type(rules_native(items), &mp_type_dict) ? mp_call_function_0(mp_load_attr(items, MP_QSTR_items))
                                                            : rules_additional(MP_QSTR_items, 1, 0, &items);
}

/* Convert the result of &, | or ^ to a bool if both operands are bools. */
mp_obj_t rules_logic(mp_binary_op_t op, mp_obj_t other, mp_obj_t result) {
  bool is_logic = (op >= MP_BINARY_OP_OR && op <= MP_BINARY_OP_AND) ||
                  (op >= MP_BINARY_OP_INPLACE_OR && op <= MP_BINARY_OP_INPLACE_AND);
  return is_logic && mp_obj_is_bool(other) ? mp_obj_new_bool(mp_obj_is_true(result)) : result;
}

/* Implement a[::2] = values, or del a[::2] if `values` is NULL. */
mp_obj_t rules_put_steps(mp_obj_t list, mp_obj_t slice, const mp_obj_t *values, size_t n_values) {
  mp_obj_list_t *self = MP_OBJ_TO_PTR(list);
  mp_obj_t all_indexes = mp_obj_new_list(self->len, NULL);
  size_t n, new_len = 0;
  mp_obj_t *indexes;
  mp_obj_get_array(all_indexes, &n, &indexes);
  for (size_t i = 0; i < n; i++) indexes[i] = MP_OBJ_NEW_SMALL_INT(i);
  mp_obj_get_array(mp_obj_subscr(all_indexes, slice, MP_OBJ_SENTINEL), &n, &indexes);
  if (values && n != n_values)
    mp_raise_msg_varg(&mp_type_ValueError,
                      MP_ERROR_TEXT("attempt to assign sequence of size %d to extended slice of size %d"),
                      (int)n_values, (int)n);
  for (size_t i = 0; i < n; i++) self->items[MP_OBJ_SMALL_INT_VALUE(indexes[i])] = values ? values[i] : MP_OBJ_NULL;
  if (values) return mp_const_none;
  for (size_t i = 0; i < self->len; i++)
    if (self->items[i] != MP_OBJ_NULL) self->items[new_len++] = self->items[i];
  memset(self->items + new_len, 0, (self->len - new_len) * sizeof *self->items);
  self->len = new_len;
  return mp_const_none;
}

/* Append the types in one operand of a union to a list. Return false if it is not a type, a tuple or None. */
static bool add_types(mp_obj_t to, mp_obj_t operand) {
  if (mp_obj_is_type(operand, &mp_type_tuple)) {
    const mp_obj_tuple_t *members = MP_OBJ_TO_PTR(operand);
    mp_binary_op(MP_BINARY_OP_INPLACE_ADD, to, operand);
    return members->len && mp_obj_is_type(members->items[0], &mp_type_type);
  }
  if (operand == mp_const_none) operand = MP_OBJ_FROM_PTR(mp_obj_get_type(operand));
  if (mp_obj_is_type(operand, &mp_type_type)) mp_obj_list_append(to, operand);
  return mp_obj_is_type(operand, &mp_type_type);
}

/* Handle a binary operation that MicroPython does not support. A union such as int | str | None becomes a tuple, for
 * isinstance(), and a comparison is retried with swapped operands. Anything else raises TypeError in CPython's
 * wording. */
mp_obj_t rules_unsupported(mp_binary_op_t op, mp_obj_t a, mp_obj_t b) {
  static const char *const comparisons[] = {"<", ">", "==", "<=", ">=", "!="};
  static const char *const others[] = {"|", "^", "&", "<<", ">>", "+", "-", "*",
                                       "@", "//", "/", "%", "** or pow()", "divmod()"};
  const char *a_name = mp_obj_get_type_str(a), *b_name = mp_obj_get_type_str(b);
  mp_obj_t types = mp_obj_new_list(0, NULL);
  if (op == MP_BINARY_OP_OR && (a != mp_const_none || b != a) && add_types(types, a) && add_types(types, b))
    return mp_call_function_1(MP_OBJ_FROM_PTR(&mp_type_tuple), types);
  if (op <= MP_BINARY_OP_MORE_EQUAL) { /* try b > a for a < b, in case only b implements it */
    static const byte mirrored[] = {MP_BINARY_OP_MORE, MP_BINARY_OP_LESS, MP_BINARY_OP_EQUAL,
                                    MP_BINARY_OP_MORE_EQUAL, MP_BINARY_OP_LESS_EQUAL};
    const mp_obj_type_t *type = mp_obj_get_type(b);
    mp_obj_t result =
        MP_OBJ_TYPE_HAS_SLOT(type, binary_op) ? MP_OBJ_TYPE_GET_SLOT(type, binary_op)(mirrored[op], b, a) : MP_OBJ_NULL;
    if (result != MP_OBJ_NULL) return result;
  }
  if (op <= MP_BINARY_OP_NOT_EQUAL)
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("'%s' not supported between instances of '%s' and '%s'"),
                      comparisons[op], a_name, b_name);
  if (op == MP_BINARY_OP_ADD &&
      (mp_obj_is_str(a) || mp_obj_is_type(a, &mp_type_list) || mp_obj_is_type(a, &mp_type_tuple)))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("can only concatenate %s (not \"%s\") to %s"),
                      a_name, b_name, a_name);
  if (op < MP_BINARY_OP_OR || op > MP_BINARY_OP_DIVMOD)
    mp_raise_TypeError(MP_ERROR_TEXT("these types do not support that"));
  mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("unsupported operand type(s) for %s: '%s' and '%s'"),
                    others[op - MP_BINARY_OP_OR], a_name, b_name);
}
