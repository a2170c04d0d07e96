"""Plot the results of data_sizes.py: `python -m benchmarks.headline_picture docs/images/headline.png`."""

import json
import sys
from pathlib import Path

from raflora.simulation.report.plotting import FAINT, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results/data-sizes.jsonl"
TITLES = {
    "alone": "Each site alone",
    "fedavg": "FedAvg at the smallest rank",
    "recipe-4": "raFLoRA, recipe 4",
    "recipe-5": "raFLoRA, default",
    "pooled": "Pooled training",
}

Setting = tuple[int, str, str, tuple[int, ...]]  # the records, the model, the source and the sites' ranks


def losses_by_setting() -> dict[Setting, dict[str, float]]:
    """Return the test loss of each kind of arm. A baseline has the learning rate with the lowest validation loss."""
    rows = map(json.loads, RESULTS.read_text(encoding="utf-8").splitlines())
    found: dict[Setting, dict[str, float]] = {}
    for row in sorted(rows, key=lambda row: row["validation"]):
        kind = row["arm"] if row["arm"].startswith("recipe") else row["arm"].split()[0]
        setting = row["records"], row["model"], row["source"], tuple(row["ranks"])
        found.setdefault(setting, {}).setdefault(kind, row["test"])
    pooled = {setting[:-1]: losses["pooled"] for setting, losses in found.items() if "pooled" in losses}
    for setting, losses in found.items():
        if setting[:-1] in pooled:  # it does not depend on the sites' ranks
            losses.setdefault("pooled", pooled[setting[:-1]])
    return found


def main(picture: str) -> None:
    """Draw the largest setting in which every kind of arm has run."""
    complete = {setting: losses for setting, losses in losses_by_setting().items() if losses.keys() >= TITLES.keys()}
    records, model, *_ = setting = max(complete)
    figure, (axis,) = new_figure(7.0, 2.2)
    colour = styles_for(["default"], ())["default"].colour
    colours = [colour if kind == "recipe-5" else FAINT for kind in TITLES]
    bars = axis.barh(list(TITLES.values()), [complete[setting][kind] for kind in TITLES], color=colours)
    axis.bar_label(bars, fmt=" %.2f")
    axis.invert_yaxis()
    axis.margins(x=0.1)
    axis.grid(visible=False)
    axis.set(title=f"Test loss of {Path(model).name} on {records:,} records (lower is better)")
    write_png(Plot("headline", "The recipes beside their alternatives", "", figure), Path(picture))


if __name__ == "__main__":
    main(*sys.argv[1:])
