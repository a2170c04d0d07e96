// The columns of the Sites page that show each site's score, as [[heading, site => text], ...].

import { capital, count, decimals, known, measure, scoreFigure, share } from "./words.js";

// Show each site's part of the summary's score. Without that score, show the last evaluations.
export function scoreColumns(sites, { site_scores: scores }) {
  if (!scores.length) return lastEvaluation(sites);
  const [first] = scores;
  const bySite = new Map(scores.map((score) => [score.site, score]));
  const figureOf = (key) => (site) => scoreFigure(first, bySite.get(site.id)?.[key]);
  return [
    [`${capital(first.title)}, round ${first.round}`, figureOf("value")],
    known(first.chance) && ["Trivial baseline", figureOf("chance")],
    ["Test records", (site) => count(bySite.get(site.id)?.num_examples)],
  ].filter(Boolean);
}

function lastEvaluation(sites) {
  const name = sites.find((site) => site.measure)?.measure;
  if (name) return [[measure(name), (site) => share(name, site.score)]];
  return sites.some((site) => known(site.loss)) ? [["Loss", (site) => decimals(site.loss)]] : [];
}
