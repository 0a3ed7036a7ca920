// Compute the region that the map fits into view. This module also runs in Node.js.
//
// Outliers are excluded, because a single distant agent could otherwise zoom the map out for every viewer. They are
// found with fences around the interquartile range of the positions.

const MAX_SAMPLE_SIZE = 500;
// The fences lie this far beyond the quartiles: a multiple of the interquartile range, with a minimum in world units.
const [FENCE_FACTOR, MIN_FENCE_DISTANCE] = [2, 50];

/** Return whether a dot is an object. Agents can create any number of objects of any size, so these are untrusted. */
const isObject = ({ look }) => look.key?.startsWith("object/");

/**
 * Return the [left, right, low, high] bounds beyond which a dot is an outlier.
 *
 * They are computed from a sample of the agents and the things that modules place. Objects are used only if there is
 * nothing else.
 */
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
 * Return the bounding `box` [left, right, low, high] of the dots, each a {look, target}, and the `outlierCount`.
 *
 * The box excludes an outlier unless `mustInclude(dot)` is true.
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
