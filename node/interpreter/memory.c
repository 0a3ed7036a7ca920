/* Replacements for libc's functions on bytes, which first align their pointers. WebAssembly needs no alignment, and
 * most strings here are so short that aligning them would cost more than the work. */
#include <stdint.h>
#include <string.h>

typedef uint64_t __attribute__((aligned(1), may_alias)) word;
typedef uint32_t __attribute__((aligned(1), may_alias)) half_word;

/* This also serves overlapping ranges if `to` is the lower address, on which memmove relies. */
void *memcpy(void *to, const void *from, size_t size) {
  uint8_t *d = to;
  const uint8_t *s = from;
  for (; size >= 32; size -= 32, d += 32, s += 32)
    for (int i = 0; i < 4; i++) ((word *)d)[i] = ((const word *)s)[i];
  for (; size >= 8; size -= 8, d += 8, s += 8) *(word *)d = *(const word *)s;
  if (size & 4) *(half_word *)d = *(const half_word *)s, d += 4, s += 4;
  if (size & 2) d[0] = s[0], d[1] = s[1], d += 2, s += 2;
  if (size & 1) *d = *s;
  return to;
}

void *memmove(void *to, const void *from, size_t size) {
  if ((uintptr_t)to - (uintptr_t)from >= size) return memcpy(to, from, size);
  uint8_t *d = to;
  const uint8_t *s = from;
  for (; size >= 32; size -= 32)
    for (int i = 1; i <= 4; i++) ((word *)(d + size))[-i] = ((const word *)(s + size))[-i];
  for (; size >= 4; size -= 4) ((half_word *)(d + size))[-1] = ((const half_word *)(s + size))[-1];
  for (; size; size--) d[size - 1] = s[size - 1];
  return to;
}

void *memset(void *to, int value, size_t size) {
  uint8_t *d = to;
  uint64_t pattern = (uint8_t)value * 0x0101010101010101u;
  for (; size >= 32; size -= 32, d += 32)
    for (int i = 0; i < 4; i++) ((word *)d)[i] = pattern;
  for (; size >= 8; size -= 8, d += 8) *(word *)d = pattern;
  if (size & 4) *(half_word *)d = (uint32_t)pattern, d += 4;
  if (size & 2) d[0] = d[1] = (uint8_t)pattern, d += 2;
  if (size & 1) *d = (uint8_t)pattern;
  return to;
}

int memcmp(const void *left, const void *right, size_t size) {
  const uint8_t *a = left, *b = right;
  for (; size >= 8 && *(const word *)a == *(const word *)b; size -= 8) a += 8, b += 8;
  for (; size; size--, a++, b++)
    if (*a != *b) return *a - *b;
  return 0;
}
