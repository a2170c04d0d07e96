"""Plot the default beside pooled training: `python -m benchmarks.headline_picture docs/images/headline.png`.

The figures come from the CSV files in docs/results. An experiment without both arms is left out.
"""

import csv
import sys
from pathlib import Path

from raflora.simulation.report.plotting import FAINT, Plot, new_figure, styles_for, write_png

RESULTS = Path(__file__).resolve().parent.parent / "docs/results"
FILES = ("classifiers.csv", "language.csv", "vision.csv")
TITLES = {
    "classifiers-reviews": "MiniLM, reviews",
    "classifiers-genes": "MiniLM, gene NER",
    "classifiers-pacs": "DINOv2, PACS",
    "language-medquad-400": "DistilGPT2, 400 MedQuAD",
    "language-medquad-2000": "DistilGPT2, 2,000 MedQuAD",
    "language-e2e-400": "DistilGPT2, 400 E2E",
    "language-e2e-2000": "DistilGPT2, 2,000 E2E",
    "language-snips": "SmolLM2, SNIPS",
    "vision-pacs": "SmolVLM, PACS",
}
PANELS = {
    "score_over_pooled": "Test score / pooled (higher is better)",
    "loss_over_pooled": "Test loss / pooled (lower is better)",
}


def default_rows() -> list[dict[str, str]]:
    """Return the default's row of each experiment that has a pooled reference."""
    rows: list[dict[str, str]] = []
    for name in FILES:
        lines = (RESULTS / name).read_text(encoding="utf-8").splitlines()
        rows += csv.DictReader(line for line in lines if not line.startswith("#"))
    return [row for row in rows if row["arm"] == "default" and row["loss_over_pooled"]]


def main(picture: str) -> None:
    """Draw one point for each experiment and ratio."""
    rows = default_rows()
    figure, axes = new_figure(8.4, 3.2, columns=len(PANELS), shares_axes=False)
    colour = styles_for(["default"], ())["default"].colour
    for axis, (column, title) in zip(axes, PANELS.items(), strict=True):
        axis.axvline(1.0, color=FAINT)
        for height, row in enumerate(rows):
            if row[column]:
                ratio = float(row[column])
                axis.plot([1.0, ratio], [height, height], color=colour, marker="o", markevery=[1])
                side = "right" if ratio < 1 else "left"
                axis.text(ratio, height, f"  {ratio:.2f}  ", ha=side, va="center", fontsize=8)
        axis.margins(x=0.15)
        axis.set(title=title, ylim=(len(rows) - 0.5, -0.7))
        axis.set_yticks(range(len(rows)), [TITLES[row["experiment"]] for row in rows])
        axis.label_outer()
    write_png(Plot("headline", "The default beside pooled training", "", figure), Path(picture))


if __name__ == "__main__":
    main(*sys.argv[1:])
