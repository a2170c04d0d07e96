"""Plot the chat model's results of site_models.py: `python -m benchmarks.headline_picture docs/images/headline.png`."""

import json
import sys
from pathlib import Path

from benchmarks.site_model_tables import ALONE, BASE, CHAT_MODEL, OWN, Setting, mean, settings_in
from raflora.simulation.report.plotting import FAINT, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results/site-models.jsonl"
_TITLES = {
    "right": "Own records: wholly right in %\n(higher is better)",
    "test": "Own records: loss\n(lower is better)",
    "others": "Other sites' records: loss\n(lower is better)",
}


def published() -> dict[tuple[str, str, int], Setting]:
    """Return the manual's results by model, source and number of records."""
    return settings_in([json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()])


def largest_run() -> Setting:
    """Return the chat model's run of today's default with the most records."""
    return [setting for (model, _, _), setting in published().items() if model == CHAT_MODEL and setting.default][-1]


def bars(figure: str) -> dict[str, float]:
    """Return a figure for each model. Training alone gets the learning rate whose test result in it is the best."""
    run = largest_run()
    means = {title: mean(sites, figure) for title, sites in run.models.items() if title != BASE}
    alone = [mean(row["sites"], figure) for arm, row in run.arms.items() if arm.startswith("alone")]
    return means | {ALONE: max(alone) if figure == "right" else min(alone)}


def main(picture: str) -> None:
    """Draw one panel for each figure."""
    drawing, axes = new_figure(9.6, 2.9, 1, len(_TITLES), shares_axes=False)
    colour = styles_for(["default"], ())["default"].colour
    for axis, (figure, title) in zip(axes, _TITLES.items(), strict=True):
        is_share = figure == "right"
        values = {model: 100 * value if is_share else value for model, value in bars(figure).items()}
        if is_share:
            constant = 100 * mean(largest_run().models[BASE], "constant")
            axis.axvline(constant, color="black", linestyle=":", linewidth=1)
            axis.set_xticks([constant], [f"most frequent answer: {constant:.0f}"])
        else:
            axis.set_xticks([])
        colours = [colour if model == OWN else FAINT for model in values]
        drawn = axis.barh(list(values), list(values.values()), color=colours)
        axis.bar_label(drawn, fmt=" %.1f" if is_share else " %.2f")
        axis.tick_params(labelleft=is_share)
        axis.invert_yaxis()
        axis.margins(x=0.2)
        axis.grid(visible=False)
        axis.set_title(title, fontsize=10)
    write_png(Plot("headline", "What a site gets", "", drawing), Path(picture))


if __name__ == "__main__":
    main(*sys.argv[1:])
