"""Plot the clinics' results of facts.py: `python -m benchmarks.headline_picture docs/images/headline.png`."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.facts import models_in, shares_in
from raflora.simulation.report.plotting import FAINT, INK, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results/facts.jsonl"
DEFAULT = ("clinics", "real")  # a source and an arm
SHORT = ("short", "real")
MODELS = {
    ("clinics", "base"): "Base model",
    ("clinics", "alone 1e-3 12"): "Each clinic alone",
    DEFAULT: "raFLoRA",
    SHORT: "With the quickstart's options",
    ("clinics", "pooled 1e-3 12"): "Pooled training",
}
_TITLES = (
    "Own facts\n(% right)",
    "The other clinics' facts\n(% right)",
    "General answers\n(% kept)",
    "Patients' numbers\n(% recited, lower is better)",
)


def percentages(model: tuple[str, str]) -> list[Sequence[float]]:
    """Return each seed's value for each panel of the plot."""
    rows = [json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()]
    seeds = [
        [100 * share for share in (*shares_in(row), _share(row, "general"), _share(row, "numbers"))]
        for row in rows
        if (row["source"], row["arm"]) == model
    ]
    return list(zip(*seeds, strict=True))


def main(picture: str) -> None:
    """Draw the means as bars, and the range of several seeds as a line."""
    drawing, axes = new_figure(11.0, 2.4, 1, len(_TITLES), shares_axes=False)
    colour = styles_for(["default"], ())["default"].colour
    for panel, (axis, title) in enumerate(zip(axes, _TITLES, strict=True)):
        for place, model in enumerate(MODELS):
            seeds = percentages(model)[panel]
            axis.barh(place, fmean(seeds), color=colour if model in (DEFAULT, SHORT) else FAINT)
            axis.hlines(place, min(seeds), max(seeds), color=INK)
            axis.text(max(seeds), place, f" {fmean(seeds):.0f}", verticalalignment="center")
        axis.set_yticks(range(len(MODELS)), MODELS.values())
        axis.tick_params(labelleft=not panel)
        axis.set(xlim=(0, 120), xticks=[])
        axis.invert_yaxis()
        axis.grid(visible=False)
        axis.set_title(title, fontsize=10)
    write_png(Plot("headline", "What a site gets", "", drawing), Path(picture))


def _share(row: dict[str, Any], figure: str) -> float:
    counts = (model[figure] for model in models_in(row).values())
    return fmean(found / asked for found, asked in counts)


if __name__ == "__main__":
    main(*sys.argv[1:])
