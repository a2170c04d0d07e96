// The overview page: the three answers, overall health, client activity, the estimated time left and warnings.

import { choicesFor, energyChart, scoreCharts } from "./curves.js";
import { el, said } from "./dom.js";
import { dataHint, resultCards } from "./reports.js";
import { summaryCards } from "./summary.js";
import { bytes, capital, count, decimals, methodAndRank, seconds } from "./words.js";

export const isDiscarded = ({ discarded }, round) => discarded.some(([first, last]) => first <= round && round <= last);

export function nowView(state) {
  const { glance, trouble } = state;
  // The charts end at the global adapter. The list of rounds also shows those that a rollback discarded.
  const rounds = state.rounds.filter(({ round }) => !isDiscarded(glance, round));
  return [
    summaryCards(glance),
    verdict(glance, trouble),
    warnings(glance.warnings),
    changesCard(glance),
    dataHint(state.findings),
    rounds.length > 0 && curves(state, glance.initial ? [glance.initial, ...rounds] : rounds),
    glance.sites.length > 0 && openRound(glance),
    resultCards(glance.reports),
    // A single partition has all the energy.
    rounds.at(-1)?.energy.length > 1 && el("details", { class: "card", id: "energies" },
      el("summary", {}, "Use of the ranks"), energyChart(rounds, state.look(1)), forecast(glance)),
    about(glance),
  ];
}

function verdict(glance, isOld) {
  const { kind, words } = glance.verdict;
  const finished = glance.finished_rounds;
  const explanation = said(capital(glance.explanation.replace(/^finished: /, ""))); // the badge says that
  return el(
    "section",
    { class: `card verdict ${kind}`, id: "verdict" },
    el("p", { class: isOld ? "badge" : `badge ${glance.never_evaluated || glance.answers[0]?.needs_attention ? "look" : kind}` }, isOld ? `Last seen: ${words.toLowerCase()}` : words),
    el("h1", {}, kind === "done" ? explanation : `Round ${glance.round} of ${glance.num_rounds}`),
    kind !== "done" && el("p", { class: "lead" }, explanation),
    glance.trend && el("p", { id: "trend" }, said(`${capital(glance.trend)}.`)),
    kind !== "done" && el("progress", { max: glance.num_rounds, value: finished, "aria-label": `${finished} of ${glance.num_rounds} rounds are finished` }),
    facts([
      kind !== "done" && ["Time left", glance.seconds_left === null ? "not known yet" : `about ${seconds(glance.seconds_left)}`],
      glance.deadline_seconds > 0 && [glance.exchanges_statistics ? "This exchange ends within" : "Next deadline in", seconds(glance.deadline_seconds)],
      kind !== "done" && ["Sites connected", `${count(glance.connected)} of ${count(glance.known)}`],
      kind !== "done" && glance.learning_rate > 0 && ["Learning rate", String(Number(glance.learning_rate.toPrecision(3)))],
    ]),
  );
}

export const facts = (pairs) =>
  el("dl", { class: "facts" }, pairs.filter(Boolean).map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))));

export const changesCard = ({ changes }) =>
  changes.length > 0 && el("section", { class: "card", id: "changes" }, el("h2", {}, "Changes and rollbacks"), el("ul", {}, changes.map((change) => el("li", {}, change))));

function warnings(found) {
  if (!found.length) return null;
  return el(
    "section",
    { class: "card warnings", id: "warnings" },
    el("h2", {}, "Needs attention"),
    el("ul", {}, found.map(({ text, advice }) => el("li", {}, said(capital(text)), advice && el("p", { class: "advice" }, said(advice))))),
  );
}

function curves(state, rounds) {
  const choices = choicesFor(rounds);
  if (!choices.length) return null;
  const by = choices.length > 1 ? state.by : "all";
  const chartsIn = (columns) => scoreCharts(rounds, by, { ...state.look(columns), first: rounds[0].round }, "all sites", state.glance.new_test_rounds);
  const pair = chartsIn(2);
  return el(
    "section",
    { class: "card", id: "curves" },
    choices.length > 1 && el("div", { class: "choices", role: "group", "aria-label": "Curves" }, choices.map(([by, name]) =>
      el("button", { type: "button", id: `by-${by}`, "data-by": by, "aria-pressed": String(state.by === by) }, name))),
    el("div", { class: "pair" }, pair.length > 1 ? pair : chartsIn(1)),
  );
}

const WORDS = { working: "working", waiting: "not started", done: "done" };

function openRound(glance) {
  const total = Object.values(glance.states).reduce((sum, number) => sum + number, 0);
  const summary = Object.entries(glance.states).map(([state, number]) => `${count(number)} ${WORDS[state] ?? state}`).join(", ");
  const hidden = total - glance.sites.length;
  return el(
    "section",
    { class: "card", id: "open" },
    el("h2", {}, glance.exchanges_statistics ? "Statistics from the sites" : `Round ${glance.round} progress`, el("span", { class: "faint" }, ` ${summary}`)),
    el("div", { class: "scroll" }, el("table", {},
      el("thead", {}, el("tr", {}, ["Site", "Rank", "Activity", "Steps", "Loss", "Last seen"].map((name, index) =>
        el("th", { scope: "col", class: index === 1 || index > 3 ? "number" : null }, name)))),
      el("tbody", {}, glance.sites.map(siteRow)))),
    hidden > 0 && el("p", { class: "faint" }, `and ${count(hidden)} more; sites that need attention are listed first`),
  );
}

function siteRow(site) {
  const waited = site.waiting_seconds > 0 ? `, ${seconds(site.waiting_seconds)}` : "";
  const doing = site.state === "working" && site.activity ? site.activity + waited : WORDS[site.state] ?? site.state;
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, siteLink(site.id)),
    el("td", { class: "number" }, site.rank),
    el("td", {}, el("span", { class: `state ${site.state}` }, doing), site.failure && el("span", { class: "failure" }, ` ${site.failure}`)),
    el("td", {}, site.steps > 0 && site.state !== "done" && [
      el("progress", { max: site.steps, value: site.step, "aria-label": "steps" }), ` ${count(site.step)}/${count(site.steps)}`]),
    el("td", { class: "number" }, decimals(site.loss)),
    el("td", { class: "number" }, `${seconds(site.silent_seconds)} ago`),
  );
}

export const siteLink = (id) => el("a", { href: `#/site/${encodeURIComponent(id)}` }, el("bdi", {}, id));

const forecast = ({ forecast: sentence }) =>
  sentence && el("p", { class: "faint after" }, `${capital(sentence)}.`);

function about(glance) {
  const isOpen = glance.security.startsWith("INSECURE");
  return el(
    "section",
    { class: "card", id: "about" },
    el("h2", {}, "This federation"),
    facts([
      ["Base model", el("bdi", {}, glance.base_model)],
      ["Task", glance.task.replaceAll("-", " ")],
      ["Method", methodAndRank(glance)],
      glance.warm_start && ["Warm start", capital(glance.warm_start)],
      glance.head && ["Head", el("bdi", {}, capital(glance.head))],
      ["Adapter traffic", `${bytes(glance.bytes_received)} received, ${bytes(glance.bytes_sent)} sent`],
      ["Disk", `${bytes(glance.disk_bytes)} used, ${bytes(glance.disk_free_bytes)} free`],
      ["Coordinator", `${glance.version}, up ${seconds(glance.uptime_seconds)}`],
      glance.outdated && ["Outdated workers", el("bdi", {}, glance.outdated)],
    ]),
    glance.security && el("p", { class: isOpen ? "failure" : "faint" }, `Connections: ${glance.security}`),
  );
}
