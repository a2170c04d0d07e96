"""Plot the energy of each rank partition over the rounds, from the results of `raflora demo`.

`python -m benchmarks.collapse_picture runs/demo/results.json docs/images/energy.png`

Each federation gets one panel of stacked shares. The file extension (png, svg) selects the format. The plot has an
opaque background, so that it is readable on light and dark pages.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.ticker import PercentFormatter

from raflora.simulation.report.plotting import FAINT, INK, PAPER, new_figure

TITLES = {
    "raflora": "raFLoRA: average over the sites that train a rank",
    "flexlora": "FlexLoRA: average over all sites",
}
# Viridis from its dark end: the even steps in lightness are distinguishable without color vision.
LOWEST_SHADE = 0.12
HIGHEST_SHADE = 0.95
WIDTH_INCHES = 9.0
HEIGHT_INCHES = 3.9
DOTS_PER_INCH = 160
LEAST_SHARE_WITH_A_NAME = 0.03
MANY_ROUNDS = 9  # from this many rounds on, one tick per round does not fit


@dataclass(frozen=True)
class Panel:
    """The energy shares of one federation."""

    title: str
    names: tuple[str, ...]  # of the partitions, lowest ranks first
    rounds: tuple[int, ...]
    shares: tuple[tuple[float, ...], ...]  # [partition][round], each round's sum is 1


def main(arguments: Sequence[str]) -> None:
    """Read the results, save the plot and print its path."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.collapse_picture")
    parser.add_argument("results", type=Path, help="results.json of `raflora demo`")
    parser.add_argument("picture", type=Path, help="the plot to write, .png or .svg")
    given = parser.parse_args(arguments)
    results = json.loads(given.results.read_text(encoding="utf-8"))
    given.picture.parent.mkdir(parents=True, exist_ok=True)
    ranks = ", ".join(str(site["rank"]) for site in results["sites"])
    caption = f"raflora demo: {len(results['sites'])} sites of ranks {ranks}, the same data and seed {results['seed']}"
    draw([panel_of(federation) for federation in results["federations"]], caption, given.picture)
    print(given.picture)


def panel_of(federation: dict[str, Any]) -> Panel:
    """Extract the data of one federation's panel."""
    rounds = federation["rounds"]
    partitions = rounds[0]["partitions"]
    return Panel(
        title=TITLES.get(federation["method"], federation["method"]),
        names=tuple(f"{p['low'] + 1}-{p['high']}" for p in partitions),
        rounds=tuple(each["round"] for each in rounds),
        shares=tuple(
            tuple(each["partitions"][index]["energy_share"] for each in rounds) for index in range(len(partitions))
        ),
    )


def draw(panels: Sequence[Panel], caption: str, path: Path) -> None:
    """Draw all panels side by side with a shared scale."""
    figure, axes = new_figure(WIDTH_INCHES, HEIGHT_INCHES, columns=len(panels))
    for axis, panel in zip(axes, panels, strict=True):
        _draw_panel(axis, panel)
    axes[0].set_ylabel("share of the energy")
    figure.suptitle("Energy of the global adapter, by rank partition", color=INK, fontsize=13, fontweight="bold")
    figure.supxlabel(caption, color=FAINT, fontsize=8)
    figure.savefig(path, dpi=DOTS_PER_INCH, facecolor=PAPER)


def _draw_panel(axis: Any, panel: Panel) -> None:
    shades = colormaps["viridis"](np.linspace(LOWEST_SHADE, HIGHEST_SHADE, len(panel.names)))
    axis.stackplot(panel.rounds, panel.shares, colors=shades, edgecolor=PAPER, linewidth=0.8)
    axis.set_xlim(panel.rounds[0], panel.rounds[-1])
    axis.set_ylim(0.0, 1.0)
    axis.yaxis.set_major_formatter(PercentFormatter(1.0))
    axis.set_xticks([number for number in panel.rounds if number % 2 == 0 or len(panel.rounds) < MANY_ROUNDS])
    axis.set_xlabel("round")
    axis.set_title(panel.title, fontsize=10.5, loc="left")
    axis.set_frame_on(False)
    _name_partitions(axis, panel)


def _name_partitions(axis: Any, panel: Panel) -> None:
    """Label each partition with its ranks and final share, unless it is thinner than a line of text."""
    below = 0.0
    for name, shares in zip(panel.names, panel.shares, strict=True):
        last = shares[-1]
        if last >= LEAST_SHARE_WITH_A_NAME:
            axis.annotate(
                f"ranks {name}: {last:.0%}",
                (panel.rounds[-1], below + last / 2),
                xytext=(6, 0),
                textcoords="offset points",
                va="center",
                fontsize=8,
                color=INK,
                annotation_clip=False,
            )
        below += last


if __name__ == "__main__":
    main(sys.argv[1:])
