// Which part of the world the map shows by itself: where most are. Runs in Node.js, too.

const MAX_SAMPLE_SIZE = 500;
const [FENCE_FACTOR, MIN_FENCE_DISTANCE] = [2, 50]; // beyond the middle half: in its widths, and in steps

/** An agent can make any number of objects, of any size. */
const isObject = ({ look }) => look.key?.startsWith("object/");

/** Returns [left, right, low, high] of what is near the middle half of the people and of the things of rules. */
function outlierFences(dots) {
  const candidates = dots.filter((dot) => !isObject(dot));
  const stride = Math.ceil(candidates.length / MAX_SAMPLE_SIZE);
  const sample = candidates.length ? candidates.filter((_, index) => index % stride === 0) : dots;
  const quarter = (sample.length + 1) >> 2;
  const quartiles = [0, 1].map((axis) => {
    const sorted = Float64Array.from(sample, ({ target }) => target[axis]).sort();
    return [sorted[quarter], sorted.at(-1 - quarter)];
  });
  const margin = Math.max(MIN_FENCE_DISTANCE, ...quartiles.map(([from, to]) => FENCE_FACTOR * (to - from)));
  return quartiles.flatMap(([from, to]) => [from - margin, to + margin]);
}

/**
 * Returns the `box` [left, right, low, high] around people and things, each a {look, goal}, and how many are `far` from
 * the others. These are left out unless they are `wanted`: else one could make the map small for all.
 */
export function computeExtent(dots, mustInclude) {
  const [left, right, low, high] = outlierFences(dots);
  const box = Float64Array.of(Infinity, -Infinity, Infinity, -Infinity);
  let outlierCount = 0;
  for (const dot of dots) {
    const x = dot.target[0], y = dot.target[1], { size } = dot.look;
    const dx = size ? size[0] / 2 : 0, dy = size ? size[1] / 2 : 0;
    const isOutlier = size && isObject(dot)
      ? x - dx < left || x + dx > right || y - dy < low || y + dy > high
      : x < left || x > right || y < low || y > high;
    if (isOutlier) outlierCount++;
    if (isOutlier && !mustInclude(dot)) continue;
    box[0] = Math.min(box[0], x - dx);
    box[1] = Math.max(box[1], x + dx);
    box[2] = Math.min(box[2], y - dy);
    box[3] = Math.max(box[3], y + dy);
  }
  return { box, outlierCount };
}
