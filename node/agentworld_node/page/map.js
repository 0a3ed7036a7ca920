// The map: areas, things and people with their looks, and what they say. Thousands are dots of their colours.

import { extentOf } from "./extent.js";
import { FONT, paintOf, pictureOf } from "./looks.js";
import { number } from "./world.js";

const [SMALLEST, NAMED, LARGEST] = [5, 7, 13]; // the radius from which people have a picture, and a name beside it
const AREAS = 2000;
const [BUBBLES, BUBBLE_WIDTH, BUBBLE_LINES] = [7, 150, 3];
const still = matchMedia("(prefers-reduced-motion: reduce)");

/** A map on a canvas; `clicked` gets a place of the world, and the agent and the thing that are there, if any. */
export class WorldMap {
  constructor(canvas, clicked) {
    this.canvas = canvas;
    this.pen = canvas.getContext("2d", { alpha: false }); // much less work without a graphics card
    this.shown = { scene: null, marked: [], tracks: [] };
    this.dots = new Map(); // by agent
    this.things = new Map(); // the same by key
    this.turn = 0;
    this.speaking = new Set(); // who has a bubble keeps it, so that it can be read
    this.centre = [0, 0];
    this.scale = 0; // pixels for one step; 0 is to be chosen
    this.fitted = true;
    this.isWhole = false; // with those who are far from the others
    this.frame = 0;
    this.before = 0;
    this.#listen(clicked);
    this.recolour();
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.recolour());
    new ResizeObserver(() => {
      if (this.fitted) this.scale = 0;
      this.wake();
    }).observe(canvas);
  }

  recolour() {
    const style = getComputedStyle(document.documentElement);
    const known = {}; // to ask the style costs more than to write a name
    this.colour = (name) => (known[name] ??= style.getPropertyValue(`--${name}`).trim());
    const probe = new OffscreenCanvas(1, 1).getContext("2d");
    const { width, height } = this.canvas; // which would be black until there is a scene
    for (const pen of [probe, this.pen])
      Object.assign(pen, { fillStyle: this.colour("panel") }).fillRect(0, 0, width, height);
    [this.ground] = new Int32Array(probe.getImageData(0, 0, 1, 1).data.buffer);
    this.wake();
  }

  /** Shows a scene, with marked agents and the ways that some have gone. */
  show(scene, marked, tracks) {
    const { dots } = this;
    this.turn++;
    // Of thousands, few have changed since the last time.
    for (const id of scene === this.shown.scene ? scene.stirred : [...dots.keys(), ...scene.agents.keys()])
      if (scene.agents.has(id)) dots.set(id, dotOf(dots.get(id), scene.lookOf(id), scene.agents.get(id)));
      else dots.delete(id);
    scene.stirred.clear();
    const placed = (look) => [look.key, dotOf(this.things.get(look.key), look, look.position)];
    this.things = new Map(scene.places().map(placed));
    const things = [...this.things.values()];
    const area = ({ look }) => look.size[0] * look.size[1];
    this.areas = things.filter(({ look }) => look.size).sort((a, b) => area(b) - area(a)).slice(0, AREAS);
    this.points = things.filter(({ look }) => !look.size).concat([...dots.values()]);
    const chosen = marked[0] !== this.shown.marked[0] && dots.get(marked[0]);
    if (chosen && !this.fitted && !this.seen?.includes(chosen)) this.centre = [...chosen.goal];
    const isWanted = ({ look }) => this.isWhole || (!look.key && marked.includes(look.id));
    ({ box: this.box, far: this.far } = extentOf(this.areas.concat(this.points), isWanted));
    this.shown = { scene, marked, tracks };
    this.wake();
  }

  wake() {
    this.frame ||= requestAnimationFrame((now) => this.#draw(now));
  }

  zoom(by) {
    this.fitted = false;
    this.scale *= by;
    this.wake();
  }

  fit(isWhole) {
    Object.assign(this, { fitted: true, scale: 0, isWhole });
    if (this.shown.scene) this.show(this.shown.scene, this.shown.marked, this.shown.tracks);
  }

  #listen(clicked) {
    let drag = null;
    const { canvas } = this;
    canvas.onpointerdown = (event) => (drag = { x: event.clientX, y: event.clientY, far: false });
    canvas.onpointermove = (event) => {
      if (!drag || !event.buttons) return;
      const [dx, dy] = [event.clientX - drag.x, event.clientY - drag.y];
      if (!drag.far && Math.hypot(dx, dy) < 5) return;
      drag = { x: event.clientX, y: event.clientY, far: true };
      this.fitted = false;
      this.centre = [this.centre[0] - dx / this.scale, this.centre[1] + dy / this.scale];
      this.wake();
    };
    canvas.onpointerup = (event) => {
      if (drag && !drag.far) clicked(...this.#at(event));
      drag = null;
    };
    canvas.addEventListener("wheel", (event) => {
      if (!event.ctrlKey && !event.metaKey) return;
      event.preventDefault();
      this.zoom(event.deltaY < 0 ? 1.15 : 1 / 1.15);
    }, { passive: false });
  }

  #at(event) {
    const box = this.canvas.getBoundingClientRect();
    const [left, top] = [event.clientX - box.left, event.clientY - box.top];
    const x = (left - box.width / 2) / this.scale + this.centre[0];
    const y = this.centre[1] - (top - box.height / 2) / this.scale;
    let [found, least] = [null, 14];
    for (const dot of this.seen ?? []) {
      const far = Math.hypot(dot.left - left, dot.top - top);
      if (far < least) [found, least] = [dot.look, far];
    }
    const isAround = ({ goal, look }) => [x, y].every((at, side) => 2 * Math.abs(at - goal[side]) <= look.size[side]);
    const thing = found?.key ? found : this.areas?.findLast(isAround)?.look;
    return [[Math.round(x), Math.round(y)], found && !found.key ? found.id : null, thing];
  }

  #choose(width, height) {
    let [left, right, low, high] = this.box;
    if (left > right) [left, right, low, high] = [-10, 10, -10, 10];
    const wanted = Math.min((width - 70) / Math.max(10, right - left), (height - 50) / Math.max(10, high - low));
    const centre = [(left + right) / 2, (low + high) / 2];
    const off = Math.hypot(centre[0] - this.centre[0], centre[1] - this.centre[1]) * this.scale;
    // It does not breathe with every step.
    if (this.scale && this.scale <= wanted && this.scale > wanted * 0.75 && off < 40) return;
    this.scale = wanted * 0.97;
    this.centre = centre;
  }

  #draw(now) {
    this.frame = 0;
    const { canvas, pen, colour } = this;
    const { scene, marked, tracks } = this.shown;
    const [width, height, ratio] = [canvas.clientWidth, canvas.clientHeight, devicePixelRatio];
    if (!scene || width < 80 || height < 80) return; // hidden
    if (canvas.width !== Math.round(width * ratio) || canvas.height !== Math.round(height * ratio)) {
      canvas.width = Math.round(width * ratio);
      canvas.height = Math.round(height * ratio);
    }
    if (this.fitted) this.#choose(width, height);
    const toScreen = ([x, y]) =>
      [width / 2 + (x - this.centre[0]) * this.scale, height / 2 - (y - this.centre[1]) * this.scale];
    pen.setTransform(ratio, 0, 0, ratio, 0, 0);
    const seen = this.#move(now, width, height);
    if (this.radius < SMALLEST) this.#pixels(seen, ratio);
    else Object.assign(pen, { fillStyle: colour("panel") }).fillRect(0, 0, width, height);
    this.#grid(width, height, toScreen);
    const labels = new Labels(pen, width, height, colour);
    for (const area of this.areas) this.#area(area, labels);

    Object.assign(pen, { strokeStyle: colour("mark"), lineWidth: 1, globalAlpha: 0.45 });
    pen.beginPath();
    for (const [first, ...rest] of tracks) {
      pen.moveTo(...toScreen(first));
      for (const place of rest) pen.lineTo(...toScreen(place));
    }
    pen.stroke();
    pen.globalAlpha = 1;

    const { radius } = this;
    const [size, ground] = [2 * Math.round(radius * ratio), colour("panel")];
    const corner = (middle, pixels) => Math.round(middle * ratio - pixels / 2) / ratio; // whole pixels are only copied
    const picture = ({ look, left, top }, pixels = size, wide = pixels / ratio) =>
      pen.drawImage(pictureOf(look, pixels, ground), corner(left, pixels), corner(top, pixels), wide, wide);
    if (radius >= SMALLEST) for (const dot of seen) picture(dot);
    const special = [...new Set(marked)].map((id) => this.dots.get(id)).filter(Boolean);
    for (const dot of special) {
      pen.beginPath();
      pen.arc(dot.left, dot.top, LARGEST + 2, 0, 7);
      Object.assign(pen, { strokeStyle: colour("mark"), lineWidth: 2 }).stroke();
      picture(dot, 2 * Math.round(LARGEST * ratio));
    }
    // What is said lies above all else, but names make room for it.
    const bubbles = this.#bubbles(labels, special, width, height);
    // A name may cover a thing that has none.
    const isNamed = (dot) => !special.includes(dot) && (dot.look.label || !dot.look.key);
    const named = radius < NAMED ? [] : seen.filter(isNamed);
    for (const { left, top } of [...special, ...named]) labels.keepFree(left, top, radius - 2);
    for (const dot of special) labels.write(dot, LARGEST + 3, `600 12px ${FONT}`, "mark", true);
    for (const dot of named.filter(({ look }) => look.label))
      labels.write(dot, radius, `11px ${FONT}`, dot.look.key ? "thing" : "text");
    for (const bubble of bubbles) bubble();
  }

  /** Moves all a part of their way, and returns the people and things that are seen. Comes again until they arrive. */
  #move(now, width, height) {
    const part = still.matches ? 1 : 1 - Math.exp(-Math.min(100, now - this.before) / 200);
    const { scale, centre: [across, up], radius = 0 } = this;
    this.before = now;
    let moving = false;
    const seen = (this.seen = []);
    const step = (dot) => {
      const far = dot.seat && Math.sqrt(dot.seat + 1) * radius * 1.15;
      const x = dot.goal[0] - dot.x, y = dot.goal[1] - dot.y;
      const dx = (far && far * Math.cos(dot.seat * 2.4)) - dot.dx;
      const dy = (far && far * Math.sin(dot.seat * 2.4)) - dot.dy;
      const isNear = (Math.abs(x) + Math.abs(y)) * scale + Math.abs(dx) + Math.abs(dy) < 0.5;
      const by = isNear ? 1 : part;
      moving ||= !isNear;
      dot.left = width / 2 + ((dot.x += x * by) - across) * scale + (dot.dx += dx * by);
      dot.top = height / 2 - ((dot.y += y * by) - up) * scale + (dot.dy += dy * by);
      return dot.left > 0 && dot.left < width && dot.top > 0 && dot.top < height;
    };
    this.areas.forEach(step);
    for (const dot of this.points) if (step(dot)) seen.push(dot);
    // Who stand in one place stand around it.
    const crowds = new Map();
    for (const dot of radius < SMALLEST ? [] : seen) {
      const place = dot.goal[0] * 65_537 + dot.goal[1], seat = crowds.get(place) ?? 0;
      crowds.set(place, seat + 1);
      if (dot.seat !== seat) [dot.seat, moving] = [seat, true];
    }
    // The more are seen, the smaller each is; but not by each who comes or goes. Few stand closer, to have names.
    const apart = Math.min(6, 3.5 + seen.length / 120);
    const room = Math.min(LARGEST, Math.max(1.6, Math.sqrt((width * height) / (seen.length + 1)) / apart));
    if (Math.abs(room - radius) > room / 8) [this.radius, moving] = [room, true];
    if (moving) this.wake();
    return seen;
  }

  #area({ look, left, top }, labels) {
    const { pen } = this;
    const [wide, high] = look.size.map((side) => side * this.scale);
    const { colour, sign, isPicture } = paintOf(look);
    pen.beginPath();
    pen.roundRect(left - wide / 2, top - high / 2, wide, high, Math.min(10, wide / 5, high / 5));
    Object.assign(pen, { fillStyle: colour, globalAlpha: 0.2 }).fill();
    Object.assign(pen, { strokeStyle: colour, globalAlpha: 0.35, lineWidth: 1 }).stroke();
    Object.assign(pen, { globalAlpha: 1, font: `600 11px ${FONT}`, fillStyle: this.colour("soft") });
    if (wide < 20 || high < 18) return;
    const fitting = (text) => pen.measureText(text).width < wide - 10;
    const text = (isPicture ? [`${sign} ${look.label}`.trim(), sign] : [look.label]).find(fitting);
    const [x, y] = [left - wide / 2 + 7, top - high / 2 + 4];
    if (text && labels.take([[x, y]], pen.measureText(text).width, 13)) pen.fillText(text, x, y + 11);
  }

  /** Finds room for what some say, and returns for each a function that draws it. */
  #bubbles(labels, special, width, height) {
    const { pen, colour, shown: { scene } } = this;
    const most = Math.min(BUBBLES, Math.ceil((width * height) / 60_000));
    const speakers = new Set([...special.map(({ look }) => look.id), ...this.speaking]);
    if (this.heard !== this.turn) for (const id of [...scene.speech.keys()].reverse()) speakers.add(id);
    [this.heard, this.speaking] = [this.turn, new Set()];
    const found = [];
    pen.font = `12px ${FONT}`;
    for (const id of speakers) {
      const [said, dot] = [scene.speech.get(id), scene.agents.has(id) && this.dots.get(id)];
      if (found.length === most) break;
      if (!said || !dot || dot.left < 0 || dot.left > width || dot.top < 0 || dot.top > height) continue;
      const lines = (said.lines ??= wrapped(pen, said.text));
      const [wide, high] = [Math.max(...lines.map((line) => pen.measureText(line).width)) + 16, lines.length * 15 + 8];
      const [{ left, top }, gap] = [dot, (special.includes(dot) ? LARGEST : this.radius) + 6];
      const x = Math.max(3, Math.min(width - wide - 3, left - wide / 2));
      const place = labels.take([[x, top - gap - high], [x, top + gap]], wide, high);
      if (!place) continue;
      this.speaking.add(id);
      found.push(() => {
        const [y, tip] = [place[1], place[1] < top ? -gap : gap];
        pen.beginPath();
        pen.roundRect(x, y, wide, high, 8);
        pen.moveTo(left - 5, top + tip);
        pen.lineTo(left, top + tip * (1 - 5 / gap));
        pen.lineTo(left + 5, top + tip);
        Object.assign(pen, { strokeStyle: paintOf(dot.look).colour, lineWidth: 2 }).stroke();
        Object.assign(pen, { fillStyle: colour("panel") }).fill();
        Object.assign(pen, { font: `12px ${FONT}`, fillStyle: colour("text") });
        lines.forEach((line, at) => pen.fillText(line, x + 8, y + 16 + 15 * at));
      });
    }
    return found;
  }

  /** Thousands of dots are written as pixels, with the ground, which is several times as fast as to draw them. */
  #pixels(dots, ratio) {
    const { width, height } = this.canvas;
    if (this.image?.width !== width || this.image.height !== height) {
      this.image = new ImageData(width, height);
      this.ink = new Int32Array(this.image.data.buffer);
    }
    const size = Math.round(Math.max(3.2, this.radius) * ratio);
    const { ink } = this;
    ink.fill(this.ground);
    for (const { left: x, top: y, pixel } of dots) {
      const left = Math.round(x * ratio - size / 2), top = Math.round(y * ratio - size / 2);
      if (left < 0 || top < 0 || left + size > width || top + size > height) continue;
      // For so few pixels a call of fill would take twice as long.
      for (let row = top; row < top + size; row++)
        for (let at = row * width + left, end = at + size; at < end; at++) ink[at] = pixel;
    }
    this.pen.putImageData(this.image, 0, 0);
  }

  #grid(width, height, toScreen) {
    const { pen, colour } = this;
    const least = 56 / this.scale;
    const power = 10 ** Math.ceil(Math.log10(least / 5));
    const step = Math.max(1, [1, 2, 5].map((part) => part * power).find((one) => one >= least) ?? 10 * power);
    // Lines are counted: at the end of the world, a number may be the same after a step.
    const lines = (from, pixels) =>
      Array.from({ length: Math.ceil(pixels / (step * this.scale)) }, (_, n) => (Math.ceil(from / step) + n) * step);
    const [left, bottom] = [this.centre[0] - width / 2 / this.scale, this.centre[1] - height / 2 / this.scale];
    pen.font = `11px ${FONT}`;
    pen.strokeStyle = colour("faint");
    pen.fillStyle = colour("soft");
    pen.lineWidth = 1;
    pen.beginPath();
    for (const x of lines(left, width)) {
      const at = Math.round(toScreen([x, 0])[0]) + 0.5;
      if (at < 40) continue; // there stand the numbers of the other axis
      pen.moveTo(at, 0);
      pen.lineTo(at, height - 18);
      if (at < width - 20) pen.fillText(number(x), at - pen.measureText(number(x)).width / 2, height - 5);
    }
    for (const y of lines(bottom, height)) {
      const at = Math.round(toScreen([0, y])[1]) + 0.5;
      if (at > height - 24) continue;
      pen.moveTo(10 + pen.measureText(number(y)).width, at);
      pen.lineTo(width, at);
      pen.fillText(number(y), 6, at + 4);
    }
    pen.stroke();
  }
}

/** Returns a dot, or a new one, with a look and a goal: `x` and `y` are on its way, `left` and `top` on the canvas. */
function dotOf(dot, look, goal) {
  dot ??= { x: goal[0], y: goal[1], dx: 0, dy: 0, left: 0, top: 0, seat: 0, look: null, goal, pixel: 0 };
  if (dot.look !== look) dot.pixel = paintOf(look).pixel;
  dot.look = look;
  dot.goal = goal;
  return dot;
}

/** Returns a text as the few lines of a bubble. */
function wrapped(pen, text) {
  const lines = [""];
  for (const word of text.match(/\S{1,20}\s*/gu)) {
    if (lines.at(-1) && pen.measureText(lines.at(-1) + word.trim()).width > BUBBLE_WIDTH) lines.push("");
    lines.push(lines.pop() + word.replace(/\s+/, " "));
  }
  const isCut = (place) => place === BUBBLE_LINES - 1 && lines.length > BUBBLE_LINES;
  return lines.slice(0, BUBBLE_LINES).map((line, place) => line.trim() + (isCut(place) ? " …" : ""));
}

/** Room for names and bubbles; one that has none is left out. */
class Labels {
  constructor(pen, width, height, colour) {
    Object.assign(this, { pen, width, height, colour, taken: [] });
  }

  keepFree(x, y, radius) {
    this.taken.push([x - radius, y - radius, 2 * radius, 2 * radius]);
  }

  /** Returns the first of some corners at which a box has room, which is taken then. */
  take(corners, wide, high) {
    const place = corners.find(([left, top]) => {
      const hits = ([l, t, w, h]) => left < l + w && l < left + wide && top < t + h && t < top + high;
      const isInside = left > 2 && left + wide < this.width - 2 && top > 0 && top + high < this.height;
      return isInside && !this.taken.some(hits);
    });
    if (place) this.taken.push([...place, wide, high]);
    return place;
  }

  write({ look: { label }, left: x, top: y }, gap, font, ink, always = false) {
    const pen = Object.assign(this.pen, { font, fillStyle: this.colour(ink), strokeStyle: this.colour("panel") });
    const wide = pen.measureText(label).width;
    const [below, above] = [y + gap, y - gap - 13];
    const corners = [[x - wide / 2, below], [x + gap + 2, y - 6], [x - gap - 2 - wide, y - 6], [x - wide / 2, above]];
    const [left, top] = this.take(corners, wide, 12) ?? (always ? corners[0] : []);
    if (left === undefined) return;
    if (always) this.taken.push([left, top, wide, 12]);
    Object.assign(pen, { lineWidth: 3, lineJoin: "round", globalAlpha: 0.7 }).strokeText(label, left, top + 10);
    Object.assign(pen, { globalAlpha: 1 }).fillText(label, left, top + 10);
  }
}
