// The list and detail pages for sites and rounds.

import { energyChart, scoreCharts } from "./curves.js";
import { el } from "./dom.js";
import { facts, isDiscarded, siteLink } from "./now.js";
import { scoreColumns } from "./site_scores.js";
import { bytes, capital, count, counted, decimals, known, measure, metric, NOTHING, seconds, share } from "./words.js";

const PHASES = { training: "Training at the slowest site", other: "Coding and waiting at the sites", store: "Storing the patch" };

const FIRST_ROWS = 200;

// columns: [[heading, is numeric], ...]. rows: lists of cells, where the first cell is the row header.
export function table(columns, rows, { all = true } = {}) {
  const shown = all ? rows : rows.slice(0, FIRST_ROWS);
  return [
    el("div", { class: "scroll" }, el("table", {},
      el("thead", {}, el("tr", {}, columns.map(([name, isNumber]) => el("th", { scope: "col", class: isNumber ? "number" : null }, name)))),
      el("tbody", {}, shown.map((cells) => el("tr", {}, cells.map((cell, index) =>
        el(index ? "td" : "th", { scope: index ? null : "row", class: columns[index][1] ? "number" : null }, cell))))))),
    shown.length < rows.length && el("button", { type: "button", id: "show-all", "data-all": "1" }, `Show all ${count(rows.length)}`),
  ];
}

export function sitesView({ glance, sites, filter, all }) {
  if (!sites) return loading();
  const scores = scoreColumns(sites, glance);
  const wanted = filter.toLowerCase();
  const found = sites.filter((site) => `${site.id} ${site.organisation} ${site.membership}`.toLowerCase().includes(wanted));
  return el(
    "section",
    { class: "card", id: "sites" },
    el("h1", {}, "Sites"),
    el("p", { class: "find" }, el("label", {}, "Find ", el("input", { type: "search", id: "filter", autocomplete: "off" })), el("span", {}, counted(found.length, "site"))),
    sites.length === 0 && el("p", { class: "faint" }, "No site has joined yet."),
    table(
      [["Site"], ...scores.map(([name]) => [name, true]), ["State"], ["Rank", true], ["Examples", true], ["Rounds", true], ["Device"], ["Last failure"]],
      found.map((site) => [siteLink(site.id), ...scores.map(([, of]) => of(site)), membership(site), site.rank, count(site.examples), count(site.updates ?? 0), site.device, el("span", { class: "failure" }, site.failure)]),
      { all },
    ),
    inexactCounts(sites),
  );
}

export const inexactCounts = (sites) =>
  sites.some((site) => site.claimed_epsilon > 0) &&
  el("p", { class: "faint" }, "A site with a privacy budget may report a noised or rounded number of examples.");

function membership(site) {
  const since = site.membership === "lost" && site.silent_seconds > 0 ? ` for ${seconds(site.silent_seconds)}` : "";
  const part = site.evaluates_only ? ", evaluates only" : "";
  return el("span", { class: `state ${["active", "done"].includes(site.membership) ? "done" : "lost"}` }, `${site.membership}${since}${part}`);
}

const loading = () => el("p", { class: "faint" }, "Loading …");

export function siteView({ glance, sites, parts, id, rounds, look }) {
  const site = sites?.find((one) => one.id === id);
  if (!sites || !parts) return loading();
  if (!site) return el("p", {}, "No site of that name has joined.");
  const sent = parts.filter((part) => part.digest);
  const evaluated = parts.filter((part) => Object.keys(part.metrics).length);
  return [
    el("section", { class: "card", id: "site" },
      el("p", { class: "crumb" }, el("a", { href: "#/sites" }, "Sites")),
      el("h1", {}, el("bdi", {}, id)),
      site.failure && el("p", { class: "failure" }, `Last failure: ${site.failure}`),
      facts([
        ["State", membership(site)],
        ["Organization", el("bdi", {}, site.organisation || NOTHING)],
        ["Training rank", `${site.rank} (maximum ${site.max_rank})`],
        site.rank_reason && ["Reason for this rank", capital(site.rank_reason)],
        ["Examples", count(site.examples)],
        ["Differential privacy", site.claimed_epsilon > 0 ? `Claimed by the site: epsilon ${site.claimed_epsilon}, delta ${site.claimed_delta}, ${site.claimed_unit || "unit not disclosed"}` : "None claimed"],
        ["Device", site.memory_bytes ? `${site.device}, ${bytes(site.memory_bytes)}` : site.device],
        site.gain && ["Gain over local-only training", gainWords(site.gain)],
        site.speed > 0 && ["Speed", `${decimals(site.speed)} examples per second`],
        ["Adapter size", `${bytes(site.download_bytes)}, of which the slice has ${bytes(site.upload_bytes)}`],
        ["Version", site.version],
      ])),
    evaluated.length > 0 && el("section", { class: "card", id: "site-curves" },
      el("h2", {}, "Evaluation at this site"), el("div", { class: "pair" }, scoreCharts(pointsOf(evaluated), "all", look(2), "this site"))),
    el("section", { class: "card", id: "left" },
      el("h2", {}, "What left this site"),
      el("p", {}, `${counted(sent.length, "update")} (${bytes(sum(sent, "bytes"))} of trained LoRA factors) and ${counted(site.evaluations, "evaluation")} (metrics only). `,
        "The records themselves are not sent. The site's egress log, egress.jsonl, lists the same digests."),
      table(
        [["Round"], ["Rank", true], ["Examples", true], ["Sent", true], ["Duration", true], ["Training loss", true], ["Evaluation"], ["SHA-256 of the update"]],
        parts.toReversed().map((part) => [roundLink(glance, part.round), ...partCells(part)]),
      )),
  ];
}

// Format the gain that a site reports, measured on its own test split.
function gainWords({ alone, together, home, give_or_take: giveOrTake, kept, metric_name: name }) {
  const difference = 100 * ((kept === "together" ? together : home) - alone);
  return `${difference < 0 ? "−" : "+"}${Math.abs(difference).toFixed(1)} ± ${(100 * giveOrTake).toFixed(1)} points: ` +
    `local-only ${share(name, alone)}, federated ${share(name, together)}, personalized ${share(name, home)}`;
}

const sum = (parts, name) => parts.reduce((total, part) => total + part[name], 0);

// Convert a site's evaluations to the format of round data, so that the same charts can show them.
const pointsOf = (parts) => parts.map((part) => {
  const name = ["accuracy", "exact_match", "f1"].find((each) => each in part.metrics) ?? "";
  return { round: part.round, measure: name, score: part.metrics[name] ?? null, loss: part.metrics.eval_loss ?? null, train_loss: part.train_loss, central: null, central_loss: null };
});

function partCells(part) {
  const measured = Object.entries(part.metrics).sort().map(([name, value]) => `${name.replaceAll("_", " ")} ${metric(name, value)}`).join(", ");
  return [
    part.rank, count(part.examples), part.digest ? bytes(part.bytes) : NOTHING, seconds(part.seconds),
    decimals(part.train_loss), measured || NOTHING,
    part.digest ? el("span", {}, el("code", {}, part.digest.slice(0, 16)), part.clipped && clippedWords(...part.clipped)) : "evaluated only",
  ];
}

const clippedWords = (where, times) => `, clipped: the change to ${where} was ${count(Math.round(times))} times the typical change`;

const roundLink = (glance, number) =>
  [el("a", { href: `#/round/${number}` }, number), isDiscarded(glance, number) && el("span", { class: "faint" }, " discarded")];

export function roundsView({ glance, rounds, all }) {
  const name = measure(rounds.findLast((round) => round.measure)?.measure);
  const hasScores = rounds.some((round) => known(round.score));
  return el(
    "section",
    { class: "card", id: "rounds" },
    el("h1", {}, "Rounds"),
    rounds.length === 0 && el("p", { class: "faint" }, "No round has finished yet."),
    table(
      [["Round"], ...(hasScores ? [[name, true]] : []), ["Loss", true], ["Updates", true], ["Received", true], ["Sent", true], ["Training", true], ["Aggregation", true], ["Evaluation", true]],
      rounds.toReversed().map((round) => [
        roundLink(glance, round.round), ...(hasScores ? [share(round.measure, round.score)] : []), decimals(round.loss), count(round.updates), bytes(round.received), bytes(round.sent), ...round.seconds.map(seconds)]),
      { all },
    ),
  );
}

export function roundView({ glance, rounds, parts, number, look, all }) {
  const round = rounds.find((one) => one.round === number);
  if (!parts) return loading();
  if (!round) return el("p", {}, `Round ${number} has not finished.`);
  return [
    el("section", { class: "card", id: "round" },
      el("p", { class: "crumb" }, el("a", { href: "#/rounds" }, "Rounds")),
      el("h1", {}, `Round ${number}`),
      isDiscarded(glance, number) && el("p", { class: "note" }, "A rollback discarded this round, so the global adapter does not build on it."),
      facts([
        [measure(round.measure), share(round.measure, round.score)],
        ["Loss", decimals(round.loss)],
        ["Updates", `${count(round.updates)} from ${count(round.examples)} examples`],
        ["Duration", `${seconds(round.seconds.reduce((total, one) => total + one, 0))}, including ${seconds(round.seconds[1])} of aggregation`],
        round.attempts > 1 && ["Attempts", round.attempts],
        ["Learning rate", round.learning_rate],
        ["Effective rank", round.effective_rank],
        ["Adapter, SHA-256", el("code", {}, round.digest)],
      ])),
    Object.keys(round.phases).length > 0 && el("section", { class: "card", id: "phases" },
      el("h2", {}, "Where the time went"),
      facts(Object.entries(round.phases).map(([name, value]) => [PHASES[name] ?? capital(name), seconds(value)]))),
    el("section", { class: "card", id: "parts" },
      el("h2", {}, "Contributions"),
      table(
        [["Site"], ["Rank", true], ["Examples", true], ["Sent", true], ["Duration", true], ["Training loss", true], ["Evaluation"], ["SHA-256 of the update"]],
        parts.map((part) => [siteLink(part.id), ...partCells(part)]),
        { all },
      )),
    round.energy.length > 1 && el("section", { class: "card", id: "round-energy" }, energyChart(rounds, { ...look(1), picked: number })),
  ];
}
