// How people and things are painted: a disc or a square of their colour, with their icon or else their initial.

export const FONT = "system-ui, sans-serif";
const EMOJI = `"Apple Color Emoji", "Segoe UI Emoji", "Noto Color Emoji", ${FONT}`; // fonts for text have grey ones
const CALM = ["#5b7fb5", "#4f9488", "#b0794a", "#8b73b3", "#b5667c", "#6d9450", "#4f8fab", "#9a8a45"];
const KEPT = 2048;
const probe = document.createElement("canvas").getContext("2d", { willReadFrequently: true });

/** Returns a function that answers as `make` does, and keeps the last answers. */
function keeping(make) {
  const known = new Map();
  return (key, ...more) => {
    if (known.size > KEPT) known.clear();
    if (!known.has(key)) known.set(key, make(key, ...more));
    return known.get(key);
  };
}

/** Returns a colour as #rrggbb, or nothing for a name that is none. */
const colourOf = keeping((name) => {
  probe.fillStyle = "transparent";
  probe.fillStyle = name;
  return probe.fillStyle.startsWith("#") ? probe.fillStyle : "";
});

const pixelsOf = keeping((sign) => {
  probe.clearRect(0, 0, 16, 16);
  Object.assign(probe, { font: `12px ${FONT}`, fillStyle: "#000" }).fillText(sign, 0, 12);
  return probe.getImageData(0, 0, 16, 16).data.join();
});

/** False where no font of this browser has a sign, so that it would be an empty box. */
const canShow = keeping((icon) => pixelsOf([...icon][0]) !== pixelsOf("\u{10fffd}"));

/** Returns what a look is painted with: its `colour`, also as a `pixel`, a `sign` and the `ink` of that. */
export function paintOf(look) {
  if (look.paint) return look.paint;
  let sum = 7;
  for (const letter of look.id) sum = (sum * 31 + letter.charCodeAt(0)) % 9973;
  const colour = (look.color && colourOf(look.color)) || (look.position ? "#8c8577" : CALM[sum % CALM.length]);
  const [red, green, blue] = [1, 3, 5].map((at) => parseInt(colour.slice(at, at + 2), 16));
  const [initial] = `${look.label} ${look.id}`.toUpperCase().match(/[\p{L}\p{N}]/u) ?? "?";
  const sign = look.icon && canShow(look.icon) ? look.icon : initial;
  const isPicture = /\p{Extended_Pictographic}|\p{RI}/u.test(sign);
  const ink = 0.3 * red + 0.59 * green + 0.11 * blue > 160 ? "#1b1c1e" : "#ffffff";
  return (look.paint = { colour, sign, isPicture, ink, pixel: (255 << 24) | (blue << 16) | (green << 8) | red });
}

const sprite = keeping((_, { colour, sign, isPicture, ink }, isThing, size, ground) => {
  const canvas = new OffscreenCanvas(size, size);
  const pen = canvas.getContext("2d");
  const [half, edge] = [size / 2, size / 14];
  if (!isThing || !isPicture) {
    pen.roundRect(edge, edge, size - 2 * edge, size - 2 * edge, isThing ? size / 5 : half);
    Object.assign(pen, { strokeStyle: ground, lineWidth: 2 * edge, fillStyle: ground }).stroke();
    pen.fill();
    Object.assign(pen, { fillStyle: colour, globalAlpha: isPicture ? 0.3 : 1 }).fill();
    Object.assign(pen, { strokeStyle: colour, lineWidth: edge, globalAlpha: 1 }).stroke();
  }
  const high = size * (isPicture ? (isThing ? 0.78 : 0.56) : 0.5);
  pen.font = isPicture ? `${high}px ${EMOJI}` : `600 ${high}px ${FONT}`;
  Object.assign(pen, { textAlign: "center", fillStyle: isPicture ? colour : ink });
  pen.fillText(sign, half, half + high * 0.36);
  return canvas.transferToImageBitmap(); // a canvas would be copied each time it is drawn
});

/** Returns the picture of a look, so many pixels wide, with an edge in the colour of the ground. */
export function pictureOf(look, size, ground) {
  const paint = paintOf(look);
  if (paint.size === size && paint.ground === ground) return paint.picture;
  const key = `${paint.colour} ${paint.sign} ${Boolean(look.key)} ${size} ${ground}`;
  return Object.assign(paint, { size, ground, picture: sprite(key, paint, Boolean(look.key), size, ground) }).picture;
}

/** Makes an element the small picture of a look, for lists. */
export function badge(element, look) {
  const { colour, sign, isPicture, ink } = paintOf(look);
  if (element.look === look) return element;
  Object.assign(element, { look, className: "badge", ariaHidden: "true" }).dataset.sign = sign;
  const picture = { background: `${colour}4d`, color: colour, fontFamily: EMOJI, fontWeight: 400 };
  Object.assign(element.style, isPicture ? picture : { background: colour, color: ink, fontFamily: FONT });
  return element;
}
