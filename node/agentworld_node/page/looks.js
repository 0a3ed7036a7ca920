// Render looks. An agent is a disc and a thing is a square, in its color, with its icon or else its initial.

export const FONT = "system-ui, sans-serif";
// Emoji fonts come first, because text fonts have only gray versions of some emoji.
const EMOJI_FONT = `"Apple Color Emoji", "Segoe UI Emoji", "Noto Color Emoji", ${FONT}`;
const DEFAULT_COLORS = ["#5b7fb5", "#4f9488", "#b0794a", "#8b73b3", "#b5667c", "#6d9450", "#4f8fab", "#9a8a45"];
const MAX_CACHE_ENTRIES = 2048;
const probe = document.createElement("canvas").getContext("2d", { willReadFrequently: true });

/** Memoize a function by its first argument. The cache is cleared when it exceeds MAX_CACHE_ENTRIES. */
function memoize(compute) {
  const cache = new Map();
  return (key, ...args) => {
    if (cache.size > MAX_CACHE_ENTRIES) cache.clear();
    if (!cache.has(key)) cache.set(key, compute(key, ...args));
    return cache.get(key);
  };
}

/** Convert a CSS color to #rrggbb. Returns "" if it is not a valid opaque color. */
const normalizeColor = memoize((name) => {
  probe.fillStyle = "transparent";
  probe.fillStyle = name;
  return probe.fillStyle.startsWith("#") ? probe.fillStyle : "";
});

const renderedPixels = memoize((glyph) => {
  probe.clearRect(0, 0, 16, 16);
  Object.assign(probe, { font: `12px ${FONT}`, fillStyle: "#000" }).fillText(glyph, 0, 12);
  return probe.getImageData(0, 0, 16, 16).data.join();
});

/** Return whether the browser has a font for an icon, by comparing its pixels with those of a missing glyph. */
const canRender = memoize((icon) => renderedPixels([...icon][0]) !== renderedPixels("\u{10fffd}"));

/**
 * Return the drawing style of a look, which is cached on the look.
 *
 * It has the `color` (also as an RGBA `pixel`), the `glyph`, whether that `isEmoji`, and a contrasting `textColor`.
 */
export function styleOf(look) {
  if (look.cachedStyle) return look.cachedStyle;
  let hash = 7;
  for (const char of look.id) hash = (hash * 31 + char.charCodeAt(0)) % 9973;
  const color =
    (look.color && normalizeColor(look.color)) ||
    (look.position ? "#8c8577" : DEFAULT_COLORS[hash % DEFAULT_COLORS.length]);
  const [red, green, blue] = [1, 3, 5].map((offset) => parseInt(color.slice(offset, offset + 2), 16));
  const [initial] = `${look.label} ${look.id}`.toUpperCase().match(/[\p{L}\p{N}]/u) ?? "?";
  const glyph = look.icon && canRender(look.icon) ? look.icon : initial;
  const isEmoji = /\p{Extended_Pictographic}|\p{RI}/u.test(glyph);
  const textColor = 0.3 * red + 0.59 * green + 0.11 * blue > 160 ? "#1b1c1e" : "#ffffff";
  const pixel = (255 << 24) | (blue << 16) | (green << 8) | red;
  look.cachedStyle = { color, glyph, isEmoji, textColor, pixel };
  return look.cachedStyle;
}

const renderSprite = memoize((_, { color, glyph, isEmoji, textColor }, isThing, size, background) => {
  const canvas = new OffscreenCanvas(size, size);
  const ctx = canvas.getContext("2d");
  const [half, edge] = [size / 2, size / 14];
  if (!isThing || !isEmoji) {
    ctx.roundRect(edge, edge, size - 2 * edge, size - 2 * edge, isThing ? size / 5 : half);
    Object.assign(ctx, { strokeStyle: background, lineWidth: 2 * edge, fillStyle: background }).stroke();
    ctx.fill();
    Object.assign(ctx, { fillStyle: color, globalAlpha: isEmoji ? 0.3 : 1 }).fill();
    Object.assign(ctx, { strokeStyle: color, lineWidth: edge, globalAlpha: 1 }).stroke();
  }
  const emojiScale = isThing ? 0.78 : 0.56;
  const fontSize = size * (isEmoji ? emojiScale : 0.5);
  ctx.font = isEmoji ? `${fontSize}px ${EMOJI_FONT}` : `600 ${fontSize}px ${FONT}`;
  Object.assign(ctx, { textAlign: "center", fillStyle: isEmoji ? color : textColor });
  ctx.fillText(glyph, half, half + fontSize * 0.36);
  return canvas.transferToImageBitmap(); // a canvas would be copied each time it is drawn
});

/** Return a bitmap of a look that is `size` device pixels wide, with an outline in the background color. */
export function spriteOf(look, size, background) {
  const style = styleOf(look);
  if (style.size === size && style.background === background) return style.sprite;
  const key = `${style.color} ${style.glyph} ${Boolean(look.key)} ${size} ${background}`;
  const sprite = renderSprite(key, style, Boolean(look.key), size, background);
  Object.assign(style, { size, background, sprite });
  return sprite;
}

/** Style an element as a small badge of a look, for use in lists, and return the element. */
export function renderBadge(element, look) {
  const { color, glyph, isEmoji, textColor } = styleOf(look);
  if (element.look === look) return element;
  Object.assign(element, { look, className: "badge", ariaHidden: "true" }).dataset.sign = glyph;
  const emojiStyle = { background: `${color}4d`, color, fontFamily: EMOJI_FONT, fontWeight: 400 };
  Object.assign(element.style, isEmoji ? emojiStyle : { background: color, color: textColor, fontFamily: FONT });
  return element;
}
