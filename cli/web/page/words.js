// Formatting of numbers for display. A missing value is shown as a dash.

export const NOTHING = "–";
export const known = (value) => value !== null && value !== undefined;

export function seconds(value) {
  if (!known(value)) return NOTHING;
  if (value < 10) return `${Number(value.toFixed(1))} s`;
  if (value < 100) return `${Math.round(value)} s`;
  if (value < 600) return `${Math.floor(value / 60)} min ${Math.floor(value % 60)} s`;
  if (value < 5400) return `${Math.round(value / 60)} min`;
  if (value < 172800) return `${(value / 3600).toFixed(value < 36000 ? 1 : 0)} h`;
  return `${Math.round(value / 86400)} days`;
}

export function bytes(value) {
  if (!known(value)) return NOTHING;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (value >= 1024 && unit < units.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit ? value.toFixed(1) : value} ${units[unit]}`;
}

export const percent = (share) => (known(share) ? `${(100 * share).toFixed(1)} %` : NOTHING);
// Keep a percent sign on the line of its number.
export const unbroken = (text) => text.replaceAll(" %", "\u00a0%");
export const decimals = (value) =>
  !known(value) ? NOTHING : value !== 0 && Math.abs(value) < 0.01 ? value.toExponential(1) : value.toFixed(3);
export const scoreFigure = (score, value) => (score.is_percentage ? percent(value) : decimals(value));
// Format the score of a round or a site by its name. A word overlap is no share of right answers.
export const share = (name, value) => (name === "rouge_l" ? decimals(value) : percent(value));
export const count = (value) => (known(value) ? value.toLocaleString("en") : NOTHING);
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const ranks = (low, high) => (high > low + 1 ? `ranks ${low + 1}–${high}` : `rank ${high}`);
export const methodAndRank = ({ method, global_rank: rank, held_rank: held }) =>
  `${method}, global rank ${rank}${held ? `, trained at rank ${held.rank}` : ""}`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
// Format a metric name ("exact_match") as a heading.
export const measure = (name) => capital((name || "accuracy").replaceAll("_", " "));
// Format a metric by its name: a fraction such as accuracy as a percentage, anything else as a decimal.
export const metric = (name, value) => (/accuracy|match|^(macro_)?f1$|precision|recall/.test(name) ? percent(value) : decimals(value));
