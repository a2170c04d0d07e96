"""Plot the chat model's results of site_models.py: `python -m benchmarks.headline_picture docs/images/headline.png`."""

import json
import sys
from pathlib import Path

from benchmarks.site_model_tables import BASE, CHAT_MODEL, OWN, Setting, mean, settings_in
from raflora.simulation.report.plotting import FAINT, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results/site-models.jsonl"


def published() -> dict[tuple[str, str, int], Setting]:
    """Return the manual's results by model, source and number of records."""
    return settings_in([json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()])


def right_answers() -> dict[str, float]:
    """Return each kind of model's percentage of wholly right answers, in the chat model's largest run."""
    *_, largest = (setting for (model, _, _), setting in published().items() if model == CHAT_MODEL)
    shares = {title: 100 * mean(sites, "right") for title, sites in largest.models.items() if title != BASE}
    return {"Most frequent answer": 100 * mean(largest.models[BASE], "constant"), **shares}


def main(picture: str) -> None:
    """Draw one bar for each kind of model."""
    shares = right_answers()
    figure, (axis,) = new_figure(7.2, 3.0, 1, 1)
    colour = styles_for(["default"], ())["default"].colour
    bars = axis.barh(list(shares), list(shares.values()), color=[colour if title == OWN else FAINT for title in shares])
    axis.bar_label(bars, fmt=" %.1f")
    axis.invert_yaxis()
    axis.margins(x=0.1)
    axis.grid(visible=False)
    axis.set(xlabel="wholly right answers in %, mean over the sites")
    write_png(Plot("headline", "What a site gets", "", figure), Path(picture))


if __name__ == "__main__":
    main(*sys.argv[1:])
