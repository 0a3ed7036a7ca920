/* The module _statistics, with the loops over all data points for library/statistics.py and math.fsum().
 *
 * Sums are exact. Every finite float is an integer times a power of two, so a sum of floats is one long integer times
 * the lowest of these powers. */
#include <math.h>
#include "py/objlist.h"
#include "rules.h"

/* A number as magnitude * 2^exponent. */
typedef struct { uint64_t magnitude; int exponent; bool is_negative; } binary_number;

/* Split a finite float. The magnitude is odd or zero, which keeps the sums of round numbers short. */
static binary_number split_float(double x) {
  union { double value; uint64_t bits; } parts = {x};
  int biased_exponent = parts.bits >> 52 & 0x7ff;
  uint64_t magnitude = parts.bits & (((uint64_t)1 << 52) - 1);
  if (biased_exponent) magnitude |= (uint64_t)1 << 52;
  if (!magnitude) return (binary_number){0};
  int zeros = __builtin_ctzll(magnitude);
  return (binary_number){magnitude >> zeros, MAX(biased_exponent, 1) - 1075 + zeros, x < 0};
}

/* A sum in digits of 32 bits, lowest first. The digits are signed and have 64 bits, so carries can wait. */
typedef struct { int64_t *digits; size_t count; } long_sum;

static long_sum create_sum(int bits) { return (long_sum){m_new0(int64_t, bits / 32 + 3), bits / 32 + 3}; }
static void add_shifted(int64_t *digits, uint64_t magnitude, unsigned shift, bool is_negative) {
  uint64_t low = magnitude << shift % 32, high = magnitude >> 32 >> (32 - shift % 32);
  int64_t sign = is_negative ? -1 : 1;
  digits += shift / 32;
  digits[0] += sign * (uint32_t)low, digits[1] += sign * (int64_t)(low >> 32), digits[2] += sign * (int64_t)high;
}
static mp_obj_t shift_left(mp_obj_t number, int bits) {
  return mp_binary_op(MP_BINARY_OP_LSHIFT, number, MP_OBJ_NEW_SMALL_INT(bits));
}
static mp_obj_t add(mp_obj_t a, mp_obj_t b) { return mp_binary_op(MP_BINARY_OP_ADD, a, b); }

/* Return a sum as an integer, and free its digits. */
static mp_obj_t finish_sum(long_sum sum) {
  mp_obj_t total = MP_OBJ_NEW_SMALL_INT(0);
  size_t count = sum.count;
  while (count && !sum.digits[count - 1]) count--;
  while (count--) {
    int64_t digit = sum.digits[count];
    mp_obj_t term = digit == (mp_int_t)digit ? mp_obj_new_int((mp_int_t)digit) : mp_obj_new_int_from_ll(digit);
    total = total == MP_OBJ_NEW_SMALL_INT(0) ? term : add(shift_left(total, 32), term);
  }
  m_free(sum.digits);
  return total;
}

/* Return a data point as a plain int or float. Raise TypeError if it is not a number. */
static mp_obj_t plain_number(mp_obj_t value) {
  if (mp_obj_is_int(value) || mp_obj_is_float(value)) return value;
  if (mp_obj_is_bool(value)) return MP_OBJ_NEW_SMALL_INT(value == mp_const_true);
  mp_obj_t integer = mp_obj_cast_to_native_base(value, MP_OBJ_FROM_PTR(&mp_type_int));
  return integer != MP_OBJ_NULL ? integer : mp_obj_new_float(mp_obj_get_float(value));
}

/* Given a list of numbers, and whether their squares are needed, return (total, squares, scale, has_floats).
 *
 * The sum is total / scale, and the sum of the squares is squares / scale^2. Return None if a number is not finite. */
static mp_obj_t exact_sums(mp_obj_t data, mp_obj_t wants_squares) {
  size_t count, small_count = 0;
  mp_obj_t *items, big_total = MP_OBJ_NEW_SMALL_INT(0), big_squares = big_total;
  mp_obj_get_array(data, &count, &items);
  bool with_squares = mp_obj_is_true(wants_squares), has_floats = false;
  binary_number *numbers = m_new(binary_number, count + 1);
  int lowest = 0, highest = 0;
  for (size_t i = 0; i < count; i++) {
    mp_obj_t value = mp_obj_is_small_int(items[i]) ? items[i] : plain_number(items[i]);
    if (mp_obj_is_small_int(value)) {
      mp_int_t n = MP_OBJ_SMALL_INT_VALUE(value);
      numbers[small_count++] = (binary_number){n < 0 ? -n : n, 0, n < 0};
    } else if (mp_obj_is_float(value)) {
      double x = mp_obj_float_get(value);
      if (!isfinite(x)) return mp_const_none;
      int exponent = (numbers[small_count++] = split_float(x)).exponent;
      lowest = MIN(lowest, exponent), highest = MAX(highest, exponent), has_floats = true;
    } else {
      big_total = add(big_total, value);
      if (with_squares) big_squares = add(big_squares, mp_binary_op(MP_BINARY_OP_MULTIPLY, value, value));
    }
  }
  long_sum total = create_sum(highest - lowest), squares = create_sum(with_squares ? 2 * (highest - lowest) + 64 : 0);
  for (const binary_number *number = numbers; number < numbers + small_count; number++) {
    unsigned shift = number->exponent - lowest;
    add_shifted(total.digits, number->magnitude, shift, number->is_negative);
    if (!with_squares) continue;
    uint64_t low = (uint32_t)number->magnitude, high = number->magnitude >> 32;
    add_shifted(squares.digits, low * low, 2 * shift, false);
    if (!high) continue;
    add_shifted(squares.digits, 2 * low * high, 2 * shift + 32, false);
    add_shifted(squares.digits, high * high, 2 * shift + 64, false);
  }
  m_free(numbers);
  mp_obj_t result[] = {add(finish_sum(total), shift_left(big_total, -lowest)),
                       add(finish_sum(squares), shift_left(big_squares, -2 * lowest)),
                       shift_left(MP_OBJ_NEW_SMALL_INT(1), -lowest), mp_obj_new_bool(has_floats)};
  return mp_obj_new_tuple(4, result);
}
static MP_DEFINE_CONST_FUN_OBJ_2(exact_sums_obj, exact_sums);

/* Implement math.fsum(): convert each item to a float, sum exactly, and round once. */
static mp_obj_t fsum(mp_obj_t iterable) {
  mp_obj_t data = mp_call_function_1(MP_OBJ_FROM_PTR(&mp_type_list), iterable);
  mp_obj_list_t *list = MP_OBJ_TO_PTR(data);
  double non_finite = 0, infinities = 0;
  for (mp_obj_t *item = list->items; item < list->items + list->len; item++) {
    if (mp_obj_is_small_int(*item)) continue; /* the conversion would be exact */
    if (!mp_obj_is_float(*item)) *item = mp_obj_new_float(mp_obj_get_float(plain_number(*item)));
    double x = mp_obj_float_get(*item);
    if (!isfinite(x)) non_finite += x;
    if (isinf(x)) infinities += x;
  }
  if (isnan(infinities)) mp_raise_ValueError(MP_ERROR_TEXT("-inf + inf in fsum"));
  if (non_finite != 0) return mp_obj_new_float(non_finite);
  mp_obj_t *sums;
  mp_obj_get_array_fixed_n(exact_sums(data, mp_const_false), 4, &sums);
  return mp_binary_op(MP_BINARY_OP_TRUE_DIVIDE, sums[0], sums[2]);
}
static MP_DEFINE_CONST_FUN_OBJ_1(fsum_obj, fsum);

/* Return a dict that says how often each value occurs, in the order of first occurrence. */
static mp_obj_t count_values(mp_obj_t iterable) {
  mp_obj_t counts = mp_obj_new_dict(0), iterator = mp_getiter(iterable, NULL), value;
  RULES_SCOPE();
  while ((value = mp_iternext(iterator)) != MP_OBJ_STOP_ITERATION) {
    RULES_COLLECT(value, NULL);
    mp_map_elem_t *entry = mp_map_lookup(mp_obj_dict_get_map(counts), value, MP_MAP_LOOKUP_ADD_IF_NOT_FOUND);
    entry->value = MP_OBJ_NEW_SMALL_INT(entry->value == MP_OBJ_NULL ? 1 : MP_OBJ_SMALL_INT_VALUE(entry->value) + 1);
  }
  return counts;
}
static MP_DEFINE_CONST_FUN_OBJ_1(count_values_obj, count_values);

RULES_MODULE(rules_statistics, RULES_FUNCTION(MP_QSTR_count_values, count_values_obj),
             RULES_FUNCTION(MP_QSTR_exact_sums, exact_sums_obj), RULES_FUNCTION(MP_QSTR_fsum, fsum_obj));
MP_REGISTER_MODULE(MP_QSTR__statistics, rules_statistics);
