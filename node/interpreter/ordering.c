/* The modules _heapq and _bisect, which library/heapq.py and library/bisect.py export.
 *
 * Items are compared and moved in the same order as in CPython, so a heap in the state is the same list in both. */
#include "py/objlist.h"
#include "py/objtuple.h"
#include "rules.h"

/* Return a < b for any two values. Heaps often hold (priority, item) pairs, which the first items usually decide. */
bool rules_less_slowly(mp_obj_t a, mp_obj_t b) {
  if (mp_obj_is_obj(a) && mp_obj_is_obj(b)) {
    const mp_obj_type_t *type = ((mp_obj_base_t *)MP_OBJ_TO_PTR(a))->type;
    mp_obj_t first = MP_OBJ_NULL, second = MP_OBJ_NULL;
    if (type == ((mp_obj_base_t *)MP_OBJ_TO_PTR(b))->type) {
      if (type == &mp_type_float) return mp_obj_float_get(a) < mp_obj_float_get(b);
      if (type == &mp_type_tuple) {
        const mp_obj_tuple_t *s = MP_OBJ_TO_PTR(a), *t = MP_OBJ_TO_PTR(b);
        if (s->len && t->len) first = s->items[0], second = t->items[0];
      } else if (type == &mp_type_list) {
        const mp_obj_list_t *s = MP_OBJ_TO_PTR(a), *t = MP_OBJ_TO_PTR(b);
        if (s->len && t->len) first = s->items[0], second = t->items[0];
      }
    }
    if (first != second && mp_obj_is_small_int(first) && mp_obj_is_small_int(second))
      return (mp_int_t)first < (mp_int_t)second;
  }
  return mp_obj_is_true(mp_binary_op(MP_BINARY_OP_LESS, a, b));
}

/* ---- heapq */

static mp_obj_list_t *as_heap(mp_obj_t heap) {
  mp_obj_t list = mp_obj_is_type(heap, &mp_type_list) ? heap : mp_obj_cast_to_native_base(heap, &mp_type_list);
  if (list == MP_OBJ_NULL)
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("a heap must be a list, not %s"), mp_obj_get_type_str(heap));
  return MP_OBJ_TO_PTR(list);
}
static mp_obj_list_t *as_nonempty_heap(mp_obj_t heap) {
  mp_obj_list_t *list = as_heap(heap);
  if (!list->len) mp_raise_msg(&mp_type_IndexError, MP_ERROR_TEXT("index out of range"));
  return list;
}

/* Compare two items of a heap. A script's own __lt__ could resize the list, and the indexes would then be invalid. */
__attribute__((always_inline)) static inline bool is_before(mp_obj_list_t *heap, size_t size, size_t i, size_t j) {
  bool result = rules_less(heap->items[i], heap->items[j]);
  if (heap->len != size) mp_raise_msg(&mp_type_RuntimeError, MP_ERROR_TEXT("list changed size during iteration"));
  return result;
}
__attribute__((always_inline)) static inline void swap(mp_obj_t *items, size_t i, size_t j) {
  mp_obj_t item = items[i];
  items[i] = items[j], items[j] = item;
}
static void move_up(mp_obj_list_t *heap, size_t position, size_t top) {
  size_t size = heap->len;
  while (position > top && is_before(heap, size, position, (position - 1) / 2)) {
    swap(heap->items, position, (position - 1) / 2);
    position = (position - 1) / 2;
  }
}

/* Restore the heap below `top`: move the smaller child up at each level, then move the item up from the leaf. */
static void move_down(mp_obj_list_t *heap, size_t top) {
  size_t size = heap->len, position = top;
  for (size_t child; (child = 2 * position + 1) < size; position = child) {
    if (child + 1 < size && !is_before(heap, size, child, child + 1)) child++;
    swap(heap->items, position, child);
  }
  move_up(heap, position, top);
}

static mp_obj_t heappush(mp_obj_t heap, mp_obj_t item) {
  mp_obj_list_t *list = as_heap(heap);
  mp_obj_list_append(MP_OBJ_FROM_PTR(list), item);
  move_up(list, list->len - 1, 0);
  return mp_const_none;
}
static MP_DEFINE_CONST_FUN_OBJ_2(heappush_obj, heappush);
static mp_obj_t heapreplace(mp_obj_t heap, mp_obj_t item) {
  mp_obj_list_t *list = as_nonempty_heap(heap);
  mp_obj_t smallest = list->items[0];
  list->items[0] = item;
  move_down(list, 0);
  return smallest;
}
static MP_DEFINE_CONST_FUN_OBJ_2(heapreplace_obj, heapreplace);
static mp_obj_t heappop(mp_obj_t heap) {
  mp_obj_list_t *list = as_nonempty_heap(heap);
  mp_obj_t last = list->items[--list->len];
  return list->len ? heapreplace(heap, last) : last;
}
static MP_DEFINE_CONST_FUN_OBJ_1(heappop_obj, heappop);
static mp_obj_t heappushpop(mp_obj_t heap, mp_obj_t item) {
  mp_obj_list_t *list = as_heap(heap);
  return list->len && rules_less(list->items[0], item) ? heapreplace(heap, item) : item;
}
static MP_DEFINE_CONST_FUN_OBJ_2(heappushpop_obj, heappushpop);
static mp_obj_t heapify(mp_obj_t heap) {
  mp_obj_list_t *list = as_heap(heap);
  for (size_t top = list->len / 2; top--;) move_down(list, top);
  return mp_const_none;
}
static MP_DEFINE_CONST_FUN_OBJ_1(heapify_obj, heapify);

RULES_MODULE(rules_heapq, RULES_FUNCTION(MP_QSTR_heapify, heapify_obj), RULES_FUNCTION(MP_QSTR_heappop, heappop_obj),
             RULES_FUNCTION(MP_QSTR_heappush, heappush_obj), RULES_FUNCTION(MP_QSTR_heappushpop, heappushpop_obj),
             RULES_FUNCTION(MP_QSTR_heapreplace, heapreplace_obj));
MP_REGISTER_MODULE(MP_QSTR__heapq, rules_heapq);

/* ---- bisect */

/* Find the place for x in a sorted sequence, and insert it there or return the index. Equal items come before that
 * place if `is_right`, and after it otherwise. */
static mp_obj_t search(size_t n_args, const mp_obj_t *args, mp_map_t *named, bool is_right, bool inserts) {
  static const mp_arg_t allowed[] = {
      {MP_QSTR_a, MP_ARG_REQUIRED | MP_ARG_OBJ},
      {MP_QSTR_x, MP_ARG_REQUIRED | MP_ARG_OBJ},
      {MP_QSTR_lo, MP_ARG_INT, {.u_int = 0}},
      {MP_QSTR_hi, MP_ARG_OBJ, {.u_rom_obj = MP_ROM_NONE}},
      {MP_QSTR_key, MP_ARG_KW_ONLY | MP_ARG_OBJ, {.u_rom_obj = MP_ROM_NONE}},
  };
  mp_arg_val_t values[MP_ARRAY_SIZE(allowed)];
  mp_arg_parse_all(n_args, args, named, MP_ARRAY_SIZE(allowed), allowed, values);
  mp_obj_t sequence = values[0].u_obj, x = values[1].u_obj, key = values[4].u_obj;
  mp_obj_t wanted = inserts && key != mp_const_none ? mp_call_function_1(key, x) : x;
  mp_int_t low = values[2].u_int, high = values[3].u_obj == mp_const_none ? -1 : mp_obj_get_int(values[3].u_obj);
  if (low < 0) mp_raise_ValueError(MP_ERROR_TEXT("lo must be non-negative"));
  if (!mp_obj_is_type(sequence, &mp_type_list) && mp_obj_is_type(rules_native(sequence), &mp_type_dict) &&
      (high == -1 || low < high))
    mp_raise_TypeError(MP_ERROR_TEXT("a dict is not a sequence; search a sorted list of its keys"));
  if (high == -1) high = mp_obj_get_int(mp_obj_len(sequence)); /* CPython also treats hi=-1 as the default */
  const mp_obj_list_t *list = mp_obj_is_type(sequence, &mp_type_list) ? MP_OBJ_TO_PTR(sequence) : NULL;
  while (low < high) {
    size_t middle = ((size_t)low + (size_t)high) / 2;
    mp_obj_t item = list && middle < list->len ? list->items[middle]
                                               : mp_obj_subscr(sequence, mp_obj_new_int(middle), MP_OBJ_SENTINEL);
    if (key != mp_const_none) item = mp_call_function_1(key, item);
    if (is_right ? rules_less(wanted, item) : !rules_less(item, wanted)) high = middle;
    else low = middle + 1;
  }
  if (!inserts) return mp_obj_new_int(low);
  mp_obj_t insert[4];
  mp_load_method(sequence, MP_QSTR_insert, insert);
  insert[2] = mp_obj_new_int(low), insert[3] = x;
  mp_call_method_n_kw(2, 0, insert);
  return mp_const_none;
}
#define SEARCH(name, is_right, inserts) \
  static mp_obj_t name(size_t n_args, const mp_obj_t *args, mp_map_t *named) { \
    return search(n_args, args, named, is_right, inserts); \
  } \
  static MP_DEFINE_CONST_FUN_OBJ_KW(name##_obj, 0, name)
SEARCH(bisect_left, false, false);
SEARCH(bisect_right, true, false);
SEARCH(insort_left, false, true);
SEARCH(insort_right, true, true);

RULES_MODULE(rules_bisect, RULES_FUNCTION(MP_QSTR_bisect_left, bisect_left_obj),
             RULES_FUNCTION(MP_QSTR_bisect_right, bisect_right_obj),
             RULES_FUNCTION(MP_QSTR_insort_left, insort_left_obj),
             RULES_FUNCTION(MP_QSTR_insort_right, insort_right_obj));
MP_REGISTER_MODULE(MP_QSTR__bisect, rules_bisect);
