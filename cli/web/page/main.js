// Polls the server and renders the view that the URL names. The last data stays visible if the server is unreachable.

import { clean, el, show } from "./dom.js";
import { roundsView, roundView, siteView, sitesView } from "./lists.js";
import { nowView } from "./now.js";
import { adapterView, hasOtherBest, recordView } from "./papers.js";
import { dataView } from "./reports.js";
import { capital, seconds } from "./words.js";

const PAUSE_MS = 2000;
const HIDDEN_PAUSE_MS = 15000; // the polling interval while the tab is hidden
const TIMEOUT_MS = { now: 8000, list: 30000, description: 120000 }; // a suspended server accepts connections
const RETRY_MS = 10000; // after an adapter could not be described
const SILENT = "The dashboard server is not responding.";
const SAID_MS = 2000; // how long a button shows its confirmation
const GAP = 24; // between two charts; must match style.css

const known = {
  glance: null, trouble: "", heardAt: 0, past: "", revision: -1, rounds: [],
  data: null, findings: 0, sites: null, parts: {}, adapters: {}, downloads: {}, by: "all", picked: null, filter: "", all: false,
};
const answers = new Map(); // the latest response of each endpoint: {address, edition, content}
const described = new Map(); // the latest request for each adapter: {edition, until}
let nextLook = null; // the timer of the next poll; null during a poll
const main = document.getElementById("main");

// Fetch JSON with a conditional request, so that the server sends the body only if it has changed.
async function ask(address) {
  const kind = address.split("?")[0];
  const last = answers.get(kind);
  const isKnown = last?.address === address;
  const signal = AbortSignal.timeout(kind === "/api/now" ? TIMEOUT_MS.now : TIMEOUT_MS.list);
  const response = await fetch(address, { signal, cache: "no-store", headers: isKnown ? { "If-None-Match": last.edition } : {} });
  if (kind === "/api/now" && response.headers.has("Age")) known.heardAt = performance.now() - 1000 * response.headers.get("Age");
  if (response.status === 304) return last.content;
  if (!response.ok) throw new Error((await response.text()).trim());
  const content = await response.json();
  answers.set(kind, { address, edition: response.headers.get("ETag"), content });
  return content;
}

// fetch reports a lost connection as a TypeError, and a timeout as a DOMException.
const reasonOf = (error, silent = SILENT) => (error instanceof TypeError || error instanceof DOMException ? silent : error.message);

async function look() {
  nextLook = null;
  try {
    const now = await ask("/api/now");
    Object.assign(known, { trouble: now.trouble, findings: now.data_findings, glance: now.glance ?? known.glance });
    if (now.past !== known.past || now.revision !== known.revision) await readRounds(now);
    await readForPage();
  } catch (error) {
    known.trouble = reasonOf(error, `${SILENT} Start it with \`raflora web\`.`);
  }
  nextLook = setTimeout(look, document.hidden ? HIDDEN_PAUSE_MS : PAUSE_MS);
  draw();
}

async function readRounds({ past, revision }) {
  if (past !== known.past) Object.assign(known, { rounds: [], parts: {}, sites: null, picked: null });
  // Fetch the latest round again, because it may have been evaluated since.
  const after = Math.max(0, (known.rounds.at(-1)?.round ?? 0) - 1);
  const fresh = await ask(`/api/rounds?after=${after}`);
  known.rounds = [...known.rounds.filter((round) => round.round <= after), ...fresh];
  Object.assign(known, { past, revision });
}

const place = () => (location.hash.startsWith("#/") ? location.hash.slice(2) : "").split("/").map(decoded);

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // as typed, such as 50%
  }
}

async function readForPage() {
  const [page, name] = place();
  if (["sites", "site", "record"].includes(page)) known.sites = await ask("/api/sites");
  if (page === "data") known.data = await ask("/api/data");
  const address = page === "site" ? `/api/site?id=${encodeURIComponent(name)}` : page === "round" ? `/api/round?number=${encodeURIComponent(name)}` : "";
  if (address) known.parts = { [address]: await ask(address) };
  known.address = address;
  if (!known.glance?.finished_rounds) return;
  if (page === "adapter" || page === "record") readAdapter("newest");
  if (page === "adapter" && hasOtherBest(known.glance)) readAdapter("best");
}

// Request an adapter's description in the background, one at a time, whenever it may have changed.
async function readAdapter(which) {
  const edition = `${known.past} ${known.glance.adapter_edition} ${known.trouble}`;
  const last = described.get(which);
  if (last?.isOpen || (last?.edition === edition && performance.now() < last.until)) return;
  described.set(which, { isOpen: true });
  const found = await fetch(`/api/adapter${which === "best" ? "?best=1" : ""}`, { signal: AbortSignal.timeout(TIMEOUT_MS.description) })
    .then(async (response) => (response.ok ? response.json() : { error: (await response.text()).trim() }))
    .catch(() => ({ error: SILENT }));
  described.set(which, { edition, until: found.error ? performance.now() + RETRY_MS : Infinity });
  known.adapters[which] = found;
  draw();
}

// The page fetches the archive itself, because a browser does not show why a download failed.
async function download(link) {
  const which = link.dataset.adapter;
  if (known.downloads[which]?.isOpen) return;
  known.downloads[which] = { isOpen: true };
  draw();
  try {
    const response = await fetch(link.href);
    if (!response.ok) throw new Error((await response.text()).trim());
    const [, name] = response.headers.get("Content-Disposition").split('"');
    const href = URL.createObjectURL(await response.blob());
    el("a", { href, download: name }).click();
    setTimeout(() => URL.revokeObjectURL(href), TIMEOUT_MS.list);
    known.downloads[which] = { name };
  } catch (error) {
    known.downloads[which] = { error: reasonOf(error) };
  }
  draw();
}

function draw() {
  const [page, name] = place();
  drawTrouble();
  if (!known.glance) return known.trouble && show(main, el("p", { class: "faint" }, "No data yet. The dashboard retries automatically."));
  document.getElementById("federation").textContent = clean(known.glance.federation);
  document.title = `${known.trouble ? "Disconnected" : clean(known.glance.verdict.words)} · ${clean(known.glance.federation)}`;
  for (const link of document.querySelectorAll("nav a")) {
    const own = link.hash.slice(2);
    if (own === page || own === `${page}s`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const state = { ...known, look: pictureLook, parts: known.parts[known.address] };
  const views = {
    "": () => nowView(state), data: () => dataView(state), sites: () => sitesView(state), rounds: () => roundsView(state), adapter: () => adapterView(state),
    record: () => recordView({ ...state, today: new Date().toISOString().slice(0, 10) }),
    site: () => siteView({ ...state, id: name }), round: () => roundView({ ...state, number: Number(name) }),
  };
  show(main, [Object.hasOwn(views, page) ? views[page]() : el("p", {}, "The dashboard has no such page.")]);
  say(`${known.glance.verdict.words}. Round ${known.glance.round}.`);
}

// Return the layout of charts that fill the available width with the given number of columns.
function pictureLook(columns) {
  const room = Math.min(main.clientWidth, 1180) - 2 * GAP;
  const width = Math.max(260, Math.floor(room < 700 || columns === 1 ? room : (room - GAP) / columns));
  const [first, last] = [known.rounds[0]?.round ?? 1, known.rounds.at(-1)?.round ?? 1];
  return { width, first, last, picked: known.picked };
}

function drawTrouble() {
  const line = document.getElementById("trouble");
  const age = seconds((performance.now() - known.heardAt) / 1000);
  const why = capital(known.trouble.replace(/[.]?$/, known.trouble && "."));
  const text = why && known.glance ? `${why} The data shown is ${age} old.` : why;
  line.hidden = !text;
  line.textContent = clean(text);
}

// Announce a text to screen readers, but only if it has changed.
function say(text) {
  const line = document.getElementById("said");
  if (line.textContent !== text) line.textContent = text;
}

function pick(chart, round) {
  const { first, last } = chart.dataset;
  const wanted = round === null ? null : Math.min(Number(last), Math.max(Number(first), round));
  if (wanted === known.picked) return;
  known.picked = wanted;
  draw();
}

document.addEventListener("pointermove", (event) => {
  const chart = event.target.closest?.("svg[data-first]");
  if (!chart) return;
  const { first, last, left, right } = chart.dataset;
  const share = (event.clientX - chart.getBoundingClientRect().left - left) / (right - left || 1);
  pick(chart, Math.round(Number(first) + share * (last - first)));
});

document.addEventListener("pointerout", (event) => {
  const chart = event.target.closest?.("svg[data-first]");
  if (chart && !chart.contains(event.relatedTarget)) pick(chart, null);
});

document.addEventListener("keydown", (event) => {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  const chart = event.target.closest?.("svg[data-first]");
  if (!chart || !(step || event.key === "Escape")) return;
  event.preventDefault();
  pick(chart, step ? (known.picked ?? Number(chart.dataset.last)) + step : null);
});

document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a.skip, a[data-adapter]");
  if (link) {
    event.preventDefault(); // #main would replace the page's name in the URL
    return link.dataset.adapter ? download(link) : main.focus();
  }
  const { by, all, print, copy: copies } = event.target.closest?.("button")?.dataset ?? {};
  if (copies) copy(event.target.closest("button"));
  if (by) known.by = by;
  if (all) known.all = true;
  if (print) window.print();
  if (by || all) draw();
});

// The Clipboard API is unavailable without TLS, so fall back to copying a selection, which works everywhere.
async function copy(button) {
  const lines = [...button.parentElement.querySelectorAll("pre code")].map((line) => line.textContent).join("\n");
  const isCopied = await (navigator.clipboard?.writeText(lines).then(() => true, () => false)) || copySelected(lines);
  button.textContent = isCopied ? "Copied" : "Select and copy manually";
  say(button.textContent);
  setTimeout(() => (button.textContent = "Copy"), SAID_MS);
}

function copySelected(text) {
  const [focused, area] = [document.activeElement, el("textarea", { class: "unseen", readonly: true })];
  area.value = text;
  document.body.append(area);
  area.select();
  const isCopied = document.execCommand("copy");
  area.remove();
  focused?.focus();
  return isCopied;
}

document.addEventListener("input", (event) => {
  if (event.target.id !== "filter") return;
  known.filter = event.target.value;
  draw();
});

document.addEventListener("visibilitychange", () => {
  if (document.hidden || nextLook === null) return;
  clearTimeout(nextLook);
  look();
});

window.addEventListener("resize", draw);
window.addEventListener("hashchange", async () => {
  Object.assign(known, { all: false, filter: "", picked: null });
  await readForPage().catch(() => {}); // the next poll reports the error
  draw();
  main.focus({ preventScroll: true });
  window.scrollTo(0, 0);
});

look();
