"""Plot the measured (dots) and predicted (lines) 1 - rho over the rounds, within and beyond the theorem's assumptions.

The plot has an opaque background, so that it is readable on light and dark pages.
"""

from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from benchmarks.theorem.algebra import SMALLEST, share_above
from benchmarks.theorem.tables import Findings
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.simulation.report.plotting import FAINT, HAIRLINE, INK, PAPER

# Viridis: the even steps in lightness are distinguishable without color vision.
COLOURS = {"raflora": "#414487", "flexlora": "#22a884", "fedit": "#b8a40a"}
NAMES = {"raflora": "raFLoRA", "flexlora": "FlexLoRA", "fedit": "FedIT, zero-padded"}
WIDTH_INCHES = 11.0
HEIGHT_INCHES = 3.9
DOTS_PER_INCH = 110
ROUNDS_SHOWN = 50
# Of the logarithmic axis.
LEAST_SHARE = 1e-5
MOST = 12.0


def draw(findings: Findings, path: Path) -> None:
    """Draw three panels with a shared scale: full participation, sampled clients, and clients that add signal."""
    figure = Figure(figsize=(WIDTH_INCHES, HEIGHT_INCHES), layout="constrained", facecolor=PAPER)
    axes = figure.subplots(1, 3, sharey=True)
    for axis, draw_panel in zip(axes, (_draw_all_clients, _draw_sampled, _draw_regimes), strict=True):
        draw_panel(axis, findings)
        _dress(axis)
    axes[0].set_ylabel("1 - rho: energy above rank 8", color=INK)
    figure.suptitle("Rank collapse: measured (dots) and predicted (lines)", color=INK, fontsize=13, fontweight="bold")
    figure.savefig(path, dpi=DOTS_PER_INCH)


def _draw_all_clients(axis: Any, findings: Findings) -> None:
    for case in findings.cases:
        if case.spectrum == "flat" and case.growth.low == case.growth.high == 1.0:
            colour = COLOURS[case.method]
            _dots(axis, share_above(case.measured), colour, NAMES[case.method])
            axis.plot(share_above(case.exact), color=colour, linewidth=1)
            if case.method != "raflora":
                axis.plot(case.bound, color=colour, linewidth=1, linestyle="--")
    axis.plot([], [], color=FAINT, linestyle="--", linewidth=1, label="the bound C gamma^t")
    axis.set_title("All 10 clients, no training", color=INK, fontsize=10.5, loc="left")


def _draw_sampled(axis: Any, findings: Findings) -> None:
    drawn = findings.sampling
    rounds = np.arange(drawn.average.shape[1])
    start = drawn.average[0, 0]
    left = drawn.average[:, :, SMALLEST:].sum(axis=2) / start[SMALLEST:].sum()
    axis.fill_between(rounds, left.min(axis=0), left.max(axis=0), color=COLOURS["flexlora"], alpha=0.2, linewidth=0)
    expected = (drawn.squares[SMALLEST:] ** rounds[:, None] * start[SMALLEST:]).sum(axis=1) / start[SMALLEST:].sum()
    _dots(axis, drawn.carried[:, :, -1].mean(axis=0) / start[-1], COLOURS["raflora"], "raFLoRA with carry, ranks 49-64")
    axis.plot(rounds, np.ones(len(rounds)), color=COLOURS["raflora"], linewidth=1)
    _dots(axis, drawn.zeroed[:, :, -1].mean(axis=0) / start[-1], COLOURS["fedit"], "the same with zeroing")
    axis.plot(rounds, (1.0 - drawn.absence[-1]) ** rounds, color=COLOURS["fedit"], linewidth=1)
    _dots(axis, left.mean(axis=0), COLOURS["flexlora"], "FlexLoRA, ranks 9-64; all seeds shaded")
    axis.plot(rounds, expected, color=COLOURS["flexlora"], linewidth=1)
    axis.set_title(f"10 of 100 drawn, {len(left)} seeds: energy left", color=INK, fontsize=10.5, loc="left")


def _draw_regimes(axis: Any, findings: Findings) -> None:
    regimes = [regime for regime in findings.regimes if regime.method == "flexlora"]
    for regime, colour in zip(regimes, COLOURS.values(), strict=False):
        _dots(axis, share_above(regime.measured)[:ROUNDS_SHOWN], colour, f"{regime.name} a round", every=3)
        axis.plot(share_above(regime.exact)[:ROUNDS_SHOWN], color=colour, linewidth=1)
    axis.plot(regimes[0].bound[:ROUNDS_SHOWN], color=FAINT, linestyle="--", linewidth=1, label="the theorem's bound")
    axis.set_title("FlexLoRA, clients that add signal", color=INK, fontsize=10.5, loc="left")


def _dots(axis: Any, values: Matrix, colour: str, label: str, every: int = 1) -> None:
    rounds = np.arange(0, len(values), every)
    axis.plot(rounds, values[rounds], "o", color=colour, markersize=4, label=label)


def _dress(axis: Any) -> None:
    axis.set_yscale("log")
    axis.set_ylim(LEAST_SHARE, MOST)
    axis.set_xlabel("round", color=INK)
    axis.tick_params(colors=FAINT, length=0, which="both")
    axis.grid(axis="y", color=HAIRLINE, linewidth=0.6)
    axis.set_axisbelow(True)
    for spine in axis.spines.values():
        spine.set_visible(False)
    axis.legend(fontsize=8, frameon=False, labelcolor=INK, loc="lower left")
