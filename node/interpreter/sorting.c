/* A stable sort that compares the same items in the same order as that of CPython 3.11 and 3.12, which is Timsort with
 * the merge order of Powersort. The result is therefore the same even without a total order, as among sets or with NaN.
 *
 * The input is cut into ascending runs, which are merged. If one run supplies many items in a row, a merge "gallops":
 * it searches for the end of that streak instead of comparing item by item. */
#include <string.h>
#include "rules.h"

#define LONG_STREAK 7

typedef struct { pair *start; int length, power; } run;
typedef struct {
  comparator *is_before;
  pair *scratch;
  int streak_to_gallop; /* falls while galloping pays off, and rises when it does not */
} sorter;

/* Small integers are compared without a call, because most keys are such. */
__attribute__((always_inline)) static inline bool precedes(const sorter *s, const pair *a, const pair *b) {
  return mp_obj_is_small_int(a->key) && mp_obj_is_small_int(b->key) ? (mp_int_t)a->key < (mp_int_t)b->key
                                                                    : s->is_before(a, b);
}

/* Return whether `item` belongs after `other`. An equal item does if `is_right`. */
__attribute__((always_inline)) static inline bool follows(const sorter *s, const pair *item, const pair *other,
                                                          bool is_right) {
  return precedes(s, is_right ? item : other, is_right ? other : item) != is_right;
}

__attribute__((always_inline)) static inline int bisect(const sorter *s, const pair *item, const pair *pairs, int low,
                                                        int high, bool is_right) {
  while (low < high) {
    int middle = (low + high) >> 1;
    if (follows(s, item, pairs + middle, is_right)) low = middle + 1;
    else high = middle;
  }
  return low;
}

/* Return the place of an item in a run. The search takes growing steps from the run's start, or back from its end. */
static int gallop(const sorter *s, const pair *item, run in, bool from_start, bool is_right) {
  int origin = from_start ? 0 : in.length - 1, near = 0, far = 1;
  bool is_ahead = follows(s, item, in.start + origin, is_right);
  int limit = is_ahead ? in.length - origin : origin + 1, step = is_ahead ? 1 : -1;
  while (far < limit && follows(s, item, in.start + origin + step * far, is_right) == is_ahead)
    near = far, far = 2 * far + 1;
  near = origin + step * near, far = origin + step * MIN(far, limit);
  return bisect(s, item, in.start, MIN(near, far) + 1, MAX(near, far), is_right);
}

/* A merge takes items from the starts of its runs if it goes forward, and otherwise from their ends. */
#define NEXT(from) (is_forward ? from.start : from.start + from.length - 1)
#define TAKE(from) (*to = *NEXT(from), to += step, from.start += is_forward, from.length--)
#define TAKE_SEVERAL(from, count) for (int left = count; left; left--) TAKE(from)

/* Merge two adjacent runs. The first item of `b` precedes all of `a`, and the last item of `a` follows all of `b`. */
static void interleave(sorter *s, run a, run b, bool is_forward) {
  pair *to = is_forward ? a.start : b.start + b.length - 1;
  int step = is_forward ? 1 : -1, a_end = is_forward, b_end = !is_forward, streak_to_gallop = s->streak_to_gallop;
  run *copied = is_forward ? &a : &b;
  copied->start = memcpy(s->scratch, copied->start, copied->length * sizeof(pair));
  if (is_forward) TAKE(b);
  else TAKE(a);
  int a_streak = 0, b_streak = 0;
  for (bool gallops = false; a.length > a_end && b.length > b_end;) {
    if (!gallops) {
      if (precedes(s, NEXT(b), NEXT(a)) == is_forward) TAKE(b), a_streak = 0, gallops = ++b_streak >= streak_to_gallop;
      else TAKE(a), b_streak = 0, gallops = ++a_streak >= streak_to_gallop;
      streak_to_gallop += gallops;
      continue;
    }
    s->streak_to_gallop = streak_to_gallop = MAX(streak_to_gallop - 1, 1);
    a_streak = gallop(s, NEXT(b), a, is_forward, true);
    if (!is_forward) a_streak = a.length - a_streak;
    TAKE_SEVERAL(a, a_streak);
    if (a.length <= a_end || (TAKE(b), b.length <= b_end)) break;
    b_streak = gallop(s, NEXT(a), b, is_forward, false);
    if (!is_forward) b_streak = b.length - b_streak;
    TAKE_SEVERAL(b, b_streak);
    if (b.length <= b_end || (TAKE(a), a.length <= a_end)) break;
    if (a_streak < LONG_STREAK && b_streak < LONG_STREAK)
      gallops = false, a_streak = b_streak = 0, s->streak_to_gallop = ++streak_to_gallop;
  }
  if (is_forward) TAKE_SEVERAL(b, b.length);
  TAKE_SEVERAL(a, a.length);
  TAKE_SEVERAL(b, b.length);
}

/* Merge runs[0] and runs[1] into runs[0]. Items that are in their places already are not moved. */
static void merge(sorter *s, run *runs) {
  run a = runs[0], b = runs[1];
  runs->length += b.length;
  int skipped = gallop(s, b.start, a, true, true);
  a.start += skipped, a.length -= skipped;
  if (!a.length || !(b.length = gallop(s, b.start - 1, b, false, false))) return;
  interleave(s, a, b, a.length <= b.length);
}

void rules_reverse(pair *pairs, size_t n) {
  for (pair *end = pairs + n; end - pairs > 1; pairs++) {
    pair last = *--end;
    *end = *pairs, *pairs = last;
  }
}

/* Sort the start of `n` pairs, and return its length. That is at least `wanted`, unless there are fewer pairs. */
static int create_run(const sorter *s, pair *pairs, int n, int wanted) {
  if (n == 1) return 1;
  int length = 2;
  bool descends = precedes(s, pairs + 1, pairs);
  while (length < n && precedes(s, pairs + length, pairs + length - 1) == descends) length++;
  if (descends) rules_reverse(pairs, length);
  for (wanted = MIN(wanted, n); length < wanted; length++) {
    pair *at = pairs + length, *place = pairs + bisect(s, at, pairs, 0, length, true), item = *at;
    for (; at > place; at--) *at = at[-1];
    *place = item;
  }
  return length;
}

/* Return how often the input must be halved to separate the middles of two adjacent runs. */
static int find_power(int start, int first_length, int second_length, int n) {
  int power = 1, a = 2 * start + first_length, b = a + first_length + second_length;
  for (; a >= n || b < n; a *= 2, b *= 2, power++)
    if (a >= n) a -= n, b -= n;
  return power;
}

void rules_sort_pairs(pair *pairs, size_t n, comparator *is_before) {
  sorter s = {is_before, pairs + n, LONG_STREAK};
  int halvings = 0, count = 0;
  while (n >> halvings >= 64) halvings++;
  int wanted = (n + (1 << halvings) - 1) >> halvings; /* runs of this length merge in pairs of about equal size */
  run runs[32]; /* their powers ascend, and a power is at most the number of bits of n */
  for (int done = 0, length; done < (int)n; done += length) {
    length = create_run(&s, pairs + done, n - done, wanted);
    if (count) {
      int power = find_power(runs[count - 1].start - pairs, runs[count - 1].length, length, n);
      while (count > 1 && runs[count - 2].power > power) merge(&s, runs + --count - 1);
      runs[count - 1].power = power;
    }
    runs[count++] = (run){pairs + done, length};
  }
  for (; count > 1; count--) {
    run *last = runs + count - 1;
    if (count > 2 && last[-2].length < last->length) merge(&s, last - 2), last[-1] = *last;
    else merge(&s, last - 1);
  }
}
