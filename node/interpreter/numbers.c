/* Floating-point arithmetic and string formatting that match CPython to the last bit.
 *
 * Conversions between floats and decimal digits use the C library, whose results are correctly rounded. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include "py/formatfloat.h"
#include "py/mpprint.h"
#include "py/mpz.h"
#include "py/objint.h"
#include "py/objstr.h"
#include "py/objtype.h"
#include "py/runtime.h"

/* ---- Correctly rounded conversion, division and comparison of big integers and floats */

/* Return x * 2^exponent, or raise OverflowError. */
static double scale_checked(double x, int exponent) {
  x = ldexp(x, exponent);
  if (isinf(x)) mp_raise_msg(&mp_type_OverflowError, MP_ERROR_TEXT("int too large to convert to float"));
  return x;
}

/* Convert a big integer to the nearest float. We round its top 64 bits, the last of which is a sticky bit that is
 * set if any lower bit is. */
double mpz_as_float(const mpz_t *z) {
  size_t i = z->len;
  uint64_t top = 0;
  int exponent = 0;
  while (i && !(top >> (64 - MPZ_DIG_SIZE))) top = top << MPZ_DIG_SIZE | z->dig[--i];
  if (i) {
    int leading_zeros = __builtin_clzll(top);
    uint64_t next = z->dig[--i];
    exponent = (int)i * MPZ_DIG_SIZE + MPZ_DIG_SIZE - leading_zeros;
    top = top << leading_zeros | next >> (MPZ_DIG_SIZE - leading_zeros);
    bool sticky = next & (((uint64_t)1 << (MPZ_DIG_SIZE - leading_zeros)) - 1);
    while (i && !sticky) sticky = z->dig[--i];
    top |= sticky;
  }
  return scale_checked(z->neg ? -(double)top : (double)top, exponent);
}
static int bit_length(const mpz_t *z) {
  return z->len ? (int)z->len * MPZ_DIG_SIZE - (__builtin_clz(z->dig[z->len - 1]) - (32 - MPZ_DIG_SIZE)) : 0;
}

/* Return a / b for big integers. The quotient has at least 66 bits and a sticky bit, so it is rounded correctly. */
double rules_divided(const mpz_t *a, const mpz_t *b) {
  int shift = 66 - bit_length(a) + bit_length(b);
  if (!a->len) return b->neg ? -0.0 : 0.0;
  mpz_t dividend, divisor, quotient, remainder;
  mpz_init_zero(&dividend), mpz_init_zero(&divisor), mpz_init_zero(&quotient), mpz_init_zero(&remainder);
  mpz_shl_inpl(&dividend, a, shift > 0 ? shift : 0), mpz_abs_inpl(&dividend, &dividend), mpz_abs_inpl(&divisor, b);
  mpz_divmod_inpl(&quotient, &remainder, &dividend, &divisor);
  if (remainder.len) quotient.dig[0] |= 1;
  double x = scale_checked(mpz_as_float(&quotient), shift > 0 ? -shift : 0);
  mpz_deinit(&dividend), mpz_deinit(&divisor), mpz_deinit(&quotient), mpz_deinit(&remainder);
  return a->neg != b->neg ? -x : x;
}
/* Compare an integer with a float exactly, without converting the integer to a float. */
mp_obj_t rules_compare(mp_binary_op_t op, mp_obj_t n, double x) {
  if (isnan(x)) return mp_const_false;
  if (isinf(x)) return mp_binary_op(op, MP_OBJ_NEW_SMALL_INT(0), MP_OBJ_NEW_SMALL_INT(x > 0 ? 1 : -1));
  if (op == MP_BINARY_OP_EQUAL && x != floor(x)) return mp_const_false;
  bool round_up = op == MP_BINARY_OP_LESS || op == MP_BINARY_OP_MORE_EQUAL;
  return mp_binary_op(op, n, mp_obj_new_int_from_float(round_up ? ceil(x) : floor(x)));
}
double rules_power(double x, double y) {
  double z = pow(x, y);
  if (isinf(z) && x && isfinite(x) && isfinite(y)) mp_raise_msg(&mp_type_OverflowError, MP_ERROR_TEXT("math range error"));
  return z;
}

/* Parse the digits, the point and the exponent of a float. Return false if a part of them lacks its digits. */
bool rules_parsed(const char *from, const char *to, double *result) {
  char *text = m_new(char, to - from + 1), *end;
  memcpy(text, from, to - from);
  text[to - from] = 0;
  *result = strtod(text, &end);
  bool is_complete = !*end;
  m_free(text);
  return is_complete;
}

/* ---- Rounding and printing floats */

static char *format_double(double x, const char *format, int precision) {
  static char buffer[512];
  char *text = precision < 180 ? buffer : m_new(char, 330 + precision);
  snprintf(text, 330 + precision, format, precision, x);
  return text;
}

/* Implement round(x, places) by way of the exact decimal digits of x. */
double rules_round(double x, mp_int_t places) {
  if (!isfinite(x) || x == 0 || places > 330) return x;
  double whole = trunc(x);
  char *text = format_double(places < 0 ? fabs(whole) : x, "%.*f", places < 0 ? 0 : (int)places);
  mp_int_t kept_digits = places < 0 ? (mp_int_t)strlen(text) + places : 1; /* significant digits, if places < 0 */
  if (kept_digits < 0) return copysign(0, x);
  /* The result is either 0 or 10^-places. A tie rounds to the even value, which is 0. */
  if (!kept_digits) {
    bool above_half = whole != x || strspn(text + 1, "0") < strlen(text + 1);
    snprintf(text, 330, "%de%d", *text > '5' || (*text == '5' && above_half), (int)-places);
    return copysign(strtod(text, NULL), x);
  }
  double result = strtod(places < 0 ? format_double(x, "%.*e", kept_digits - 1) : text, NULL);
  if (isinf(result)) mp_raise_msg(&mp_type_OverflowError, MP_ERROR_TEXT("rounded value too large to represent"));
  return result;
}
/* Convert the output of %e to the style of %g: no trailing zeros, and an exponent only if it is less than -4 or at
 * least `max_exponent`. With `force_point`, an integral value ends in ".0". */
static void write_general(char *into, char *text, int max_exponent, bool force_point) {
  char *e = strchr(text, 'e');
  int exponent = atoi(e + 1), n = 1;
  for (char *c = text + 2; c < e; c++) text[n++] = *c;
  while (n > 1 && text[n - 1] == '0') n--;
  if (exponent < -4 || exponent >= max_exponent) {
    *into++ = *text;
    if (n > 1) *into++ = '.';
    memcpy(into, text + 1, n - 1);
    sprintf(into + n - 1, "e%c%02d", exponent < 0 ? '-' : '+', abs(exponent));
    return;
  }
  if (exponent < 0) {
    *into++ = '0', *into++ = '.';
    for (int i = -1; i > exponent; i--) *into++ = '0';
    memcpy(into, text, n), into += n;
  } else {
    for (int i = 0; i < n || i <= exponent; i++) {
      if (i == exponent + 1) *into++ = '.';
      *into++ = i < n ? text[i] : '0';
    }
    if (force_point && n <= exponent + 1) *into++ = '.', *into++ = '0';
  }
  *into = 0;
}
/* Write the shortest decimal string that parses back to x, which must not be negative. */
static void write_shortest(char *into, double x, bool force_point) {
  if (!isfinite(x)) return (void)strcpy(into, isnan(x) ? "nan" : "inf");
  char text[40];
  int exponent;
  /* Below a power of two the floats are spaced more closely, so the next higher decimal may round-trip even if the
   * nearest one does not. */
  bool is_power_of_two = frexp(x, &exponent) == 0.5;
  for (int precision = x < 0x1p-1022 ? 0 : 14;; precision++) {
    snprintf(text, sizeof text, "%.*e", precision, x);
    if (strtod(text, NULL) == x) break;
    if (!is_power_of_two) continue;
    char *last = strchr(text, 'e') - 1;
    if (*last == '9') continue;
    ++*last;
    if (strtod(text, NULL) == x) break;
  }
  write_general(into, text, 16, force_point);
}

/* Replace MicroPython's float formatter. Only repr() still calls it, so the options are ignored. */
int mp_format_float(double x, char *into, size_t capacity, char format, int precision, char sign) {
  (void)capacity, (void)format, (void)precision, (void)sign;
  if (signbit(x) && !isnan(x)) *into++ = '-';
  write_shortest(into, fabs(x), false);
  return 0;
}

/* ---- Format specifications, as in f"{price:>8,.2f}" */

typedef struct {
  const char *fill; /* one UTF-8 character */
  size_t fill_size;
  int width, precision;
  char align, sign, group, type;
  bool with_prefix, is_zero_positive;
} format;

static bool is_in(char c, const char *set) { return c && strchr(set, c); }

/* Return the size in bytes of the UTF-8 character at s. */
static size_t utf8_size(const char *s, const char *end) {
  size_t size = 1;
  while (s + size < end && (s[size] & 0xc0) == 0x80) size++;
  return size;
}
static _Noreturn void raise_bad_format(mp_obj_t value, char type) {
  if (!type) mp_raise_ValueError(MP_ERROR_TEXT("Invalid format specifier"));
  mp_raise_msg_varg(&mp_type_ValueError, MP_ERROR_TEXT("Unknown format code '%c' for object of type '%s'"), type,
                    mp_obj_get_type_str(value));
}
static int parse_count(const char **s, const char *end) {
  int count = 0;
  for (; *s < end && is_in(**s, "0123456789"); ++*s)
    if ((count = count * 10 + **s - '0') > 1 << 20) raise_bad_format(mp_const_none, 0);
  return count;
}
static format parse_format(const char *s, const char *end) {
  format f = {" ", 1, 0, -1};
  const char *start = s;
  size_t first = s < end ? utf8_size(s, end) : 0;
  if (s + first < end && is_in(s[first], "<>=^")) f.fill = s, f.fill_size = first, s += first, f.align = *s++;
  else if (s < end && is_in(*s, "<>=^")) f.align = *s++;
  bool has_fill = s - start > 1;
  if (s < end && is_in(*s, "+- ")) f.sign = *s++;
  if (s < end && *s == 'z') f.is_zero_positive = true, s++;
  if (s < end && *s == '#') f.with_prefix = true, s++;
  if (s < end && *s == '0' && !has_fill) f.fill = "0", f.align = f.align ? f.align : '0', s++;
  f.width = parse_count(&s, end);
  if (s < end && is_in(*s, ",_")) f.group = *s++;
  if (s < end && *s == '.') {
    const char *digits = ++s;
    f.precision = parse_count(&s, end);
    if (s == digits) raise_bad_format(mp_const_none, 0);
  }
  if (s < end) f.type = *s++;
  if (s < end) raise_bad_format(mp_const_none, 0);
  return f;
}
static void write_fill(const mp_print_t *to, const format *f, int times) {
  for (; times > 0; times--) to->print_strn(to->data, f->fill, f->fill_size);
}
static void write_aligned(const mp_print_t *to, const format *f, char align, const char *head, const char *text,
                          size_t size) {
  int padding = f->width - (int)strlen(head) - (int)utf8_charlen((const byte *)text, size);
  int before = align == '>' ? padding : align == '^' && padding > 0 ? padding / 2 : 0;
  write_fill(to, f, before);
  mp_print_str(to, head);
  if (align == '=') write_fill(to, f, padding);
  to->print_strn(to->data, text, size);
  if (align == '<' || align == '^') write_fill(to, f, padding - before);
}
/* Write a number with its sign, prefix, digit grouping and padding. `text` starts with `int_digits` digits to group. */
static void write_number(const mp_print_t *to, const format *f, bool negative, const char *prefix, const char *text,
                         int int_digits) {
  char head[4] = {negative ? '-' : f->sign == '-' ? 0 : f->sign},
       align = f->align == '0' ? '=' : f->align ? f->align : '>';
  strcat(head, prefix);
  int size = (int)strlen(text), group_size = is_in(f->type, "boxX") ? 4 : 3, digits = int_digits;
  if (f->group && (f->type == 'n' || (f->group == ',' && group_size == 4)))
    mp_raise_msg_varg(&mp_type_ValueError, MP_ERROR_TEXT("Cannot specify '%c' with '%c'."), f->group, f->type);
  if (!f->group || !int_digits) return write_aligned(to, f, align, head, text, size);
  if (align == '=' && *f->fill == '0')
    while ((int)strlen(head) + digits + (digits - 1) / group_size + size - int_digits < f->width) digits++;
  vstr_t grouped;
  vstr_init(&grouped, digits * 2 + size);
  for (int i = digits; i--;) {
    vstr_add_byte(&grouped, i >= int_digits ? '0' : text[int_digits - 1 - i]);
    if (i && i % group_size == 0) vstr_add_byte(&grouped, f->group);
  }
  vstr_add_strn(&grouped, text + int_digits, size - int_digits);
  write_aligned(to, f, align, head, grouped.buf, grouped.len);
}
static void write_float(const mp_print_t *to, format *f, mp_obj_t value) {
  double x = mp_obj_get_float(value);
  char *text, type = f->type == 'n' ? 'g' : f->type, c_format[] = {'%', '#', '.', '*', type == '%' ? 'f' : type, 0};
  if (!f->with_prefix) memmove(c_format + 1, c_format + 2, 4);
  if (!isfinite(x)) {
    text = isnan(x) ? (is_in(type, "EFG") ? "NAN" : "nan") : is_in(type, "EFG") ? "INF" : "inf";
    if (type == '%') text = isnan(x) ? "nan%" : "inf%";
  } else if (type) {
    text = format_double(fabs(type == '%' ? x * 100 : x), c_format, f->precision < 0 ? 6 : f->precision);
    if (type == '%') strcat(text, "%");
  } else if (f->precision < 0) {
    write_shortest(text = m_new(char, 40), fabs(x), true);
  } else {
    int precision = f->precision ? f->precision : 1;
    write_general(text = m_new(char, precision + 16), format_double(fabs(x), "%.*e", precision - 1),
                  precision - 1, true);
  }
  if (f->with_prefix && !type && isfinite(x) && !strchr(text, '.')) { /* 1e+22 becomes 1.e+22 */
    memmove(text + 2, text + 1, strlen(text));
    text[1] = '.';
  }
  bool is_zero = isfinite(x) && strcspn(text, "123456789") >= strcspn(text, "eE");
  bool is_negative = signbit(x) && !isnan(x) && !(is_zero && f->is_zero_positive);
  write_number(to, f, is_negative, "", text, (int)strspn(text, "0123456789"));
}
static void write_int(const mp_print_t *to, format *f, mp_obj_t value, int min_digits) {
  char buffer[80], *text = buffer, c = f->type;
  size_t size = sizeof buffer, length;
  if (mp_obj_is_bool(value)) value = MP_OBJ_NEW_SMALL_INT(value == mp_const_true);
  int base = c == 'b' ? 2 : c == 'o' ? 8 : is_in(c, "xX") ? 16 : 10;
  text = mp_obj_int_formatted(&text, &size, &length, value, base, NULL, c == 'X' ? 'A' : 'a', 0);
  bool negative = *text == '-';
  text += negative, length -= negative;
  if (min_digits > (int)length) {
    char *longer = m_new(char, min_digits + 1);
    memset(longer, '0', min_digits - length);
    text = strcpy(longer + min_digits - length, text) - (min_digits - length), length = min_digits;
  }
  const char *prefix = !f->with_prefix ? ""
                       : c == 'b' ? "0b"
                       : c == 'o' ? "0o"
                       : c == 'x' ? "0x"
                       : c == 'X' ? "0X" : "";
  write_number(to, f, negative, prefix, text, (int)length);
}
static void write_text(const mp_print_t *to, const format *f, char align, mp_obj_t value) {
  size_t size, end = 0;
  const char *s = mp_obj_str_get_data(value, &size);
  for (int i = 0; i != f->precision && end < size; i++) end += utf8_size(s + end, s + size);
  write_aligned(to, f, align, "", s, end);
}
static mp_obj_t to_str(mp_obj_t value, mp_print_kind_t kind) {
  vstr_t text;
  mp_print_t print;
  vstr_init_print(&text, 16, &print);
  mp_obj_print_helper(&print, value, kind);
  return mp_obj_new_str_from_vstr(&text);
}
static mp_obj_t character(mp_obj_t code) {
  return mp_call_function_1(mp_load_global(MP_QSTR_chr), code);
}

/* Format a value for str.format() or an f-string. `conversion` is the character after "!", or 0. */
void rules_format(const mp_print_t *to, mp_obj_t value, char conversion, const char *spec, size_t size) {
  if (conversion) value = to_str(value, conversion == 'r' ? PRINT_REPR : PRINT_STR);
  if (mp_obj_is_instance_type(mp_obj_get_type(value))) {
    mp_obj_t call[3];
    mp_load_method_maybe(value, qstr_from_str("__format__"), call);
    if (call[0] != MP_OBJ_NULL) {
      call[2] = mp_obj_new_str(spec, size);
      mp_obj_t text = rules_native(mp_call_method_n_kw(1, 0, call));
      if (!mp_obj_is_str(text)) mp_raise_TypeError(MP_ERROR_TEXT("__format__ must return a str"));
      return mp_obj_print_helper(to, text, PRINT_STR);
    }
  }
  if (!size) return mp_obj_print_helper(to, value, PRINT_STR);
  value = rules_native(value);
  if (!mp_obj_is_integer(value) && !mp_obj_is_float(value) && !mp_obj_is_str(value))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("unsupported format string passed to %s.__format__"),
                      mp_obj_get_type_str(value));
  format f = parse_format(spec, spec + size);
  bool is_int = mp_obj_is_int(value) || mp_obj_is_bool(value);
  bool has_number_option = f.sign || f.group || f.with_prefix || f.is_zero_positive;
  if (is_int && f.type == 'c' && (has_number_option || f.precision >= 0)) raise_bad_format(value, 0);
  if (is_int && f.type == 'c') return write_text(to, &f, f.align && f.align != '0' ? f.align : '>', character(value));
  if (is_int && is_in(f.type ? f.type : 'd', "bdnoxX")) {
    if (f.precision >= 0) mp_raise_ValueError(MP_ERROR_TEXT("Precision not allowed in integer format specifier"));
    if (f.is_zero_positive) raise_bad_format(value, 0);
    return write_int(to, &f, value, 0);
  }
  if (is_int || mp_obj_is_float(value)) {
    if (f.type && !is_in(f.type, "eEfFgGn%")) raise_bad_format(value, f.type);
    return write_float(to, &f, value);
  }
  if (f.type && f.type != 's') raise_bad_format(value, f.type);
  if (f.align == '=' || has_number_option) mp_raise_ValueError(MP_ERROR_TEXT("this format is for numbers"));
  write_text(to, &f, f.align && f.align != '0' ? f.align : '<', value);
}

/* Format a value for the % operator, as in "%8.2f" % price. */
void rules_percent(const mp_print_t *to, mp_obj_t value, char type, int flags, bool with_prefix, int width,
                   int precision) {
  format f = {" ", 1, width, precision, flags & PF_FLAG_LEFT_ADJUST ? '<' : '>', '-', 0, type, with_prefix};
  if (is_in(type, "sra")) return write_text(to, &f, f.align, to_str(value, type == 's' ? PRINT_STR : PRINT_REPR));
  if (type == 'c') {
    value = mp_obj_is_str(value) ? value : character(value);
    if (MP_OBJ_SMALL_INT_VALUE(mp_obj_len(value)) != 1) mp_raise_TypeError(MP_ERROR_TEXT("%c requires int or char"));
    return write_text(to, &f, f.align, value);
  }
  if (flags & PF_FLAG_PAD_AFTER_SIGN && f.align == '>') f.fill = "0", f.align = '=';
  f.sign = flags & PF_FLAG_SHOW_SIGN ? '+' : flags & PF_FLAG_SPACE_SIGN ? ' ' : '-';
  if (mp_obj_is_instance_type(mp_obj_get_type(value = rules_native(value))))
    value = mp_call_function_1(MP_OBJ_FROM_PTR(is_in(type, "eEfFgG") ? &mp_type_float : &mp_type_int), value);
  bool is_int = mp_obj_is_int(value) || mp_obj_is_bool(value);
  if (!is_int && !mp_obj_is_float(value))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("%%%c format: a real number is required, not %s"), type,
                      mp_obj_get_type_str(value));
  if (is_in(type, "eEfFgG")) return write_float(to, &f, value);
  if (!is_in(type, "diuoxX")) mp_raise_ValueError(MP_ERROR_TEXT("unsupported format character"));
  if (!is_int && is_in(type, "oxX")) mp_raise_TypeError(MP_ERROR_TEXT("an integer is required"));
  write_int(to, &f, is_int ? value : mp_obj_new_int_from_float(mp_obj_get_float(value)), precision);
}

/* ---- sum() and math.hypot() with compensation for rounding errors */

/* Implement sum(). Floats are added with Neumaier's compensated summation, as in CPython 3.12. */
mp_obj_t rules_sum(size_t n_args, const mp_obj_t *args, mp_map_t *kwargs) {
  mp_obj_t total = MP_OBJ_NEW_SMALL_INT(0), item;
  rules_arguments(n_args - 1, args + 1, kwargs, 1, (const qstr_short_t[]){MP_QSTR_start}, &total);
  if (mp_obj_is_str_or_bytes(total) || mp_obj_is_type(total, &mp_type_bytearray))
    mp_raise_TypeError(MP_ERROR_TEXT("sum() can't sum strings [use ''.join(seq) instead]"));
  mp_obj_iter_buf_t iter_buf;
  mp_obj_t items = mp_getiter(args[0], &iter_buf);
  double compensation = 0;
  RULES_SCOPE();
  while ((item = mp_iternext(items)) != MP_OBJ_STOP_ITERATION) {
    RULES_COLLECT(total, item);
    if (mp_obj_is_float(total) && mp_obj_is_float(item)) {
      double a = mp_obj_get_float(total), b = mp_obj_get_float(item), sum = a + b;
      compensation += fabs(a) >= fabs(b) ? a - sum + b : b - sum + a;
      total = mp_obj_new_float(sum);
    } else {
      total = mp_binary_op(MP_BINARY_OP_ADD, total, item);
    }
  }
  return compensation && isfinite(compensation) ? mp_obj_new_float(mp_obj_get_float(total) + compensation) : total;
}

/* Return x * x, and store its rounding error in `error` (Dekker's algorithm). */
static double exact_square(double x, double *error) {
  double big = x * 0x8000001p0, high = big - (big - x), low = x - high, square = x * x;
  *error = high * high - square + 2 * high * low + low * low;
  return square;
}
static mp_obj_t hypot_of(size_t n_args, const mp_obj_t *args) {
  double largest = 0, sum = 0, correction = 0, error;
  bool is_nan = false;
  for (size_t i = 0; i < n_args; i++) {
    double x = fabs(mp_obj_get_float(args[i]));
    is_nan |= isnan(x);
    if (x > largest) largest = x;
  }
  if (isinf(largest)) return mp_obj_new_float(largest);
  if (is_nan || !largest) return mp_obj_new_float(is_nan ? NAN : 0);
  int exponent;
  frexp(largest, &exponent);
  for (size_t i = 0; i < n_args; i++) {
    double square = exact_square(ldexp(mp_obj_get_float(args[i]), -exponent), &error), before = sum;
    sum += square;
    correction += (before >= square ? before - sum + square : square - sum + before) + error;
  }
  double root = sqrt(sum + correction), square = exact_square(root, &error);
  return mp_obj_new_float(ldexp(root - (square - sum + error - correction) / (2 * root), exponent));
}
MP_DEFINE_CONST_FUN_OBJ_VAR(rules_hypot_obj, 0, hypot_of);

/* Compute the trigonometric functions in long double and round the result. This nearly always matches the C library
 * that CPython uses on Linux. */
#define LONG(name) \
  double rules_##name(double x) { return (double)name##l(x); }
LONG(sin) LONG(cos) LONG(tan) LONG(asin) LONG(acos) LONG(atan)
double rules_atan2(double y, double x) { return (double)atan2l(y, x); }
