// The adapter page, with downloads and loading code, and the printable participation record.

import { boardPage, withoutCommands } from "./board.js";
import { el, said } from "./dom.js";
import { changesCard, facts } from "./now.js";
import { inexactCounts, table } from "./lists.js";
import { resultCards } from "./reports.js";
import { caution } from "./summary.js";
import { bytes, capital, count, counted, methodAndRank, NOTHING } from "./words.js";

export const hasOtherBest = ({ best, adapter_round: round }) => Boolean(best) && best.round !== round;

// An adapter's description, unless another round has taken its place since.
function current(which, { glance, adapters }) {
  const found = adapters[which];
  return found?.error || found?.round === (which === "best" ? glance.best.round : glance.adapter_round) ? found : undefined;
}

export function adapterView(state) {
  const { glance } = state;
  if (!glance.finished_rounds) {
    return el("section", { class: "card" }, el("h1", {}, "Adapter"), el("p", {}, "No adapter is available until the first round finishes."));
  }
  return [
    caution(glance),
    adapter("h1", "Latest adapter", "newest", state),
    hasOtherBest(glance) && adapter("h2", "Best adapter so far", "best", state),
    el("p", { class: "faint" }, said("Use `raflora export` for a different rank, a merged model or vLLM.")),
  ];
}

function adapter(heading, title, which, state) {
  const found = current(which, state);
  const waiting = el("p", { class: "faint" }, "Preparing the download …");
  if (!found || found.error) {
    return el("section", { class: "card" }, el(heading, {}, title), found ? el("p", { class: "failure" }, found.error) : waiting);
  }
  const href = `/adapter.zip?digest=${found.digest}${which === "best" ? "&best=1" : ""}`;
  return el(
    "section",
    { class: "card" },
    el(heading, {}, title),
    el("p", {}, el("a", { class: "button", href, "data-adapter": which }, `Download ${found.name}`), ` ${bytes(found.size)}`),
    progress(state.downloads?.[which] ?? {}),
    facts([["Round", found.round], ["Rank", found.rank], ["Base model", el("bdi", {}, found.base_model)]]),
    el("p", {}, "Unzip the file, then run this Python code next to the extracted folder:"),
    copied(found.load),
    found.warnings.map((warning) => el("p", { class: "advice" }, capital(warning.replace("warning: ", "")))),
  );
}

const progress = ({ isOpen, name, error }) =>
  el("div", { role: "status" },
    error && el("p", { class: "failure" }, said(`The download failed: ${error.replaceAll("\n", " ")}`)),
    (isOpen || name) && el("p", { class: "faint" }, isOpen ? "Exporting …" : `Downloaded ${name}.`));

// A code block with a copy button. The button comes first so that it precedes the block in tab order.
const copied = (lines) =>
  el("div", { class: "lines" }, el("button", { type: "button", "data-copy": "1" }, "Copy"),
    el("pre", { tabindex: 0 }, lines.map((line) => el("code", {}, line))));

export function recordView({ glance, sites, adapters, today }) {
  const participants = (sites ?? []).filter((site) => site.updates || site.evaluations);
  const newest = current("newest", { glance, adapters });
  const isComplete = !glance.finished_rounds || newest; // the privacy section arrives last
  return [
    el("section", { class: "card", id: "record" },
      el("p", { class: "aside" }, isComplete ? el("button", { type: "button", id: "print", "data-print": "1" }, "Print") : "Preparing …"),
      el("h1", {}, "Participation record"),
      el("p", {}, `Federation `, el("bdi", {}, glance.federation), `, rounds 1 to ${glance.finished_rounds}, as of ${today}.`),
      boardPage(glance, participants),
      el("h2", {}, "Participation"),
      table(
        [["Site"], ["Organization"], ["Trained in rounds"], ["Updates", true], ["Evaluations", true], ["Rank", true], ["Examples", true], ["Sent", true], ["Current state"]],
        participants.map((site) => [
          el("bdi", {}, site.id), el("bdi", {}, site.organisation || NOTHING), trained(site), count(site.updates), count(site.evaluations),
          site.updates ? site.rank : NOTHING, count(site.examples), bytes(site.bytes), site.membership]),
      ),
      el("p", { class: "faint" }, "The table leaves out what was sent before round 1. Each site's egress log is complete."),
      inexactCounts(participants)),
    glance.answers.length > 0 && figuresCard(glance.answers[0]),
    resultCards(glance.reports, { unfolds: true }),
    changesCard(glance),
    glance.finished_rounds > 0 && privacyCard(newest),
    agreement(glance, participants),
  ];
}

// The summary's figures in full. A source that several of them share is named once.
function figuresCard({ headline, details, more }) {
  const sources = new Set();
  const once = (source) => (sources.has(source) ? "" : sources.add(source) && source);
  const items = [[`${headline}.`, ...details].join(" "), ...more].map((text) => withoutCommands(text).replace(/ Measured in round .*?\.(?= |$)/, once));
  return el("section", { class: "card", id: "figures" }, el("h2", {}, "All figures"), el("ul", {}, items.filter(Boolean).map((text) => el("li", {}, text))));
}

// The privacy section of the latest adapter's model card.
function privacyCard(found) {
  const parts = !found?.privacy
    ? [el("p", { class: found ? "failure" : "faint" }, found ? found.error : "Preparing the section …")]
    : [
        el("p", {}, `This section describes the adapter of round ${found.round}.`),
        facts(Object.entries(found.privacy.facts).map(([name, words]) => [name, said(words)])),
        found.privacy.tables.map(([columns, ...rows]) => table(columns.map((name) => [name]), rows)),
      ];
  return el("section", { class: "card", id: "privacy" }, el("h2", {}, "Privacy"), parts);
}

const trained = ({ updates, first_round: first, last_round: last }) =>
  !updates ? "none, evaluated only" : first === last ? `${first}` : `${first} to ${last}`;

// Summarize the privacy guarantees that sites claim. Each site's page shows its own values.
function privacy(sites) {
  const private_ = sites.filter((site) => site.claimed_epsilon > 0);
  if (!private_.length) return "not claimed by any site";
  const largest = Math.max(...private_.map((site) => site.claimed_epsilon));
  return `claimed by ${private_.length} of ${counted(sites.length, "site")}, epsilon at most ${largest}`;
}

function agreement(glance, sites) {
  return el(
    "section",
    { class: "card", id: "agreement" },
    el("h2", {}, "Terms of participation"),
    facts([
      ["Trained parameters", `A LoRA adapter for ${glance.base_model}, ${glance.task.replaceAll("-", " ")}`],
      ["Aggregation", methodAndRank(glance)],
      ["Differential privacy", privacy(sites)],
      ["Connections", glance.security],
      ["Manifest, SHA-256", el("code", {}, glance.manifest_digest || NOTHING)],
      glance.initial_digest && ["Warm start from adapter, SHA-256", el("code", {}, glance.initial_digest)],
      ["Latest adapter, SHA-256", el("code", {}, glance.adapter_digest || NOTHING)],
    ]),
    el("h3", {}, "Sent by each site"),
    el("ul", { id: "sent" }, glance.sent_by_sites.map((what) => el("li", {}, capital(what))), el("li", {}, "No data records")),
    el("p", {}, "The manifest is the immutable description of the federation. Every participating site worked under the manifest with this digest. " +
      "Beyond that, each site's own policy sets what it allows, and the policy stays at the site. The site's egress log, egress.jsonl, lists everything that it sent."),
  );
}
