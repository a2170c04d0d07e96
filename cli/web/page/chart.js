// SVG charts over rounds. All charts show the values of the same round: the selected one, or the latest by default.

import { el, svg } from "./dom.js";

const HEIGHT = 190;
const LEFT = 46;
const RIGHT = 10;
const TOP = 10;
const BOTTOM = 24;
const TICKS = 4;
const TICK_WIDTH = 40; // the least distance between two labels of rounds
const MAX_DOTS = 12; // up to this many measurements are marked, which shows the rounds that have none

// lines: [{name, colour, values: [[round, number or null], ...]}]; intervals: [[round, low, high], ...] of the first line.
// A line with `breaks` is interrupted before those rounds. Without any value there is no chart.
export function lineChart({ id, title, lines, intervals = [], chance = null, note = "", format, most = Infinity, width, picked, first, last }) {
  const drawn = lines.map((line) => ({ ...line, values: line.values.filter(([, value]) => value !== null) }));
  const values = drawn.flatMap((line) => line.values.map(([, value]) => value));
  if (!values.length) return null;
  values.push(...intervals.flatMap(([, ...ends]) => ends), ...(chance === null ? [] : [chance]));
  const [low, high] = roomy(Math.min(...values), Math.max(...values), most);
  const scale = scaleOf({ width, first, last, low, high });
  const shapes = drawn.flatMap(({ values: points, colour, breaks = [] }) => [
    svg("path", { class: `line ${colour}`, d: stretches(points, breaks).map((part) => path(part.map(([x, y]) => [scale.x(x), scale.y(y)]))).join("") }),
    points.filter(([round]) => points.length <= MAX_DOTS || breaks.includes(round)).map(([x, y]) => svg("circle", { class: `dot ${colour}`, cx: scale.x(x), cy: scale.y(y), r: 3.5 })),
  ]);
  shapes.push(intervals.map(([round, ...ends]) =>
    svg("path", { class: `line interval ${drawn[0].colour}`, d: path(ends.map((end) => [scale.x(round), scale.y(end)])) })));
  const at = picked ?? last;
  const legend = drawn.map((line) => {
    const [round, value] = line.values.findLast(([number]) => number <= at) ?? [at, null];
    return { ...line, text: format(value), note: round < at && `in round ${round}` };
  });
  if (chance !== null) {
    shapes.push(svg("line", { class: "rule", x1: LEFT, x2: width - RIGHT, y1: scale.y(chance), y2: scale.y(chance) }));
    legend.push({ name: "chance (dashed)", colour: "c7", text: format(chance) });
  }
  return figure({ id, title, scale, shapes, legend, remark: note, format, width, picked, first, last });
}

const stretches = (points, breaks) =>
  [0, ...breaks].map((start, index) => points.filter(([round]) => start <= round && round < (breaks[index] ?? Infinity)));

// parts: [{name, note, colour, values: [[round, share], ...]}], stacked from the bottom. A round's shares sum to one.
export function shareChart({ id, title, parts, format, width, picked, first, last }) {
  const rounds = parts.length ? parts[0].values.map(([round]) => round) : [];
  if (!rounds.length) return empty(title, "No round has finished yet.");
  const scale = scaleOf({ width, first, last, low: 0, high: 1 });
  const floor = rounds.map(() => 0);
  const shapes = parts.map(({ values, colour }) => {
    const below = values.map(([round], index) => [scale.x(round), scale.y(floor[index])]);
    const above = values.map(([round, share], index) => [scale.x(round), scale.y((floor[index] += share ?? 0))]);
    // Draw a single round as a rectangle, because a line has no area.
    const corners = values.length > 1 ? [...above, ...below.reverse()] : block(width, above[0][1], below[0][1]);
    return svg("path", { class: `area ${colour}`, d: `${path(corners)}Z` });
  });
  const legend = parts.map((part) => ({ ...part, text: format(valueAt(part.values, picked ?? last)) }));
  return figure({ id, title, scale, shapes, legend: legend.reverse(), format, width, picked, first, last });
}

const block = (width, top, bottom) => [[LEFT, top], [width - RIGHT, top], [width - RIGHT, bottom], [LEFT, bottom]];

const empty = (title, text) => el("figure", {}, el("figcaption", {}, title), el("p", { class: "faint" }, text));

function figure({ id, title, scale, shapes, legend, remark, format, width, picked, first, last }) {
  const summary = legend.map(({ name, text }) => `${name} ${text}`).join(", ");
  const at = picked ?? last;
  const rule = scale.x(at);
  return el(
    "figure",
    {},
    el("figcaption", {}, title, el("span", { class: "faint" }, ` round ${at}`)),
    svg(
      "svg",
      {
        id, width, height: HEIGHT, viewBox: `0 0 ${width} ${HEIGHT}`, tabindex: 0, role: "img",
        "aria-label": `${title}, rounds ${first} to ${last}. Round ${at}: ${summary}. Use the arrow keys to select a round.`,
        "data-first": first, "data-last": last, "data-left": scale.x(first), "data-right": scale.x(last),
      },
      axes(scale, format, width, first, last),
      shapes,
      picked !== null && svg("line", { class: "rule", x1: rule, x2: rule, y1: TOP, y2: HEIGHT - BOTTOM }),
    ),
    el("ul", { class: "legend" }, legend.map(({ name, note, colour, text }) =>
      el("li", {}, el("i", { class: colour }), el("bdi", {}, name), " ", el("b", {}, text), note && el("span", { class: "faint" }, ` ${note}`)))),
    remark && el("p", { class: "faint" }, remark),
  );
}

function axes(scale, format, width, first, last) {
  const rows = Array.from({ length: TICKS + 1 }, (_, index) => scale.low + ((scale.high - scale.low) * index) / TICKS);
  const columns = roundTicks(first, last, width - LEFT - RIGHT);
  return [
    rows.map((value) => [
      svg("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: scale.y(value), y2: scale.y(value) }),
      svg("text", { class: "tick", x: LEFT - 6, y: scale.y(value) + 4, "text-anchor": "end" }, format(value).replace(/\.0+( %)?$/, "$1")),
    ]),
    columns.map((round) => {
      const anchor = round === last && last > first ? "end" : "middle";
      return svg("text", { class: "tick", x: scale.x(round), y: HEIGHT - 6, "text-anchor": anchor }, round);
    }),
  ];
}

// Return evenly spaced rounds: all of them if their labels fit, or else the multiples of 2, 5, 10, 20 and so on.
function roundTicks(first, last, room) {
  for (let size = 1; ; size *= 10) {
    const step = [1, 2, 5].map((part) => part * size).find((one) => (last - first) / one <= room / TICK_WIDTH);
    if (!step) continue;
    const start = Math.ceil(first / step) * step;
    return Array.from({ length: Math.floor((last - start) / step) + 1 }, (_, index) => start + index * step);
  }
}

function scaleOf({ width, first, last, low, high }) {
  const wide = width - LEFT - RIGHT;
  const tall = HEIGHT - TOP - BOTTOM;
  const x = (round) => round1(LEFT + (last > first ? ((round - first) / (last - first)) * wide : wide / 2));
  return { low, high, x, y: (value) => round1(TOP + tall * (1 - (value - low) / (high - low))) };
}

const round1 = (value) => Math.round(10 * value) / 10;
const path = (points) => points.map(([x, y], index) => `${index ? "L" : "M"}${x} ${y}`).join("");

// Return axis limits that contain all values and put the ticks on round numbers.
function roomy(low, high, most) {
  const span = high - low || Math.abs(high) || 1;
  for (let size = 10 ** Math.floor(Math.log10(span / TICKS)); ; size *= 10) {
    for (const part of [1, 2, 2.5, 5]) {
      const unit = part * size;
      const bottom = Math.floor(low / unit) * unit;
      const top = bottom + TICKS * unit;
      if (top >= high) return top > most ? [most - TICKS * unit, most] : [bottom, top];
    }
  }
}

function valueAt(values, round) {
  const found = values.findLast(([number]) => number <= round);
  return found ? found[1] : null;
}
