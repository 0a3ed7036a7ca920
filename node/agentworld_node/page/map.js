// The map canvas, which draws areas, things, agents and speech bubbles.
//
// Each item on the map is a "dot" that glides toward its position. Dots shrink as more of them are visible: first they
// lose their labels, and with thousands of them each is only a few pixels of its color.

import { computeExtent } from "./extent.js";
import { FONT, spriteOf, styleOf } from "./looks.js";
import { formatNumber } from "./world.js";

// Dot radii in CSS pixels. Smaller dots have no sprite or no label.
const [MIN_SPRITE_RADIUS, MIN_LABEL_RADIUS, MAX_RADIUS] = [5, 7, 13];
const MAX_AREAS = 2000;
const [MAX_BUBBLES, BUBBLE_WIDTH, MAX_BUBBLE_LINES] = [7, 150, 3];
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

/**
 * An interactive map of a scene on a canvas.
 *
 * `onClick` is called with the clicked world position, and with the agent id and the thing at that point, if any.
 */
export class WorldMap {
  constructor(canvas, onClick) {
    this.canvas = canvas;
    this.ctx = canvas.getContext("2d", { alpha: false }); // an opaque canvas is much faster without a GPU
    this.content = { scene: null, marked: [], tracks: [] };
    this.dots = new Map(); // agent id -> dot
    this.things = new Map(); // state key -> dot
    this.updateCount = 0;
    this.bubbleOwners = new Set(); // these agents keep their bubbles, so that the user can finish reading
    this.center = [0, 0];
    this.scale = 0; // pixels per world unit; 0 forces a new fit
    this.autoFit = true;
    this.includeOutliers = false; // whether the fit includes dots that are far from the rest
    this.frameRequest = 0;
    this.lastFrameTime = 0;
    this.#addPointerListeners(onClick);
    this.updateColors();
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.updateColors());
    new ResizeObserver(() => {
      if (this.autoFit) this.scale = 0;
      this.requestDraw();
    }).observe(canvas);
  }

  /** Reload the theme's colors from the style sheet. */
  updateColors() {
    const style = getComputedStyle(document.documentElement);
    const cache = {}; // reading a computed style costs more than drawing a label
    this.themeColor = (name) => (cache[name] ??= style.getPropertyValue(`--${name}`).trim());
    const probe = new OffscreenCanvas(1, 1).getContext("2d");
    const { width, height } = this.canvas; // paint the canvas too, or it is black until the first scene
    for (const ctx of [probe, this.ctx])
      Object.assign(ctx, { fillStyle: this.themeColor("panel") }).fillRect(0, 0, width, height);
    [this.backgroundPixel] = new Int32Array(probe.getImageData(0, 0, 1, 1).data.buffer);
    this.requestDraw();
  }

  /** Display a scene. `marked` lists the ids of agents to highlight, and `tracks` the paths to draw as lines. */
  show(scene, marked, tracks) {
    const { dots } = this;
    this.updateCount++;
    // There may be thousands of agents, so update only the changed ones if the scene is the same.
    for (const id of scene === this.content.scene ? scene.dirtyAgents : [...dots.keys(), ...scene.agents.keys()])
      if (scene.agents.has(id)) dots.set(id, updateDot(dots.get(id), scene.lookOf(id), scene.agents.get(id)));
      else dots.delete(id);
    scene.dirtyAgents.clear();
    const toEntry = (look) => [look.key, updateDot(this.things.get(look.key), look, look.position)];
    this.things = new Map(scene.places().map(toEntry));
    const things = [...this.things.values()];
    const area = ({ look }) => look.size[0] * look.size[1];
    this.areas = things.filter(({ look }) => look.size).sort((a, b) => area(b) - area(a)).slice(0, MAX_AREAS);
    this.points = things.filter(({ look }) => !look.size).concat([...dots.values()]);
    const newlySelected = marked[0] !== this.content.marked[0] && dots.get(marked[0]);
    if (newlySelected && !this.autoFit && !this.visibleDots?.includes(newlySelected))
      this.center = [...newlySelected.target];
    const mustInclude = ({ look }) => this.includeOutliers || (!look.key && marked.includes(look.id));
    ({ box: this.box, outlierCount: this.outlierCount } = computeExtent(this.areas.concat(this.points), mustInclude));
    this.content = { scene, marked, tracks };
    this.requestDraw();
  }

  requestDraw() {
    this.frameRequest ||= requestAnimationFrame((now) => this.#draw(now));
  }

  zoom(factor) {
    this.autoFit = false;
    this.scale *= factor;
    this.requestDraw();
  }

  fit(includeOutliers) {
    Object.assign(this, { autoFit: true, scale: 0, includeOutliers });
    if (this.content.scene) this.show(this.content.scene, this.content.marked, this.content.tracks);
  }

  #addPointerListeners(onClick) {
    let drag = null;
    const { canvas } = this;
    canvas.onpointerdown = (event) => (drag = { x: event.clientX, y: event.clientY, hasMoved: false });
    canvas.onpointermove = (event) => {
      if (!drag || !event.buttons) return;
      const [dx, dy] = [event.clientX - drag.x, event.clientY - drag.y];
      if (!drag.hasMoved && Math.hypot(dx, dy) < 5) return;
      drag = { x: event.clientX, y: event.clientY, hasMoved: true };
      this.autoFit = false;
      this.center = [this.center[0] - dx / this.scale, this.center[1] + dy / this.scale];
      this.requestDraw();
    };
    canvas.onpointerup = (event) => {
      if (drag && !drag.hasMoved) onClick(...this.#hitTest(event));
      drag = null;
    };
    canvas.addEventListener("wheel", (event) => {
      if (!event.ctrlKey && !event.metaKey) return;
      event.preventDefault();
      this.zoom(event.deltaY < 0 ? 1.15 : 1 / 1.15);
    }, { passive: false });
  }

  /** Return [world position, agent id or null, thing or undefined] for a pointer event. */
  #hitTest(event) {
    const box = this.canvas.getBoundingClientRect();
    const [left, top] = [event.clientX - box.left, event.clientY - box.top];
    const x = (left - box.width / 2) / this.scale + this.center[0];
    const y = this.center[1] - (top - box.height / 2) / this.scale;
    let [nearest, minDistance] = [null, 14];
    for (const dot of this.visibleDots ?? []) {
      const distance = Math.hypot(dot.left - left, dot.top - top);
      if (distance < minDistance) [nearest, minDistance] = [dot.look, distance];
    }
    const containsClick = ({ target, look }) =>
      [x, y].every((coordinate, axis) => 2 * Math.abs(coordinate - target[axis]) <= look.size[axis]);
    const thing = nearest?.key ? nearest : this.areas?.findLast(containsClick)?.look;
    return [[Math.round(x), Math.round(y)], nearest && !nearest.key ? nearest.id : null, thing];
  }

  /** Set the scale and center so that the bounding box of the dots fills the canvas. */
  #fitViewport(width, height) {
    let [left, right, low, high] = this.box;
    if (left > right) [left, right, low, high] = [-10, 10, -10, 10];
    const idealScale = Math.min((width - 70) / Math.max(10, right - left), (height - 50) / Math.max(10, high - low));
    const center = [(left + right) / 2, (low + high) / 2];
    const offsetPixels = Math.hypot(center[0] - this.center[0], center[1] - this.center[1]) * this.scale;
    // Keep the viewport while it is close enough, or the map would shift and zoom whenever an agent moves.
    if (this.scale && this.scale <= idealScale && this.scale > idealScale * 0.75 && offsetPixels < 40) return;
    this.scale = idealScale * 0.97;
    this.center = center;
  }

  #draw(now) {
    this.frameRequest = 0;
    const { canvas, ctx, themeColor } = this;
    const { scene, marked, tracks } = this.content;
    const [width, height, ratio] = [canvas.clientWidth, canvas.clientHeight, devicePixelRatio];
    if (!scene || width < 80 || height < 80) return; // hidden
    if (canvas.width !== Math.round(width * ratio) || canvas.height !== Math.round(height * ratio)) {
      canvas.width = Math.round(width * ratio);
      canvas.height = Math.round(height * ratio);
    }
    if (this.autoFit) this.#fitViewport(width, height);
    const toScreen = ([x, y]) =>
      [width / 2 + (x - this.center[0]) * this.scale, height / 2 - (y - this.center[1]) * this.scale];
    ctx.setTransform(ratio, 0, 0, ratio, 0, 0);
    const visibleDots = this.#animate(now, width, height);
    if (this.radius < MIN_SPRITE_RADIUS) this.#drawPixels(visibleDots, ratio);
    else Object.assign(ctx, { fillStyle: themeColor("panel") }).fillRect(0, 0, width, height);
    this.#drawGrid(width, height, toScreen);
    const labels = new LabelLayout(ctx, width, height, themeColor);
    for (const area of this.areas) this.#drawArea(area, labels);

    Object.assign(ctx, { strokeStyle: themeColor("mark"), lineWidth: 1, globalAlpha: 0.45 });
    ctx.beginPath();
    for (const [first, ...rest] of tracks) {
      ctx.moveTo(...toScreen(first));
      for (const position of rest) ctx.lineTo(...toScreen(position));
    }
    ctx.stroke();
    ctx.globalAlpha = 1;

    const { radius } = this;
    const [size, background] = [2 * Math.round(radius * ratio), themeColor("panel")];
    // A sprite that is aligned to device pixels is copied without resampling.
    const snapToPixel = (middle, pixels) => Math.round(middle * ratio - pixels / 2) / ratio;
    const drawSprite = ({ look, left, top }, pixels = size, cssSize = pixels / ratio) =>
      ctx.drawImage(
        spriteOf(look, pixels, background),
        snapToPixel(left, pixels),
        snapToPixel(top, pixels),
        cssSize,
        cssSize,
      );
    if (radius >= MIN_SPRITE_RADIUS) for (const dot of visibleDots) drawSprite(dot);
    const markedDots = [...new Set(marked)].map((id) => this.dots.get(id)).filter(Boolean);
    for (const dot of markedDots) {
      ctx.beginPath();
      ctx.arc(dot.left, dot.top, MAX_RADIUS + 2, 0, 7);
      Object.assign(ctx, { strokeStyle: themeColor("mark"), lineWidth: 2 }).stroke();
      drawSprite(dot, 2 * Math.round(MAX_RADIUS * ratio));
    }
    // Bubbles are drawn last, on top, but they reserve their space first so that labels avoid them.
    const bubbles = this.#layOutBubbles(labels, markedDots, width, height);
    // A label may cover a thing that has no label of its own.
    const needsLabelSpace = (dot) => !markedDots.includes(dot) && (dot.look.label || !dot.look.key);
    const labeledDots = radius < MIN_LABEL_RADIUS ? [] : visibleDots.filter(needsLabelSpace);
    for (const { left, top } of [...markedDots, ...labeledDots]) labels.reserve(left, top, radius - 2);
    for (const dot of markedDots) labels.drawLabel(dot, MAX_RADIUS + 3, `600 12px ${FONT}`, "mark", true);
    for (const dot of labeledDots.filter(({ look }) => look.label))
      labels.drawLabel(dot, radius, `11px ${FONT}`, dot.look.key ? "thing" : "text");
    for (const drawBubble of bubbles) drawBubble();
  }

  /** Advance the animation by one frame, and return the visible dots. Requests frames until all dots have arrived. */
  #animate(now, width, height) {
    const easing = reducedMotion.matches ? 1 : 1 - Math.exp(-Math.min(100, now - this.lastFrameTime) / 200);
    const { scale, center: [centerX, centerY], radius = 0 } = this;
    this.lastFrameTime = now;
    let moving = false;
    const visibleDots = (this.visibleDots = []);
    const advance = (dot) => {
      const crowdRadius = dot.crowdIndex && Math.sqrt(dot.crowdIndex + 1) * radius * 1.15;
      const x = dot.target[0] - dot.x, y = dot.target[1] - dot.y;
      const dx = (crowdRadius && crowdRadius * Math.cos(dot.crowdIndex * 2.4)) - dot.dx;
      const dy = (crowdRadius && crowdRadius * Math.sin(dot.crowdIndex * 2.4)) - dot.dy;
      const hasArrived = (Math.abs(x) + Math.abs(y)) * scale + Math.abs(dx) + Math.abs(dy) < 0.5;
      const fraction = hasArrived ? 1 : easing;
      moving ||= !hasArrived;
      dot.x += x * fraction;
      dot.y += y * fraction;
      dot.dx += dx * fraction;
      dot.dy += dy * fraction;
      dot.left = width / 2 + (dot.x - centerX) * scale + dot.dx;
      dot.top = height / 2 - (dot.y - centerY) * scale + dot.dy;
      return dot.left > 0 && dot.left < width && dot.top > 0 && dot.top < height;
    };
    this.areas.forEach(advance);
    for (const dot of this.points) if (advance(dot)) visibleDots.push(dot);
    // Dots at the same position are spread around it in a spiral, so that they do not hide each other.
    const crowdSizes = new Map();
    for (const dot of radius < MIN_SPRITE_RADIUS ? [] : visibleDots) {
      const positionKey = dot.target[0] * 65_537 + dot.target[1], crowdIndex = crowdSizes.get(positionKey) ?? 0;
      crowdSizes.set(positionKey, crowdIndex + 1);
      if (dot.crowdIndex !== crowdIndex) {
        dot.crowdIndex = crowdIndex;
        moving = true;
      }
    }
    // The radius shrinks as more dots are visible. A few dots get less spacing, so that they are large enough for
    // labels. Small changes are ignored, or every dot would resize whenever one enters or leaves the view.
    const spacing = Math.min(6, 3.5 + visibleDots.length / 120);
    const idealRadius = Math.min(
      MAX_RADIUS,
      Math.max(1.6, Math.sqrt((width * height) / (visibleDots.length + 1)) / spacing),
    );
    if (Math.abs(idealRadius - radius) > idealRadius / 8) {
      this.radius = idealRadius;
      moving = true;
    }
    if (moving) this.requestDraw();
    return visibleDots;
  }

  #drawArea({ look, left, top }, labels) {
    const { ctx } = this;
    const [width, height] = look.size.map((side) => side * this.scale);
    const { color, glyph, isEmoji } = styleOf(look);
    ctx.beginPath();
    ctx.roundRect(left - width / 2, top - height / 2, width, height, Math.min(10, width / 5, height / 5));
    Object.assign(ctx, { fillStyle: color, globalAlpha: 0.2 }).fill();
    Object.assign(ctx, { strokeStyle: color, globalAlpha: 0.35, lineWidth: 1 }).stroke();
    Object.assign(ctx, { globalAlpha: 1, font: `600 11px ${FONT}`, fillStyle: this.themeColor("soft") });
    if (width < 20 || height < 18) return;
    const fits = (text) => ctx.measureText(text).width < width - 10;
    const text = (isEmoji ? [`${glyph} ${look.label}`.trim(), glyph] : [look.label]).find(fits);
    const [x, y] = [left - width / 2 + 7, top - height / 2 + 4];
    if (text && labels.allocate([[x, y]], ctx.measureText(text).width, 13)) ctx.fillText(text, x, y + 11);
  }

  /** Allocate space for the speech bubbles that fit, and return a function for each that draws it. */
  #layOutBubbles(labels, markedDots, width, height) {
    const { ctx, themeColor, content: { scene } } = this;
    const maxBubbles = Math.min(MAX_BUBBLES, Math.ceil((width * height) / 60_000));
    const speakers = new Set([...markedDots.map(({ look }) => look.id), ...this.bubbleOwners]);
    if (this.lastBubbleUpdate !== this.updateCount)
      for (const id of [...scene.speech.keys()].reverse()) speakers.add(id);
    this.lastBubbleUpdate = this.updateCount;
    this.bubbleOwners = new Set();
    const drawCallbacks = [];
    ctx.font = `12px ${FONT}`;
    for (const id of speakers) {
      const speech = scene.speech.get(id);
      const dot = scene.agents.has(id) && this.dots.get(id);
      if (drawCallbacks.length === maxBubbles) break;
      if (!speech || !dot || dot.left < 0 || dot.left > width || dot.top < 0 || dot.top > height) continue;
      const lines = (speech.lines ??= wrapBubbleText(ctx, speech.text));
      const boxWidth = Math.max(...lines.map((line) => ctx.measureText(line).width)) + 16;
      const boxHeight = lines.length * 15 + 8;
      const { left, top } = dot;
      const gap = (markedDots.includes(dot) ? MAX_RADIUS : this.radius) + 6;
      const x = Math.max(3, Math.min(width - boxWidth - 3, left - boxWidth / 2));
      const corner = labels.allocate([[x, top - gap - boxHeight], [x, top + gap]], boxWidth, boxHeight);
      if (!corner) continue;
      this.bubbleOwners.add(id);
      drawCallbacks.push(() => {
        const y = corner[1];
        const tip = y < top ? -gap : gap;
        ctx.beginPath();
        ctx.roundRect(x, y, boxWidth, boxHeight, 8);
        ctx.moveTo(left - 5, top + tip);
        ctx.lineTo(left, top + tip * (1 - 5 / gap));
        ctx.lineTo(left + 5, top + tip);
        Object.assign(ctx, { strokeStyle: styleOf(dot.look).color, lineWidth: 2 }).stroke();
        Object.assign(ctx, { fillStyle: themeColor("panel") }).fill();
        Object.assign(ctx, { font: `12px ${FONT}`, fillStyle: themeColor("text") });
        lines.forEach((line, index) => ctx.fillText(line, x + 8, y + 16 + 15 * index));
      });
    }
    return drawCallbacks;
  }

  /** Write the background and the dots directly as pixels. For thousands of dots, this is several times faster. */
  #drawPixels(dots, ratio) {
    const { width, height } = this.canvas;
    if (this.image?.width !== width || this.image.height !== height) {
      this.image = new ImageData(width, height);
      this.pixels = new Int32Array(this.image.data.buffer);
    }
    const size = Math.round(Math.max(3.2, this.radius) * ratio);
    const { pixels } = this;
    pixels.fill(this.backgroundPixel);
    for (const { left: x, top: y, pixel } of dots) {
      const left = Math.round(x * ratio - size / 2), top = Math.round(y * ratio - size / 2);
      if (left < 0 || top < 0 || left + size > width || top + size > height) continue;
      // For so few pixels, calling fill() would take twice as long as this loop.
      for (let row = top; row < top + size; row++)
        for (let offset = row * width + left, end = offset + size; offset < end; offset++) pixels[offset] = pixel;
    }
    this.ctx.putImageData(this.image, 0, 0);
  }

  #drawGrid(width, height, toScreen) {
    const { ctx, themeColor } = this;
    const minStep = 56 / this.scale;
    const power = 10 ** Math.ceil(Math.log10(minStep / 5));
    const step = Math.max(
      1,
      [1, 2, 5].map((factor) => factor * power).find((candidate) => candidate >= minStep) ?? 10 * power,
    );
    // Count the lines instead of stepping to a limit: at huge coordinates, adding a step may not change a float.
    const lines = (from, pixels) =>
      Array.from({ length: Math.ceil(pixels / (step * this.scale)) }, (_, n) => (Math.ceil(from / step) + n) * step);
    const [left, bottom] = [this.center[0] - width / 2 / this.scale, this.center[1] - height / 2 / this.scale];
    ctx.font = `11px ${FONT}`;
    ctx.strokeStyle = themeColor("faint");
    ctx.fillStyle = themeColor("soft");
    ctx.lineWidth = 1;
    ctx.beginPath();
    for (const x of lines(left, width)) {
      const pixel = Math.round(toScreen([x, 0])[0]) + 0.5;
      if (pixel < 40) continue; // leave room for the labels of the y axis
      ctx.moveTo(pixel, 0);
      ctx.lineTo(pixel, height - 18);
      if (pixel < width - 20)
        ctx.fillText(formatNumber(x), pixel - ctx.measureText(formatNumber(x)).width / 2, height - 5);
    }
    for (const y of lines(bottom, height)) {
      const pixel = Math.round(toScreen([0, y])[1]) + 0.5;
      if (pixel > height - 24) continue;
      ctx.moveTo(10 + ctx.measureText(formatNumber(y)).width, pixel);
      ctx.lineTo(width, pixel);
      ctx.fillText(formatNumber(y), 6, pixel + 4);
    }
    ctx.stroke();
  }
}

/**
 * Set the look and target position of a dot, creating the dot if it is undefined, and return it.
 *
 * `x` and `y` are its animated world position, `dx` and `dy` its pixel offset in a crowd, and `left` and `top` its
 * position on the canvas.
 */
function updateDot(dot, look, target) {
  dot ??= { x: target[0], y: target[1], dx: 0, dy: 0, left: 0, top: 0, crowdIndex: 0, look: null, target, pixel: 0 };
  if (dot.look !== look) dot.pixel = styleOf(look).pixel;
  dot.look = look;
  dot.target = target;
  return dot;
}

/** Wrap text into at most MAX_BUBBLE_LINES lines. Truncated text ends with an ellipsis. */
function wrapBubbleText(ctx, text) {
  const lines = [""];
  for (const word of text.match(/\S{1,20}\s*/gu)) {
    if (lines.at(-1) && ctx.measureText(lines.at(-1) + word.trim()).width > BUBBLE_WIDTH) lines.push("");
    lines.push(lines.pop() + word.replace(/\s+/, " "));
  }
  const isTruncated = (index) => index === MAX_BUBBLE_LINES - 1 && lines.length > MAX_BUBBLE_LINES;
  return lines.slice(0, MAX_BUBBLE_LINES).map((line, index) => line.trim() + (isTruncated(index) ? " …" : ""));
}

/** Tracks the occupied rectangles of one frame, so that labels and bubbles do not overlap. */
class LabelLayout {
  constructor(ctx, width, height, themeColor) {
    Object.assign(this, { ctx, width, height, themeColor, occupied: [] });
  }

  reserve(x, y, radius) {
    this.occupied.push([x - radius, y - radius, 2 * radius, 2 * radius]);
  }

  /** Occupy a rectangle at the first of the top-left `corners` where it fits, and return that corner or undefined. */
  allocate(corners, width, height) {
    const corner = corners.find(([left, top]) => {
      const overlaps = ([l, t, w, h]) => left < l + w && l < left + width && top < t + h && t < top + height;
      const isInside = left > 2 && left + width < this.width - 2 && top > 0 && top + height < this.height;
      return isInside && !this.occupied.some(overlaps);
    });
    if (corner) this.occupied.push([...corner, width, height]);
    return corner;
  }

  /** Draw a dot's label below, beside or above it. If there is no room, skip the label unless `always` is set. */
  drawLabel({ look: { label }, left: x, top: y }, gap, font, colorName, always = false) {
    const ctx = Object.assign(this.ctx, {
      font,
      fillStyle: this.themeColor(colorName),
      strokeStyle: this.themeColor("panel"),
    });
    const width = ctx.measureText(label).width;
    const [below, above] = [y + gap, y - gap - 13];
    const corners = [
      [x - width / 2, below],
      [x + gap + 2, y - 6],
      [x - gap - 2 - width, y - 6],
      [x - width / 2, above],
    ];
    const [left, top] = this.allocate(corners, width, 12) ?? (always ? corners[0] : []);
    if (left === undefined) return;
    if (always) this.occupied.push([left, top, width, 12]);
    Object.assign(ctx, { lineWidth: 3, lineJoin: "round", globalAlpha: 0.7 }).strokeText(label, left, top + 10);
    Object.assign(ctx, { globalAlpha: 1 }).fillText(label, left, top + 10);
  }
}
