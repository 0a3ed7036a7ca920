/* The type range, which replaces MicroPython's. Its bounds can be any integers, such as times in milliseconds. */
#include "py/objtuple.h"
#include "py/runtime.h"
#include "py/smallint.h"

/* An iterator has the same fields, and advances its start. */
typedef struct { mp_obj_base_t base; mp_obj_t start, stop, step; } range;

#define SMALL MP_OBJ_NEW_SMALL_INT
#define OP(name, a, b) mp_binary_op(MP_BINARY_OP_##name, a, b)
static bool is_positive(mp_obj_t n) { return OP(MORE, n, SMALL(0)) == mp_const_true; }

static mp_obj_t length_of(const range *r) {
  mp_obj_t n = OP(SUBTRACT, SMALL(0), OP(FLOOR_DIVIDE, OP(SUBTRACT, r->start, r->stop), r->step));
  return is_positive(n) ? rules_integer(n) : SMALL(0);
}
static mp_obj_t item_at(const range *r, mp_obj_t index) {
  return rules_integer(OP(ADD, r->start, OP(MULTIPLY, index, r->step)));
}
static mp_obj_t new_range(mp_obj_t start, mp_obj_t stop, mp_obj_t step) {
  range *r = m_new_obj(range);
  *r = (range){{&mp_type_range}, start, stop, step};
  return MP_OBJ_FROM_PTR(r);
}

static mp_obj_t next_large(mp_obj_t self) {
  range *r = MP_OBJ_TO_PTR(self);
  mp_obj_t item = r->start;
  if (mp_binary_op(is_positive(r->step) ? MP_BINARY_OP_LESS : MP_BINARY_OP_MORE, item, r->stop) == mp_const_false)
    return MP_OBJ_STOP_ITERATION;
  r->start = OP(ADD, item, r->step);
  return item;
}
static MP_DEFINE_CONST_OBJ_TYPE(large_iterator, MP_QSTR_iterator, MP_TYPE_FLAG_ITER_IS_ITERNEXT, iter, next_large);

/* The fields are tagged small integers, which compare like their values. */
static mp_obj_t next_small(mp_obj_t self) {
  range *r = MP_OBJ_TO_PTR(self);
  mp_int_t item = (mp_int_t)r->start, step = (mp_int_t)r->step;
  if (step > 0 ? item >= (mp_int_t)r->stop : item <= (mp_int_t)r->stop) return MP_OBJ_STOP_ITERATION;
  r->start = (mp_obj_t)(item + step - 1);
  return (mp_obj_t)item;
}
static MP_DEFINE_CONST_OBJ_TYPE(small_iterator, MP_QSTR_iterator, MP_TYPE_FLAG_ITER_IS_ITERNEXT, iter, next_small);

static mp_obj_t iterate(mp_obj_t self, mp_obj_iter_buf_t *buffer) {
  range *r = (range *)buffer;
  *r = *(range *)MP_OBJ_TO_PTR(self);
  bool is_small = mp_obj_is_small_int(r->start) && mp_obj_is_small_int(r->stop) && mp_obj_is_small_int(r->step) &&
                  MP_SMALL_INT_FITS(MP_OBJ_SMALL_INT_VALUE(r->stop) + MP_OBJ_SMALL_INT_VALUE(r->step));
  r->base.type = is_small ? &small_iterator : &large_iterator;
  return MP_OBJ_FROM_PTR(r);
}

static mp_obj_t create(const mp_obj_type_t *type, size_t n_args, size_t n_kw, const mp_obj_t *args) {
  if (n_kw || n_args - 1 > 2) mp_arg_check_num(n_args, n_kw, 1, 3, false);
  mp_obj_t bounds[] = {SMALL(0), SMALL(0), SMALL(1)};
  for (size_t i = 0; i < n_args; i++) bounds[i + (n_args == 1)] = rules_integer(args[i]);
  if (bounds[2] == SMALL(0)) mp_raise_ValueError(MP_ERROR_TEXT("range() arg 3 must not be zero"));
  return new_range(bounds[0], bounds[1], bounds[2]);
}

static void print(const mp_print_t *to, mp_obj_t self, mp_print_kind_t kind) {
  range *r = MP_OBJ_TO_PTR(self);
  mp_print_str(to, "range");
  mp_obj_print_helper(to, mp_obj_new_tuple(r->step == SMALL(1) ? 2 : 3, &r->start), kind);
}

/* Return a tuple that is equal for ranges with the same items. */
static mp_obj_t identify(const range *r) {
  mp_obj_t parts[] = {length_of(r), r->start, r->step};
  return mp_obj_new_tuple(parts[0] == SMALL(0) ? 1 : parts[0] == SMALL(1) ? 2 : 3, parts);
}
static mp_obj_t unary(mp_unary_op_t op, mp_obj_t self) {
  range *r = MP_OBJ_TO_PTR(self);
  if (op == MP_UNARY_OP_HASH) return mp_unary_op(op, identify(r));
  if (op == MP_UNARY_OP_BOOL) return mp_obj_new_bool(length_of(r) != SMALL(0));
  return op == MP_UNARY_OP_LEN ? length_of(r) : MP_OBJ_NULL;
}
static mp_obj_t binary(mp_binary_op_t op, mp_obj_t self, mp_obj_t other) {
  range *r = MP_OBJ_TO_PTR(self);
  if (op == MP_BINARY_OP_EQUAL && mp_obj_is_type(other, &mp_type_range))
    return OP(EQUAL, identify(r), identify(MP_OBJ_TO_PTR(other)));
  if (op != MP_BINARY_OP_CONTAINS || !mp_obj_is_int(other)) return MP_OBJ_NULL;
  bool is_rising = is_positive(r->step);
  return mp_obj_new_bool(!is_positive(is_rising ? OP(SUBTRACT, r->start, other) : OP(SUBTRACT, other, r->start)) &&
                         is_positive(is_rising ? OP(SUBTRACT, r->stop, other) : OP(SUBTRACT, other, r->stop)) &&
                         !mp_obj_is_true(OP(MODULO, OP(SUBTRACT, other, r->start), r->step)));
}

static mp_obj_t subscript(mp_obj_t self, mp_obj_t index, mp_obj_t value) {
  range *r = MP_OBJ_TO_PTR(self);
  if (value != MP_OBJ_SENTINEL) return MP_OBJ_NULL;
  mp_obj_t length = length_of(r);
  if (mp_obj_is_type(index, &mp_type_slice)) {
    mp_bound_slice_t slice;
    if (!mp_obj_is_small_int(length)) mp_raise_msg(&mp_type_OverflowError, MP_ERROR_TEXT("the range is too long"));
    mp_obj_slice_indices(index, MP_OBJ_SMALL_INT_VALUE(length), &slice);
    mp_obj_t step = ((mp_obj_slice_t *)MP_OBJ_TO_PTR(index))->step;
    step = step == mp_const_none ? r->step : rules_integer(OP(MULTIPLY, r->step, step));
    return new_range(item_at(r, SMALL(slice.start)), item_at(r, SMALL(slice.stop)), step);
  }
  index = rules_integer(index);
  if (OP(LESS, index, SMALL(0)) == mp_const_true) index = OP(ADD, index, length);
  if (OP(LESS, index, SMALL(0)) == mp_const_true || OP(LESS, index, length) == mp_const_false)
    mp_raise_msg(&mp_type_IndexError, MP_ERROR_TEXT("range object index out of range"));
  return item_at(r, index);
}

static mp_obj_t reverse(mp_obj_t self) {
  range *r = MP_OBJ_TO_PTR(self);
  mp_obj_t last = item_at(r, OP(SUBTRACT, length_of(r), SMALL(1)));
  return mp_getiter(new_range(last, item_at(r, SMALL(-1)), OP(SUBTRACT, SMALL(0), r->step)), NULL);
}
static MP_DEFINE_CONST_FUN_OBJ_1(reverse_obj, reverse);

static void attribute(mp_obj_t self, qstr name, mp_obj_t *dest) {
  range *r = MP_OBJ_TO_PTR(self);
  if (dest[0] != MP_OBJ_NULL) return;
  if (name == MP_QSTR___reversed__) dest[0] = MP_OBJ_FROM_PTR(&reverse_obj), dest[1] = self;
  else dest[0] = name == MP_QSTR_start ? r->start : name == MP_QSTR_stop ? r->stop : name == MP_QSTR_step ? r->step : 0;
}

MP_DEFINE_CONST_OBJ_TYPE(mp_type_range, MP_QSTR_range, MP_TYPE_FLAG_NONE, make_new, create, binary_op, binary, attr,
                         attribute, print, print, unary_op, unary, subscr, subscript, iter, iterate);
