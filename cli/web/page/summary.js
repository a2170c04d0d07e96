// The three answers with which the overview opens. The coordinator words them.

import { el, said } from "./dom.js";

export const summaryCards = ({ answers }) =>
  answers.length > 0 && el("div", { class: "answers", id: "summary" }, answers.map(answer));

// Keep a percent sign on the line of its number.
const unbroken = (text) => text.replaceAll(" %", "\u00a0%");

const paragraph = (sentence) => el("p", {}, said(unbroken(sentence)));

const answer = ({ question, headline, details, more, command, needs_attention: needsAttention }) =>
  el(
    "section",
    { class: needsAttention ? "card answer look" : "card answer" },
    el("h2", {}, question),
    el("p", { class: "headline" }, unbroken(headline)),
    command && el("pre", {}, el("code", {}, command)),
    details.map(paragraph),
    more.length > 0 && el("details", {}, el("summary", {}, "More figures"), more.map(paragraph)),
  );
