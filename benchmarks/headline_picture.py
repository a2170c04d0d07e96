"""Plot the chat model's results of site_models.py: `python -m benchmarks.headline_picture docs/images/headline.png`."""

import json
import sys
from pathlib import Path

from benchmarks.site_model_tables import ALONE, BASE, CHAT_MODEL, OWN, Setting, mean, settings_in
from raflora.simulation.report.plotting import FAINT, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results/site-models.jsonl"


def published() -> dict[tuple[str, str, int], Setting]:
    """Return the manual's results by model, source and number of records."""
    return settings_in([json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()])


def largest_run() -> Setting:
    """Return the chat model's run of today's default with the most records."""
    return [setting for (model, _, _), setting in published().items() if model == CHAT_MODEL and setting.default][-1]


def right_answers() -> dict[str, float]:
    """Return the percentages of wholly right answers. Alone has every rate, since the loss can favor a worse score."""
    run = largest_run()
    alone = {arm.split()[1]: row["sites"] for arm, row in run.arms.items() if arm.startswith("alone-muon")}
    models = {f"{ALONE}, learning rate {rate}": sites for rate, sites in alone.items()}
    models |= {title: sites for title, sites in run.models.items() if title not in (BASE, ALONE)}
    shares = {title: 100 * mean(sites, "right") for title, sites in models.items()}
    return {"Most frequent answer": 100 * mean(run.models[BASE], "constant"), **shares}


def main(picture: str) -> None:
    """Draw one bar for each kind of model."""
    shares = right_answers()
    figure, (axis,) = new_figure(7.2, 3.3, 1, 1)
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
