"""Plot the published results: `python -m benchmarks.yardstick.plot docs/images/headline.png`."""

import sys
from pathlib import Path
from statistics import fmean

from benchmarks.yardstick.tables import HEADLINE, compared_tasks, mean_right, reported, rows_in
from raflora.simulation.report.plotting import FAINT, INK, Plot, new_figure, styles_for, write_png


def main(file: str) -> None:
    """Draw the means as bars, and the range of several seeds as a line."""
    rows = rows_in()
    tasks = compared_tasks(rows)
    drawing, axes = new_figure(9.0, 2.4, 1, len(tasks), shares_axes=False)
    colour = styles_for(["default"], ())["default"].colour
    for panel, (axis, task) in enumerate(zip(axes, tasks, strict=True)):
        for place, (kind, layout) in enumerate(HEADLINE.values()):
            seeds = [100 * mean_right(row) for row in reported(rows, task, kind, layout)]
            axis.barh(place, fmean(seeds), color=colour if kind == "default" else FAINT)
            axis.hlines(place, min(seeds), max(seeds), color=INK)
            axis.text(max(seeds), place, f" {fmean(seeds):.0f}", verticalalignment="center")
        axis.set_yticks(range(len(HEADLINE)), HEADLINE)
        axis.tick_params(labelleft=not panel)
        axis.set(xlim=(0, 110), xticks=[])
        axis.invert_yaxis()
        axis.grid(visible=False)
        axis.set_title(f"{task}\n(% right)", fontsize=10)
    write_png(Plot("headline", "Right answers", "", drawing), Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
