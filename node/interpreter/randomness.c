/* The random numbers and the hash function of rules.
 *
 * node/agentworld/randomness.py is the CPython version and specifies the algorithms. Both must agree. */
#include <string.h>
#include "py/objint.h"
#include "py/objlist.h"
#include "py/objstr.h"
#include "py/objtype.h"
#include "rules.h"

/* ---- SHA-256 (FIPS 180-4) */

static const uint32_t INITIAL_STATE[8] = {
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
};
static const uint32_t ROUND_CONSTANTS[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
};
#define ROTATE __builtin_rotateright32

/* Add one chunk of 64 bytes to the state. The loop is unrolled, so that all values stay in locals. */
__attribute__((noinline)) static void compress(uint32_t state[8], const uint8_t *chunk) {
  uint32_t w[16], a = state[0], b = state[1], c = state[2], d = state[3];
  uint32_t e = state[4], f = state[5], g = state[6], h = state[7];
#pragma clang loop unroll(full)
  for (int i = 0; i < 64; i++) {
    if (i < 16) {
      uint32_t word;
      __builtin_memcpy(&word, chunk + 4 * i, 4);
      w[i] = __builtin_bswap32(word);
    } else {
      uint32_t x = w[(i - 15) & 15], y = w[(i - 2) & 15];
      w[i & 15] += (ROTATE(x, 7) ^ ROTATE(x, 18) ^ x >> 3) + (ROTATE(y, 17) ^ ROTATE(y, 19) ^ y >> 10);
      w[i & 15] += w[(i - 7) & 15];
    }
    uint32_t t1 = h + (ROTATE(e, 6) ^ ROTATE(e, 11) ^ ROTATE(e, 25)) + (g ^ (e & (f ^ g)));
    t1 += ROUND_CONSTANTS[i] + w[i & 15];
    uint32_t t2 = (ROTATE(a, 2) ^ ROTATE(a, 13) ^ ROTATE(a, 22)) + ((a & b) | (c & (a | b)));
    h = g, g = f, f = e, e = d + t1, d = c, c = b, b = a, a = t1 + t2;
  }
  state[0] += a, state[1] += b, state[2] += c, state[3] += d;
  state[4] += e, state[5] += f, state[6] += g, state[7] += h;
}

/* A hash in progress. The last size % 64 bytes of the input are waiting in `chunk`. */
typedef struct { uint32_t state[8], size; uint8_t chunk[64]; } hasher;

static void start_hash(hasher *hash) {
  memcpy(hash->state, INITIAL_STATE, sizeof INITIAL_STATE);
  hash->size = 0;
}
static void add_to_hash(void *to, const char *data, size_t size) {
  hasher *hash = to;
  while (size) {
    size_t used = hash->size % 64, part = MIN(size, 64 - used);
    if (part < 64) memcpy(hash->chunk + used, data, part);
    if (used + part == 64) compress(hash->state, part < 64 ? hash->chunk : (const uint8_t *)data);
    hash->size += part, data += part, size -= part;
  }
}

/* Add the padding. The state is then the digest, as eight big-endian words. */
static void finish_hash(hasher *hash) {
  size_t used = hash->size % 64;
  hash->chunk[used++] = 0x80;
  memset(hash->chunk + used, 0, 64 - used);
  if (used > 56) {
    compress(hash->state, hash->chunk);
    memset(hash->chunk, 0, 64);
  }
  uint32_t bits = __builtin_bswap32(hash->size * 8); /* a module has far less than 2^32 bits of memory */
  __builtin_memcpy(hash->chunk + 60, &bits, 4);
  compress(hash->state, hash->chunk);
}

/* Store the arguments of a call in `values`, whether they were passed by position or by name. All are required. */
static void parse_arguments(size_t n_args, const mp_obj_t *args, mp_map_t *named, size_t count, const qstr *names,
                            mp_obj_t *values) {
  if (n_args == count && !named->used) {
    for (size_t i = 0; i < count; i++) values[i] = args[i];
    return;
  }
  mp_arg_t allowed[2];
  mp_arg_val_t parsed[2];
  for (size_t i = 0; i < count; i++) allowed[i] = (mp_arg_t){names[i], MP_ARG_REQUIRED | MP_ARG_OBJ};
  mp_arg_parse_all(n_args, args, named, count, allowed, parsed);
  for (size_t i = 0; i < count; i++) values[i] = parsed[i].u_obj;
}
static mp_obj_t only_argument(size_t n_args, const mp_obj_t *args, mp_map_t *named, qstr name) {
  mp_obj_t value;
  parse_arguments(n_args, args, named, 1, &name, &value);
  return value;
}

/* Return the built-in value inside an instance of a subclass of `type`. Return any other value unchanged. */
static mp_obj_t unwrap(mp_obj_t value, const mp_obj_type_t *type) {
  mp_obj_t inner = mp_obj_cast_to_native_base(value, MP_OBJ_FROM_PTR(type));
  return inner == MP_OBJ_NULL ? value : inner;
}

static mp_obj_t sha256(size_t n_args, const mp_obj_t *args, mp_map_t *named) {
  mp_obj_t data = unwrap(only_argument(n_args, args, named, MP_QSTR_data), &mp_type_str);
  if (!mp_obj_is_str_or_bytes(data) && !mp_obj_is_type(data, &mp_type_bytearray))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("sha256() takes a str or bytes, not a value of type %s"),
                      mp_obj_get_type_str(data));
  mp_buffer_info_t buffer;
  mp_get_buffer_raise(data, &buffer, MP_BUFFER_READ);
  hasher hash;
  start_hash(&hash);
  add_to_hash(&hash, buffer.buf, buffer.len);
  finish_hash(&hash);
  byte text[64];
  for (int i = 0; i < 64; i++) text[i] = "0123456789abcdef"[hash.state[i / 8] >> (28 - i % 8 * 4) & 15];
  return mp_obj_new_str_copy(&mp_type_str, text, sizeof text);
}
static MP_DEFINE_CONST_FUN_OBJ_KW(sha256_obj, 0, sha256);

/* ---- The stream of 64-bit words. Each call has a fresh instance, so these variables start at zero in every call. */

static mp_obj_t *position;   /* script.draw, the number of words used; NULL before the first draw */
static hasher prefix, block; /* the hash of the input that all blocks share, and the current block */
static size_t blocks_hashed; /* the index of the current block plus 1 */

static mp_obj_t *attribute_of_script(qstr name) {
  mp_obj_instance_t *script = MP_OBJ_TO_PTR(rules_script);
  return &mp_map_lookup(&script->members, MP_OBJ_NEW_QSTR(name), MP_MAP_LOOKUP)->value;
}
__attribute__((noinline)) static void start_stream(void) {
  mp_obj_t source = *attribute_of_script(MP_QSTR_chance);
  if (source == mp_const_none) {
    mp_obj_t view = *attribute_of_script(MP_QSTR_view);
    if (view != mp_const_none && *attribute_of_script(MP_QSTR_rule) == view)
      mp_raise_msg(&mp_type_RuntimeError,
                   MP_ERROR_TEXT("a view cannot draw random numbers; draw them in a rule, and store them"));
    mp_raise_msg(&mp_type_RuntimeError,
                 MP_ERROR_TEXT("there is no chance outside of a call, and none in a world with rules 0"));
  }
  size_t size;
  const char *data = mp_obj_str_get_data(source, &size);
  start_hash(&prefix);
  add_to_hash(&prefix, data, size);
  mp_print_t print = {&prefix, add_to_hash};
  mp_obj_print_helper(&print, *attribute_of_script(MP_QSTR_cause), PRINT_STR);
  add_to_hash(&prefix, "/", 1);
  data = mp_obj_str_get_data(*attribute_of_script(MP_QSTR_module_id), &size);
  add_to_hash(&prefix, data, size);
  add_to_hash(&prefix, "/", 1);
  position = attribute_of_script(MP_QSTR_draw);
}
__attribute__((noinline)) static void hash_block(size_t index) {
  char digits[10], *end = digits + sizeof digits, *first = end;
  blocks_hashed = index + 1;
  do *--first = (char)('0' + index % 10);
  while (index /= 10);
  block = prefix;
  add_to_hash(&block, first, end - first);
  finish_hash(&block);
}
static uint64_t next_word(void) {
  if (!position) start_stream();
  size_t index = MP_OBJ_SMALL_INT_VALUE(*position);
  *position = MP_OBJ_NEW_SMALL_INT(index + 1);
  if (index / 4 + 1 != blocks_hashed) hash_block(index / 4);
  const uint32_t *halves = block.state + index % 4 * 2;
  return (uint64_t)halves[0] << 32 | halves[1];
}
static size_t below(size_t count) { return (size_t)(next_word() % count); }

static mp_obj_t resume(mp_obj_t words_used) {
  *attribute_of_script(MP_QSTR_draw) = MP_OBJ_NEW_SMALL_INT(mp_obj_get_int(words_used));
  return mp_const_none;
}
static MP_DEFINE_CONST_FUN_OBJ_1(resume_obj, resume);

/* ---- The functions of the rule API */

/* Return a number below a positive integer of any size. */
static mp_obj_t below_any(mp_obj_t count) {
  mp_obj_t word_bits = MP_OBJ_NEW_SMALL_INT(64), number = mp_obj_new_int_from_ull(next_word());
  if (mp_binary_op(MP_BINARY_OP_MORE, count, mp_obj_new_int_from_ull((uint64_t)1 << 32)) == mp_const_true) {
    mp_obj_t rest = mp_binary_op(MP_BINARY_OP_RSHIFT, count, MP_OBJ_NEW_SMALL_INT(32));
    for (; mp_obj_is_true(rest); rest = mp_binary_op(MP_BINARY_OP_RSHIFT, rest, word_bits)) {
      number = mp_binary_op(MP_BINARY_OP_LSHIFT, number, word_bits);
      number = mp_binary_op(MP_BINARY_OP_OR, number, mp_obj_new_int_from_ull(next_word()));
    }
  }
  return mp_binary_op(MP_BINARY_OP_MODULO, number, count);
}
static mp_obj_t chance(size_t n_args, const mp_obj_t *args, mp_map_t *named) {
  mp_obj_t sides = only_argument(n_args, args, named, MP_QSTR_sides), one = MP_OBJ_NEW_SMALL_INT(1);
  if (rules_less(sides, one))
    mp_raise_ValueError(MP_ERROR_TEXT("chance() takes how many numbers there are, 1 or more"));
  if (!mp_obj_is_int(sides)) sides = mp_call_function_1(MP_OBJ_FROM_PTR(&mp_type_int), sides);
  if (mp_obj_is_small_int(sides)) return MP_OBJ_NEW_SMALL_INT(below(MP_OBJ_SMALL_INT_VALUE(sides)) + 1);
  return mp_binary_op(MP_BINARY_OP_ADD, below_any(sides), one);
}
static MP_DEFINE_CONST_FUN_OBJ_KW(chance_obj, 0, chance);

static bool has_attribute(mp_obj_t object, qstr name) {
  mp_obj_t found[2];
  mp_load_method_maybe(object, name, found);
  return found[0] != MP_OBJ_NULL;
}
static bool is_sequence(mp_obj_t items) {
  const mp_obj_type_t *type = mp_obj_get_type(items);
  if (type == &mp_type_list || type == &mp_type_tuple || type == &mp_type_range || type == &mp_type_str) return true;
  if (has_attribute(items, MP_QSTR_keys)) return false;
  if (!mp_obj_is_instance_type(type)) return MP_OBJ_TYPE_HAS_SLOT(type, subscr);
  const mp_obj_type_t *const bases[] = {&mp_type_list, &mp_type_tuple, &mp_type_str};
  for (size_t i = 0; i < MP_ARRAY_SIZE(bases); i++)
    if (mp_obj_is_subclass_fast(MP_OBJ_FROM_PTR(type), MP_OBJ_FROM_PTR(bases[i]))) return true;
  return has_attribute(items, MP_QSTR___getitem__);
}

/* Return the length of the argument of `function`. Raise TypeError if it is not a sequence. */
static size_t sequence_length(mp_obj_t items, const char *function) {
  if (!is_sequence(items))
    mp_raise_msg_varg(&mp_type_TypeError,
                      MP_ERROR_TEXT("%s() takes a sequence such as a list, not a value of type %s; use sorted()"),
                      function, mp_obj_get_type_str(items));
  return (size_t)mp_obj_get_int(mp_obj_len(items));
}
static mp_obj_t item_at(mp_obj_t items, size_t index) {
  return mp_obj_subscr(items, mp_obj_new_int_from_uint(index), MP_OBJ_SENTINEL);
}

static mp_obj_t choice(size_t n_args, const mp_obj_t *args, mp_map_t *named) {
  mp_obj_t items = only_argument(n_args, args, named, MP_QSTR_seq);
  size_t length = sequence_length(items, "choice");
  if (!length) mp_raise_msg(&mp_type_IndexError, MP_ERROR_TEXT("choice() cannot choose from an empty sequence"));
  return item_at(items, below(length));
}
static MP_DEFINE_CONST_FUN_OBJ_KW(choice_obj, 0, choice);

static mp_obj_t shuffle(size_t n_args, const mp_obj_t *args, mp_map_t *named) {
  mp_obj_t items = unwrap(only_argument(n_args, args, named, MP_QSTR_x), &mp_type_list);
  if (!mp_obj_is_type(items, &mp_type_list))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("shuffle() changes a list in place, not a value of type %s"),
                      mp_obj_get_type_str(items));
  mp_obj_list_t *list = MP_OBJ_TO_PTR(items);
  for (size_t count = list->len; count > 1; count--) {
    size_t other = below(count);
    mp_obj_t last = list->items[count - 1];
    list->items[count - 1] = list->items[other];
    list->items[other] = last;
  }
  return mp_const_none;
}
static MP_DEFINE_CONST_FUN_OBJ_KW(shuffle_obj, 0, shuffle);

/* An entry of a hash table with linear probing, which says which index a swap has moved to a place. */
typedef struct { size_t place_plus_one, index; } moved_index;

/* Return the entry for a place. A place that no swap has touched holds its own index. */
static moved_index *find_place(moved_index *table, size_t mask, size_t place) {
  size_t at = place & mask;
  while (table[at].place_plus_one && table[at].place_plus_one != place + 1) at = (at + 1) & mask;
  if (!table[at].place_plus_one) table[at] = (moved_index){place + 1, place};
  return &table[at];
}
static mp_obj_t sample(size_t n_args, const mp_obj_t *args, mp_map_t *named) {
  mp_obj_t values[2];
  parse_arguments(n_args, args, named, 2, (const qstr[]){MP_QSTR_population, MP_QSTR_k}, values);
  mp_obj_t population = values[0], k = unwrap(values[1], &mp_type_int);
  size_t length = sequence_length(population, "sample");
  if (!mp_obj_is_int(k) && !mp_obj_is_bool(k))
    mp_raise_msg_varg(&mp_type_TypeError, MP_ERROR_TEXT("sample() takes an integer for k, not a value of type %s"),
                      mp_obj_get_type_str(k));
  if (rules_less(k, MP_OBJ_NEW_SMALL_INT(0)) || rules_less(mp_obj_new_int_from_uint(length), k))
    mp_raise_msg_varg(&mp_type_ValueError, MP_ERROR_TEXT("sample() takes a k from 0 to %u, the size of the population"),
                      (unsigned)length);
  size_t count = (size_t)mp_obj_get_int(k), capacity = 4;
  if (count > 1 << 24) m_malloc_fail(count); /* the sizes below would overflow */
  mp_obj_list_t *result = MP_OBJ_TO_PTR(mp_obj_new_list(count, NULL));
  while (capacity < MIN(4 * count, length + 1)) capacity *= 2;
  moved_index *table = m_new0(moved_index, capacity);
  for (size_t i = 0; i < count; i++) {
    moved_index *other = find_place(table, capacity - 1, i + below(length - i));
    result->items[i] = item_at(population, other->index);
    other->index = find_place(table, capacity - 1, i)->index;
  }
  m_free(table);
  return MP_OBJ_FROM_PTR(result);
}
static MP_DEFINE_CONST_FUN_OBJ_KW(sample_obj, 0, sample);

RULES_MODULE(rules_randomness, RULES_FUNCTION(MP_QSTR_chance, chance_obj), RULES_FUNCTION(MP_QSTR_choice, choice_obj),
             RULES_FUNCTION(MP_QSTR_resume, resume_obj), RULES_FUNCTION(MP_QSTR_sample, sample_obj),
             RULES_FUNCTION(MP_QSTR_sha256, sha256_obj), RULES_FUNCTION(MP_QSTR_shuffle, shuffle_obj));
MP_REGISTER_MODULE(MP_QSTR__randomness, rules_randomness);
