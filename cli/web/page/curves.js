// Conversion of the server's round data to chart series.

import { lineChart, shareChart } from "./chart.js";
import { count, decimals, measure, percent, ranks, share } from "./words.js";

const CHOICES = [["all", "Overall"], ["ranks", "By rank"], ["sites", "By site"]];
const MAX_STRETCH = 3; // of the loss axis by the first rounds

// Return the score and loss charts, shown side by side. `by` is a key from CHOICES.
// `breaks` are the rounds with other sites or test records.
export function scoreCharts(rounds, by, look, whose = "all sites", breaks = []) {
  const [scores, allLosses] = [1, 2].map((field) => linesOf(rounds, by, field, whose).map((one) => ({ ...one, breaks })));
  const [losses, offScale] = withoutHighStart(allLosses);
  const changed = breaks.length ? "At a gap, the sites or their test records changed, so the values on its two sides do not compare." : "";
  const metric = rounds.findLast((round) => round.measure)?.measure;
  const name = metric === "rouge_l" ? "Word overlap (ROUGE-L)" : measure(metric);
  const noised = by === "all" ? rounds.filter((round) => round.interval && round.score !== null) : [];
  const intervals = noised.map((round) => [round.round, ...round.interval]);
  const title = intervals.length ? `${name} with 95 % intervals` : name;
  // A word error rate can exceed 100 %.
  const most = scores.some((line) => line.values.some(([, value]) => value > 1)) ? Infinity : 1;
  return [
    lineChart({ id: "scores", title, lines: scores, intervals, chance: noised.at(-1)?.chance, note: changed, format: (value) => share(metric, value), most, ...look }),
    lineChart({ id: "losses", title: "Loss", lines: losses, note: `${offScale} ${changed}`.trim(), format: decimals, ...look }),
  ].filter(Boolean);
}

// Return the lines without those first rounds whose loss would flatten all others, and a sentence with what is left out.
function withoutHighStart(lines) {
  const points = lines.flatMap((one) => one.values).filter(([, value]) => value !== null);
  const valuesFrom = (start) => points.filter(([round]) => round >= start).map(([, value]) => value);
  // A planned federation's round 1 is short, so its loss is nearly that of round 0.
  for (const start of [2, 1]) {
    const later = valuesFrom(start);
    const low = Math.min(...later);
    const limit = low + MAX_STRETCH * (Math.max(...later) - low);
    const isHigh = ([round, value]) => round < start && value > limit;
    const high = points.filter(isHigh);
    if (!valuesFrom(2 * start).length || !high.length) continue;
    const parts = [...new Set(high.map(([round]) => round))].sort().map((round) => {
      const values = high.filter(([own]) => own === round).map(([, value]) => value);
      return `${values.length > 1 ? "up to " : ""}${decimals(Math.max(...values))} in round ${round}`;
    });
    return [lines.map((one) => ({ ...one, values: one.values.filter((point) => !isHigh(point)) })), `Above the chart: ${parts.join(", ")}.`];
  }
  return [lines, ""];
}

// Return the choices that have something to draw. Under secure aggregation, no site or rank has a score of its own.
export const choicesFor = (rounds) =>
  CHOICES.filter(([by]) => [1, 2].some((field) => linesOf(rounds, by, field).some(hasValues)));

const hasValues = (line) => line.values.some(([, value]) => value !== null);

// `field` is an index into [label, score, loss]: 1 selects the score and 2 the loss.
function linesOf(rounds, by, field, whose) {
  if (by === "all") {
    const [own, central] = field === 1 ? ["score", "central"] : ["loss", "central_loss"];
    return [
      line(whose, "c0", rounds, (round) => round[own]),
      field === 1 && line("balanced accuracy", "c2", rounds, (round) => (round.measure === "balanced_accuracy" ? null : round.balanced ?? null)),
      line("operator's data", "c1", rounds, (round) => round[central]),
      field === 2 && line("training", "c2", rounds, (round) => round.train_loss),
    ].filter((one) => one && hasValues(one));
  }
  const names = [...new Set(rounds.flatMap((round) => round[by].map(([name]) => name)))];
  const isOrdered = by === "ranks";
  if (isOrdered) names.sort((one, other) => one - other);
  return names.slice(-8).map((name, index, all) =>
    line(isOrdered ? `rank ${name}` : name, isOrdered ? ordered(index, all.length) : `c${index}`, rounds, (round) =>
      round[by].find(([known]) => known === name)?.[field] ?? null));
}

const line = (name, colour, rounds, of) => ({ name, colour, values: rounds.map((round) => [round.round, of(round)]) });

// Pick evenly spaced shades from the palette of eight.
const ordered = (index, length) => `q${length > 1 ? Math.round((7 * index) / (length - 1)) : 4}`;

export function energyChart(rounds, look) {
  const last = rounds.at(-1)?.energy ?? [];
  const shown = (look.picked && rounds.find((round) => round.round === look.picked)) || rounds.at(-1);
  const parts = last.map(([low, high], index) => {
    const place = shown.energy.findIndex((part) => part[0] === low);
    const [, , , contributors, uncovered] = shown.energy[place] ?? [0, 0, 0, 0, 0];
    const owners = shown.owners[place] ?? 0;
    return {
      name: ranks(low, high),
      colour: ordered(index, last.length),
      note: owners ? `trained by ${count(owners)} ${owners === 1 ? "site" : "sites"}` : contributors ? "in no site's slice; changed only through the core matrix" : `not trained for ${uncovered} rounds`,
      values: rounds.map((round) => [round.round, round.energy.find((part) => part[0] === low && part[1] === high)?.[2] ?? 0]),
    };
  });
  return shareChart({ id: "energy", title: "Energy per rank partition", parts, format: percent, ...look });
}
