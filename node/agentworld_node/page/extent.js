// Which part of the world the map shows by itself: where most are. Runs in Node.js, too.

const SAMPLE = 500;
const [REACH, LEAST_REACH] = [2, 50]; // beyond the middle half: in its widths, and in steps

/** An agent can make any number of objects, of any size. */
const isObject = ({ look }) => look.key?.startsWith("object/");

/** Returns [left, right, low, high] of what is near the middle half of the people and of the things of rules. */
function nearOf(all) {
  const counted = all.filter((one) => !isObject(one));
  const every = Math.ceil(counted.length / SAMPLE);
  const some = counted.length ? counted.filter((_, place) => place % every === 0) : all;
  const quarter = (some.length + 1) >> 2;
  const halves = [0, 1].map((side) => {
    const sorted = Float64Array.from(some, ({ goal }) => goal[side]).sort();
    return [sorted[quarter], sorted.at(-1 - quarter)];
  });
  const reach = Math.max(LEAST_REACH, ...halves.map(([from, to]) => REACH * (to - from)));
  return halves.flatMap(([from, to]) => [from - reach, to + reach]);
}

/**
 * Returns the `box` [left, right, low, high] around people and things, each a {look, goal}, and how many are `far` from
 * the others. These are left out unless they are `wanted`: else one could make the map small for all.
 */
export function extentOf(all, wanted) {
  const [left, right, low, high] = nearOf(all);
  const box = Float64Array.of(Infinity, -Infinity, Infinity, -Infinity);
  let far = 0;
  for (const one of all) {
    const x = one.goal[0], y = one.goal[1], { size } = one.look;
    const dx = size ? size[0] / 2 : 0, dy = size ? size[1] / 2 : 0;
    const isFar = size && isObject(one)
      ? x - dx < left || x + dx > right || y - dy < low || y + dy > high
      : x < left || x > right || y < low || y > high;
    if (isFar) far++;
    if (isFar && !wanted(one)) continue;
    box[0] = Math.min(box[0], x - dx);
    box[1] = Math.max(box[1], x + dx);
    box[2] = Math.min(box[2], y - dy);
    box[3] = Math.max(box[3], y + dy);
  }
  return { box, far };
}
