/* CPython's rules for the arguments of str and bytes: bounds, encodings, digits and the fields of a template. */
#include <string.h>
#include "py/objstr.h"
#include "py/objtype.h"
#include "py/runtime.h"
#include "py/unicode.h"

/* Find the part of args[0] between the optional bounds args[2] and args[3]. Return false if the start is after the end,
 * where not even an empty text is found. */
bool rules_bounds(size_t n_args, const mp_obj_t *args, const byte **start, const byte **end) {
  GET_STR_DATA_LEN(args[0], text, size);
  const mp_obj_type_t *type = mp_obj_get_type(args[0]);
  bool has_start = n_args > 2 && args[2] != mp_const_none, has_end = n_args > 3 && args[3] != mp_const_none;
  *start = has_start ? str_index_to_ptr(type, text, size, args[2], true) : text;
  *end = has_end ? str_index_to_ptr(type, text, size, args[3], true) : text + size;
  if (has_start && *start == text + size && rules_position(args[2]) > mp_obj_get_int(mp_obj_len(args[0]))) return false;
  return *start <= *end;
}

/* Return what find(), count() or `in` looks for. In bytes, a number stands for one byte. */
mp_obj_t rules_needle(mp_obj_t text, mp_obj_t needle) {
  if (mp_obj_is_str(text) || !mp_obj_is_integer(needle)) return needle;
  byte value = MP_OBJ_SMALL_INT_VALUE(rules_byte(needle));
  return mp_obj_new_bytes(&value, 1);
}

/* Return the text of a number without the underscores between its digits. Any other underscore stays, and is then
 * rejected by the parser. */
const char *rules_without_underscores(const char *text, size_t *size, bool is_integer) {
  if (!memchr(text, '_', *size)) return text;
  bool (*is_digit)(unichar) = is_integer ? unichar_isalnum : unichar_isdigit;
  char *plain = m_new(char, *size), *to = plain;
  for (const char *s = text, *end = text + *size; s < end; s++)
    if (*s != '_' || s == text || s + 1 == end || !is_digit(s[-1]) || !is_digit(s[1])) *to++ = *s;
  *size = to - plain;
  return plain;
}

/* Return whether the right operand of % can supply named fields. As in CPython, that includes a list. */
bool rules_is_mapping(mp_obj_t template, mp_obj_t value) {
  const mp_obj_type_t *type = mp_obj_get_type(rules_native(value));
  if (mp_obj_is_instance_type(type)) return type->name != MP_QSTR_deque && rules_has(value, MP_QSTR___getitem__);
  bool is_text = type == &mp_type_str || (!mp_obj_is_str(template) && MP_OBJ_TYPE_HAS_SLOT(type, buffer));
  return !is_text && MP_OBJ_TYPE_HAS_SLOT(type, subscr);
}

/* Return whether repr() shows a character beyond ASCII as it is. It escapes spaces, marks of format, private characters
 * and the planes without characters. It has no table of the single code points that Unicode has not assigned. */
bool rules_is_printable(unichar c) {
  static const uint16_t escaped[][2] = {
      {0xad, 0xad},     {0x600, 0x605},   {0x61c, 0x61c},   {0x1680, 0x1680}, {0x180e, 0x180e}, {0x2000, 0x200f},
      {0x2028, 0x202f}, {0x205f, 0x206f}, {0x3000, 0x3000}, {0xd7fc, 0xf8ff}, {0xfdd0, 0xfdef}, {0xfeff, 0xfeff},
      {0xfff0, 0xfffb},
  };
  for (size_t i = 0; i < MP_ARRAY_SIZE(escaped); i++)
    if (c >= escaped[i][0] && c <= escaped[i][1]) return false;
  return (c & 0xfffe) != 0xfffe && (c < 0x40000 || (c >= 0xe0100 && c <= 0xe01ef));
}

/* Return the size in bytes of the white space character at `s`, or 0 for any other byte. */
size_t rules_space(const byte *s, bool is_text) {
  if (*s <= ' ') return *s == ' ' || (*s >= '\t' && *s <= '\r') || (is_text && *s >= 0x1c);
  if (*s < 0xc2 || !is_text) return 0;
  unichar c = utf8_get_char(s);
  if (c == 0x85 || c == 0xa0) return 2;
  bool is_space = c == 0x1680 || c - 0x2000 <= 10 || c - 0x2028 <= 1 || c == 0x202f || c == 0x205f || c == 0x3000;
  return is_space ? 3 : 0;
}

/* Return the size in bytes of the line ending at `s`, or 0 for any other byte. */
size_t rules_line_end(const byte *s, const byte *end, bool is_text) {
  if (*s == '\r') return s + 1 < end && s[1] == '\n' ? 2 : 1;
  if (*s < ' ') return *s == '\n' || (is_text && (*s == '\v' || *s == '\f' || (*s >= 0x1c && *s <= 0x1e)));
  if (*s < 0xc2 || !is_text) return 0;
  unichar c = utf8_get_char(s);
  return c == 0x85 || c - 0x2028 <= 1 ? rules_space(s, true) : 0;
}

/* Return false for a str that has a character beyond ASCII, and true for any other value. */
bool rules_is_ascii(mp_obj_t value) {
  if (!mp_obj_is_str(value)) return true;
  GET_STR_DATA_LEN(value, s, size);
  while (size && *s < 128) s++, size--;
  return !size;
}

/* Return the argument of int() or float() with the digits and the white space of ASCII in place of other ones. */
mp_obj_t rules_ascii_number(mp_obj_t value) {
  return rules_is_ascii(value) ? value : rules_additional(MP_QSTR_number, 1, 0, &value);
}

/* Return the name for a class. It can be any text that has no null character and can be encoded. */
qstr rules_class_name(mp_obj_t name) {
  size_t size;
  const char *text = mp_obj_str_get_data(mp_binary_op(MP_BINARY_OP_ADD, MP_OBJ_NEW_QSTR(MP_QSTR_), name), &size);
  if (memchr(text, 0, size)) mp_raise_ValueError(MP_ERROR_TEXT("type name must not contain null characters"));
  rules_convert(1, &name, (mp_map_t *)&mp_const_empty_map, false);
  return qstr_from_strn(text, size);
}

/* Follow the attributes and indexes in the field of a template, such as ".name[0]". */
mp_obj_t rules_field(mp_obj_t value, const char *path, const char *end) {
  while (path < end) {
    char kind = *path++;
    const char *name = path;
    while (path < end && (kind == '[' ? *path != ']' : *path != '.' && *path != '[')) path++;
    size_t size = path - name;
    if (!size || (kind == '[' ? path++ == end : kind != '.'))
      mp_raise_ValueError(MP_ERROR_TEXT("invalid field in format string"));
    mp_obj_t key = mp_obj_new_str(name, size);
    if (strspn(name, "0123456789") >= size && kind == '[') key = mp_call_function_1(MP_OBJ_FROM_PTR(&mp_type_int), key);
    value = kind == '[' ? mp_obj_subscr(value, key, MP_OBJ_SENTINEL) : mp_load_attr(value, mp_obj_str_get_qstr(key));
  }
  return value;
}

/* ---- encode() and decode() */

/* Return how many bytes at `s` belong to one character of UTF-8, or their negative number if they are invalid. */
static int measure_character(const byte *s, const byte *end) {
  int wanted = *s < 0xc2 || *s > 0xf4 ? 0 : *s < 0xe0 ? 2 : *s < 0xf0 ? 3 : 4, size = 1;
  /* These limits of the second byte exclude overlong forms, surrogates and code points beyond Unicode. */
  byte low = *s == 0xe0 ? 0xa0 : *s == 0xf0 ? 0x90 : 0x80, high = *s == 0xed ? 0x9f : *s == 0xf4 ? 0x8f : 0xbf;
  for (; size < wanted && s + size < end && s[size] >= low && s[size] <= high; size++) low = 0x80, high = 0xbf;
  return size == wanted ? size : -size;
}

/* Return the number of characters of an encoding. */
static unichar find_encoding(mp_obj_t encoding) {
  char name[16] = " ", *to = name + 1;
  for (const char *s = mp_obj_str_get_str(encoding); *s && to < name + 14; s++)
    if (!strchr("-_ ", *s)) *to++ = *s | 0x20;
  *to = ' ';
  if (strstr(" utf8 ", name)) return 0x110000;
  if (strstr(" ascii usascii ", name)) return 128;
  if (strstr(" latin1 latin iso88591 ", name)) return 256;
  mp_raise_msg(&mp_type_LookupError, MP_ERROR_TEXT("rules have only the encodings utf-8, ascii and latin-1"));
}

/* Implement decode() if `to_text`, or else encode(). args[0] is the text or the bytes. */
mp_obj_t rules_convert(size_t n_args, const mp_obj_t *args, mp_map_t *named, bool to_text) {
  static const qstr_short_t names[] = {MP_QSTR_encoding, MP_QSTR_errors};
  mp_obj_t source = args[0], options[] = {MP_OBJ_NEW_QSTR(MP_QSTR_utf8), MP_OBJ_NEW_QSTR(MP_QSTR_strict)};
  rules_arguments(n_args - 1, args + 1, named, 2, names, options);
  if (!mp_obj_is_str(options[0]) || !mp_obj_is_str(options[1]))
    mp_raise_TypeError(MP_ERROR_TEXT("encoding and errors must be str"));
  mp_buffer_info_t buffer;
  mp_get_buffer_raise(source, &buffer, MP_BUFFER_READ);
  unichar limit = options[0] == MP_OBJ_NEW_QSTR(MP_QSTR_utf8) || (to_text && !buffer.len) ? 0x110000
                                                                                        : find_encoding(options[0]);
  vstr_t result;
  vstr_init(&result, buffer.len + 1);
  for (const byte *s = buffer.buf, *end = s + buffer.len, *from;;) {
    for (from = s; s + 4 <= end && !(*(const uint32_t *)s & 0x80808080);) s += 4;
    int size = 1;
    while (s < end && (*s < 128 ? (size = 1) : limit > 256 && (size = measure_character(s, end)) > 0)) s += size;
    vstr_add_strn(&result, (const char *)from, s - from);
    if (s == end) break;
    unichar c = to_text ? *s : utf8_get_char(s);
    s = !to_text ? utf8_next_char(s) : limit > 256 ? s - size : s + 1;
    if (limit == 256 && c < 256) {
      if (to_text) vstr_add_char(&result, c);
      else vstr_add_byte(&result, c);
      continue;
    }
    qstr errors = mp_obj_str_get_qstr(options[1]);
    if (errors == MP_QSTR_replace) vstr_add_char(&result, to_text ? 0xfffd : '?');
    else if (errors == MP_QSTR_strict)
      mp_raise_msg_varg(&mp_type_UnicodeError, MP_ERROR_TEXT("cannot convert 0x%x in this encoding"), c);
    else if (errors != MP_QSTR_ignore)
      mp_raise_msg(&mp_type_LookupError, MP_ERROR_TEXT("errors must be strict, ignore or replace in rules"));
  }
  return to_text ? mp_obj_new_str_from_utf8_vstr(&result) : mp_obj_new_bytes_from_vstr(&result);
}
