// The metrics report and the data report. The server formats every number; this module only lays them out.

import { el, said, svg } from "./dom.js";
import { table } from "./lists.js";
import { counted } from "./words.js";

const SIDE = 280;
const LEFT = 52;
const TOP = 8;
const TICKS = [0, 0.25, 0.5, 0.75, 1];

// One card per report. That of an earlier, best round is folded unless the page is meant for printing.
export const resultCards = (reports, { unfolds = false } = {}) =>
  (reports ?? []).map((report, index) => {
    const title = `${report.title}${report.is_best ? " (best round)" : ""}`;
    const content = report.is_earlier && !unfolds ? el("details", {}, el("summary", {}, title), results(report)) : [el("h2", {}, title), results(report)];
    return el("section", { class: "card results", id: `results-${index}` }, content);
  });

const results = (report) => [
  report.warning && el("p", { class: "failure" }, report.warning),
  report.summary.map((sentence) => el("p", { class: "lead" }, sentence)),
  report.notes.map((note) => el("p", { class: "note" }, note)),
  report.overall && [
    titled(report.overall),
    titled(report.classes, "classes"),
    report.is_matrix ? matrix(report.confusion) : titled(report.confusion),
    el("div", { class: "pair curves" }, report.charts.map(chart)),
    el("p", { class: "faint after" }, report.glossary),
  ],
];

const titled = ({ title, columns, rows }, kind = "") =>
  el("div", { class: `part ${kind}` }, el("h3", {}, title),
    table(columns.map((name, index) => [el("bdi", {}, name), index > 0]), rows.map((row) => row.map((cell) => el("bdi", {}, cell)))));

// Each cell is shaded by its share of the row, so that a rare class is as visible as a frequent one.
function matrix({ title, columns, rows }) {
  const number = (cell) => Number(cell.replaceAll(",", "")) || 0;
  return el("div", { class: "part" }, el("h3", {}, title), el("div", { class: "scroll" }, el("table", { class: "matrix" },
    el("thead", {}, el("tr", {}, el("td", {}), columns.slice(1).map((name) => el("th", { scope: "col", class: "number" }, el("bdi", {}, name))))),
    el("tbody", {}, rows.map(([name, ...cells], row) => {
      const total = cells.reduce((sum, cell) => sum + number(cell), 0) || 1;
      return el("tr", {}, el("th", { scope: "row" }, el("bdi", {}, name)), cells.map((cell, column) =>
        el("td", { class: `number ${row === column ? "right" : "wrong"} s${Math.ceil((4 * number(cell)) / total)}` }, cell)));
    })))));
}

function chart({ title, x_name: xName, y_name: yName, lines, chance }) {
  const x = (value) => (LEFT + value * SIDE).toFixed(1);
  const y = (value) => (TOP + (1 - value) * SIDE).toFixed(1);
  const path = (points, kind) => svg("path", { class: kind, d: points.map(([a, b], index) => `${index ? "L" : "M"}${x(a)} ${y(b)}`).join("") });
  const [width, height] = [LEFT + SIDE + 16, TOP + SIDE + 40];
  return el(
    "figure",
    {},
    el("figcaption", {}, title),
    svg("svg", { width, height, viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": `${title}: ${lines.map(([name, area]) => `${name} ${area}`).join(", ")}` },
      TICKS.map((tick) => [
        path([[tick, 0], [tick, 1]], "grid"), path([[0, tick], [1, tick]], "grid"),
        svg("text", { class: "tick", x: x(tick), y: TOP + SIDE + 16, "text-anchor": "middle" }, tick),
        svg("text", { class: "tick", x: LEFT - 6, y: y(tick), dy: 4, "text-anchor": "end" }, tick),
      ]),
      svg("text", { class: "tick", x: x(0.5), y: height - 6, "text-anchor": "middle" }, xName),
      svg("text", { class: "tick", transform: `translate(12 ${y(0.5)}) rotate(-90)`, "text-anchor": "middle" }, yName),
      chance.length > 0 && path(chance, "rule"),
      lines.map(([, , points], index) => path(points, `line c${index}`))),
    el("ul", { class: "legend" }, lines.map(([name, area], index) => el("li", {}, el("i", { class: `c${index}` }), el("bdi", {}, name), " ", el("b", {}, area))),
      chance.length > 0 && el("li", { class: "faint" }, "dashed: baseline")),
  );
}

export function dataView({ data }) {
  if (!data?.tables) {
    const why = data ? "No data report yet. A site sends its data summary when it joins." : "Loading …";
    return el("section", { class: "card" }, el("h1", {}, "Data"), el("p", { class: "faint" }, why));
  }
  return [
    el("section", { class: `card ${data.findings.length ? "warnings" : ""}`, id: "findings" }, el("h1", {}, "Data"),
      data.findings.length ? el("ul", {}, data.findings.map((finding) => el("li", {}, finding))) : el("p", {}, "No problems found in the counts that the sites report.")),
    el("section", { class: "card", id: "data" }, data.tables.map((one) => titled(one)), data.notes.map((note) => el("p", { class: "note" }, said(note)))),
  ];
}

export const dataHint = (number) =>
  number > 0 && el("p", { class: "note", id: "data-hint" }, el("a", { href: "#/data" }, `The data report has ${counted(number, "finding")}`), " that may affect the results.");
