// The first page of the printed record. It stands alone, for readers who will never run a command.

import { el } from "./dom.js";
import { table } from "./lists.js";
import { caution } from "./summary.js";
import { capital, count, counted, known, measure, NOTHING, scoreFigure, share, unbroken } from "./words.js";

const MAX_SITES = 6; // more would not fit on the page
const TASKS = { "causal-lm": "text generation", dpo: "text generation from preferences", seq2seq: "text-to-text generation" };
const GAIN_TITLES = { exact_match: "Wholly right answers", rouge_l: "Word overlap from 0 to 1", token_accuracy: "Right tokens, not whole answers" };

export function boardPage(glance, participants) {
  const [quality, protection] = glance.answers;
  const trainers = participants.filter((site) => site.updates);
  return el(
    "div",
    { id: "board" },
    section("What was trained, and by whom", el("p", {}, training(glance, trainers))),
    quality && section("How good it is", headline(quality), caution(glance), glance.score && result(glance, trainers),
      glance.retention.length > 0 && el("p", {}, withoutCommands(glance.retention.join(" ")))),
    trainers.length > 0 && section("Each site alone and together", bySite(glance, trainers)),
    protection && section("What protects the data", headline(protection),
      el("ul", {}, ["Records stay at their sites, which send updates of the model and statistics.", ...protection.details.map(withoutCommands)]
        .filter(Boolean).map((text) => el("li", {}, text)))),
  );
}

const section = (title, ...content) => el("section", {}, el("h2", {}, title), content);

const headline = (answer) => el("p", { class: answer.needs_attention ? "headline note" : "headline" }, answer.headline);

// Leave out the sentences that hold a command, and the names of settings in parentheses.
export const withoutCommands = (text) =>
  text.split(/(?<=\.) /).filter((sentence) => !sentence.includes("`")).join(" ").replace(/ \([a-z_]+(\.[a-z_]+)+\)/g, "");

function training(glance, trainers) {
  if (!trainers.length) return "No round has finished yet.";
  const records = trainers.reduce((total, site) => total + site.examples, 0);
  const about = trainers.some((site) => site.claimed_epsilon > 0) ? "about " : "";
  const rounds = counted(glance.finished_rounds, "round");
  return [
    `${counted(trainers.length, "site")}, listed below, adapted the base model `, el("q", {}, el("bdi", {}, glance.base_model)),
    ` for ${TASKS[glance.task] ?? glance.task.replaceAll("-", " ")}, with ${about}${counted(records, "training record")}. `,
    glance.verdict.kind === "done" ? `Training ended after ${rounds}.` : `Training is not finished: these figures are from after ${rounds} of ${glance.num_rounds}.`,
    glance.held_rank && [" ", el("bdi", {}, glance.held_rank.sentence)],
  ];
}

// The sites that have reported their own test, with the shared model's lowest score first if all use one metric.
function ownTests(trainers) {
  const sites = trainers.filter((site) => site.gain);
  const isOneMetric = new Set(sites.map((site) => gainTitle(site.gain))).size === 1;
  return { sites: isOneMetric ? sites.toSorted((one, other) => one.gain.together - other.gain.together) : sites, isOneMetric };
}

// In a secure sum, the coordinator knows a site's score only from the test that the site reports.
function worstSite({ score, site_scores: [worst] }, trainers) {
  if (score.num_sites < 2) return null;
  if (worst) return ["Worst site", scoreFigure(worst, worst.value), [el("bdi", {}, worst.site), worst.title !== score.title && `, ${worst.title}`]];
  const { sites, isOneMetric } = ownTests(trainers);
  if (!isOneMetric || sites.length < 2) return null;
  const [{ id, gain }] = sites;
  const name = sites.length < trainers.length ? `Worst of ${count(sites.length)} reporting sites` : "Worst site";
  return [name, share(gain.metric_name, gain.together), [el("bdi", {}, id), `, in its own test of ${gainTitle(gain).toLowerCase()}`]];
}

function result(glance, trainers) {
  const { score } = glance;
  if (score.has_too_few) return null;
  const figure = (value) => scoreFigure(score, value);
  const worst = worstSite(glance, trainers);
  const why = trainers.some((site) => site.gain) ? "The sites' reports below are too few or too different to name the worst site." : "The coordinator sees no site's own score, so the worst site is not known.";
  const tiles = [
    ["The shared model", figure(score.value), known(score.low) && unbroken(`95 % interval: ${figure(score.low)} to ${figure(score.high)}`)],
    [capital(score.chance_title), figure(score.chance), known(score.chance) ? "needs no training" : "not known for this score"],
    ["Before the first round", figure(score.initial), !known(score.initial) && "not measured on these records"],
    worst,
  ];
  const records = score.num_examples ? counted(score.num_examples, "test record") : "test records, with added noise,";
  return [
    el("dl", { class: "tiles" }, tiles.filter(Boolean).map(([name, value, note]) =>
      el("div", {}, el("dt", {}, name), el("dd", {}, el("b", {}, value), el("span", { class: "faint" }, note))))),
    el("p", {}, [...score.findings, `Measured in round ${score.round} on ${records} at ${counted(score.num_sites, "site")}.`].join(" "),
      !worst && score.num_sites > 1 && ` ${why}`),
  ];
}

function bySite({ site_scores: own }, trainers) {
  const places = new Map(own.map((score, place) => [score.site, place]));
  const placeOf = (site) => places.get(site.id) ?? own.length;
  const byOwnTest = [...ownTests(trainers).sites, ...trainers.filter((site) => !site.gain)];
  const shown = byOwnTest.toSorted((one, other) => placeOf(one) - placeOf(other)).slice(0, MAX_SITES);
  const metrics = [...new Set(shown.filter((site) => site.gain).map((site) => gainTitle(site.gain)))];
  const gainOf = (cell) => (site) => (site.gain ? cell(site.gain) : NOTHING);
  const figureOf = (key) => gainOf((gain) => share(gain.metric_name, gain[key]));
  const scoreOf = (key) => (site) => scoreFigure(own[0], own[placeOf(site)]?.[key]);
  const gains = [
    metrics.length > 1 && ["Score", false, gainOf(gainTitle)],
    shown.some((site) => known(site.gain?.base)) && ["Base model", true, figureOf("base")],
    ["Alone", true, figureOf("alone")],
    ["Together", true, figureOf("together")],
    ["Together, then personalized", true, figureOf("home")],
    ["Joining was", false, (site) => (site.gain ? outcome(site.gain) : "not reported")],
  ];
  const scores = own.length ? [[capital(own[0].title), true, scoreOf("value")], known(own[0].chance) && [capital(own[0].chance_title), true, scoreOf("chance")]] : [];
  const columns = [["Site", false, named], ["Training records", true, (site) => count(site.examples)], ...(metrics.length ? gains : scores)].filter(Boolean);
  return [
    table(columns, shown.map((site) => columns.map(([, , cell]) => cell(site)))),
    el("p", { class: "faint" },
      metrics.length
        ? `${metrics.length > 1 ? "Scores" : metrics[0]}. Each site ran its own test, so its records and figures can differ from those above. "Alone" is trained on that site's records only.`
        : "No site has reported a comparison with training alone.",
      shown.some((site) => known(site.gain?.base)) && " The personalized model has had one more pass over them.",
      trainers.length > shown.length && ` The next page lists all ${count(trainers.length)} sites.`),
  ];
}

const named = ({ id, organisation }) => el("bdi", {}, organisation && organisation !== id ? `${id} (${organisation})` : id);

const gainTitle = ({ metric_name: name }) => GAIN_TITLES[name] ?? measure(name);

function outcome({ alone, together, home, give_or_take: margin, kept }) {
  const difference = (kept === "together" ? together : home) - alone;
  if (Math.abs(difference) <= margin) return "too close to tell";
  return difference > 0 ? "better" : "worse";
}
