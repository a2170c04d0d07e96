// The three answers with which the overview opens. The coordinator words them.

import { el, said, svg } from "./dom.js";
import { unbroken } from "./words.js";

export const summaryCards = ({ answers, gains }) =>
  answers.length > 0 && el("div", { class: "answers", id: "summary" }, answers.map((each, place) => answer(each, place === 0 && gains)));

// What must be settled before anyone uses a finished federation's adapter, for the pages that have no summary cards.
export function caution({ answers, verdict }) {
  const next = answers?.[2];
  return next?.needs_attention && verdict.kind === "done" && el("p", { class: "note" }, el("b", {}, `${next.headline}.`));
}

const paragraph = (sentence) => el("p", {}, said(unbroken(sentence)));

const answer = ({ question, headline, details, more, command, needs_attention: needsAttention }, gains) =>
  el(
    "section",
    { class: needsAttention ? "card answer look" : "card answer" },
    el("h2", {}, question),
    el("p", { class: "headline" }, unbroken(headline)),
    command && el("pre", {}, el("code", {}, command)),
    details.map(paragraph),
    gains && gainChart(gains),
    more.length > 0 && el("details", {}, el("summary", {}, "More figures"), more.map(paragraph)),
  );

const gainChart = ({ caption, bars, zero, scale }) =>
  el("figure", { id: "gains" },
    el("figcaption", {}, caption),
    bars.length > 0 && el("table", {}, el("tbody", {}, bars.map((each) =>
      el("tr", {}, el("th", { scope: "row" }, el("bdi", {}, each.site)), el("td", {}, gainBar(each, zero)), el("td", {}, each.figure), el("td", {}, each.verdict))))),
    bars.length > 0 && el("small", {}, scale));

const at = (place) => `${100 * place}%`;

// A bar from 0 to the gain, and a line over its 95 % interval. The cells beside it have the same in words.
const gainBar = ({ low, value, high, outcome }, zero) =>
  svg("svg", { class: outcome, width: "100%", height: 14, "aria-hidden": "true" },
    svg("rect", { x: at(Math.min(zero, value)), width: at(Math.abs(value - zero)), y: 2, height: 10 }),
    svg("line", { x1: at(low), x2: at(high), y1: 7, y2: 7 }),
    svg("line", { x1: at(zero), x2: at(zero), y1: 0, y2: 14 }));
