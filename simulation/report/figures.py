"""An experiment's plots, as pure functions of its rows: accuracy, energy, the theorem's bound, traffic, client gains.

matplotlib is imported when the first plot is drawn. Each line is a mean over the finished seeds. With up to six arms, a
band spans the lowest to the highest seed. A run that diverged is drawn separately up to its last round, which is marked
with a cross.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from statistics import fmean
from typing import Any

from raflora.simulation.report.gains import accuracy_kept
from raflora.simulation.report.plotting import (
    FAINT,
    INK,
    Plot,
    Style,
    id_of,
    label_ends,
    new_figure,
    plain_numbers,
    set_round_axis,
    styles_for,
)
from raflora.simulation.report.summary import RunView, energy_above, views_of
from raflora.simulation.report.tables import MEBI
from raflora.simulation.results import WITHOUT_FEDERATION, GainRow, Results, RunKey, RunRow
from raflora.simulation.schedule import FINISHED

_WIDE = 7.6
_HIGH = 3.7
_PANELS_IN_A_ROW = 3
_MOST_BANDS = 6  # with more arms, the bands would hide the lines
_PANEL_HEIGHT = 2.15
_LEAST_ENERGY = 1e-8  # with float32 factors, a smaller share is noise
_LEAST_SHARE_WITH_A_NAME = 0.05
_LOWEST_TONE = 0.08  # skips the ends of the color map, which are hard to distinguish from black and white
_GAIN_PANELS_IN_A_ROW = 4
_PANEL_INCHES = 1.9
_POINTS = {"edgecolors": FAINT, "facecolors": "none", "s": 14, "linewidths": 0.8}


@dataclass(frozen=True)
class PlotData:
    """One stage's rows, grouped by arm and run, and each arm's line style."""

    arms: tuple[str, ...]
    styles: Mapping[str, Style]
    runs: Mapping[str, tuple[RunRow, ...]]
    views: Mapping[RunKey, RunView]

    @property
    def last_round(self) -> int:
        """The last round of the longest run."""
        return max((view.rounds[-1].round for view in self.views.values() if view.rounds), default=1)

    @property
    def has_bands(self) -> bool:
        """Whether there are few enough arms for their bands to be distinguishable."""
        return len(self.arms) <= _MOST_BANDS

    @property
    def merged(self) -> tuple[str, ...]:
        """The arms that have a global adapter."""
        return tuple(arm for arm in self.arms if self.runs[arm][0].method not in WITHOUT_FEDERATION)

    @property
    def mixed(self) -> tuple[str, ...]:
        """The federated arms whose clients have heterogeneous ranks."""
        return tuple(arm for arm in self.merged if self.runs[arm][0].smallest_rank < self.runs[arm][0].global_rank)


def draw_all(results: Results, arms: Sequence[str] = ()) -> tuple[Plot, ...]:
    """Draw every plot for which one stage has data. Raises ConfigError if matplotlib is not installed."""
    data = gather(results, arms)
    if not data.merged:
        return (accuracy_at_ranks(data),) if any(view.test for view in data.views.values()) else ()
    plots = [accuracy_over_rounds(data)]
    if data.mixed:
        plots += [energy_above_smallest(data), energy_per_partition(data)]
    plots += [accuracy_at_ranks(data), norm_over_rounds(data), accuracy_against_download(data)]
    if results.gains:
        plots.append(gains_over_local_only(results.gains, data.styles))
    return tuple(plots)


def gather(results: Results, arms: Sequence[str] = ()) -> PlotData:
    """Group one stage's rows for plotting. `arms` come first, and other arms follow in row order."""
    present = list(dict.fromkeys(run.key.arm for run in results.runs))
    ordered = tuple(dict.fromkeys([*(arm for arm in arms if arm in present), *present]))
    runs = {arm: tuple(run for run in results.runs if run.key.arm == arm) for arm in ordered}
    references = [arm for arm in ordered if runs[arm][0].smallest_rank == runs[arm][0].global_rank]
    return PlotData(ordered, styles_for(ordered, references), runs, views_of(results))


def accuracy_over_rounds(material: PlotData) -> Plot:
    """Plot the test accuracy at the global rank for every evaluated round."""
    figure, (axis,) = new_figure(_WIDE, _HIGH)

    def curve(run: RunRow) -> Mapping[float, float]:
        return {number: 100 * accuracy for number, accuracy in _full_rank(material, run).items()}

    ends = _curves(axis, material, material.merged, curve)
    set_round_axis(axis, material.last_round)
    axis.set_ylabel("test accuracy, %")
    label_ends(axis, ends)
    bands = "Band: lowest to highest seed." if material.has_bands else "Bands are omitted because there are many arms."
    caption = f"The global adapter at its full rank on the test split, mean over seeds. {bands}"
    return Plot("accuracy", "Accuracy over rounds", caption, figure)


def energy_above_smallest(material: PlotData) -> Plot:
    """Plot the share of energy above the smallest rank, and the theorem's bound for rank-agnostic averaging."""
    figure, (axis,) = new_figure(_WIDE, _HIGH)

    def curve(run: RunRow) -> Mapping[float, float]:
        by_round = material.views[run.key].above
        shares = {number: energy_above(rows, run.smallest_rank) for number, rows in by_round.items()}
        return {number: max(share, _LEAST_ENERGY) for number, share in shares.items()}

    ends = _curves(axis, material, material.mixed, curve)
    # The theorem applies to the first FlexLoRA arm with heterogeneous ranks.
    bounded = [arm for arm in material.mixed if material.runs[arm][0].method == "flexlora"][:1]
    for arm in bounded:
        bound = _bound(material, arm)
        axis.plot(
            list(bound), list(bound.values()), color=INK, linewidth=1.1, linestyle=(0, (4, 2)), gid=id_of("bound", arm)
        )
        visible = {number: value for number, value in bound.items() if value >= 10 * _LEAST_ENERGY}
        if visible:
            at = sorted(visible)[3 * len(visible) // 4]
            axis.annotate(
                rf"bound $C\,\gamma^t$ on {arm}",
                (at, visible[at]),
                xytext=(5, 2),
                textcoords="offset points",
                ha="left",
                va="bottom",
                color=INK,
                fontsize=8.5,
            )
    axis.set_yscale("log")
    lowest = min((y for line in axis.lines for y in line.get_ydata() if y > 0), default=_LEAST_ENERGY)
    axis.set_ylim(max(lowest / 2, _LEAST_ENERGY / 2), 1.5)
    set_round_axis(axis, material.last_round)
    axis.set_ylabel("energy above the smallest rank (log)")
    label_ends(axis, ends)
    smallest = sorted({material.runs[arm][0].smallest_rank for arm in material.mixed})
    ranks = ", ".join(map(str, smallest))
    of_rank = f"rank {ranks}" if len(smallest) == 1 else f"each arm's own smallest rank ({ranks})"
    caption = (
        f"Share of the global update's energy above {of_rank}, on a logarithmic scale; shares below "
        f"{_LEAST_ENERGY:g} are drawn at that value."
    )
    if bounded:
        caption += (
            f" Dashed: Theorem 4.4's bound C gamma^t on {', '.join(bounded)}, with C from its first round with nonzero "
            "energy and gamma from the distribution of ranks and the client sampling. The theorem ignores the energy "
            "that training adds in every round: where the curve is above the line, the bound overstates the collapse."
        )
    return Plot("energy-above", "Energy above the smallest rank, with the theorem's bound", caption, figure)


def energy_per_partition(material: PlotData) -> Plot:
    """Plot the stacked shares of energy per rank partition, with one panel per arm."""
    arms = material.mixed
    columns = min(_PANELS_IN_A_ROW, len(arms))
    rows = math.ceil(len(arms) / columns)
    width = _WIDE if columns > 1 else _WIDE / 1.6
    figure, axes = new_figure(width, _PANEL_HEIGHT * rows + 0.3, rows, columns)
    for axis, arm in zip(axes, arms, strict=False):
        _stack(axis, material, arm)
    for axis in axes[len(arms) :]:
        axis.set_visible(False)
    figure.supxlabel("round", color=INK, fontsize=9)
    figure.supylabel("share of energy, %", color=INK, fontsize=9)
    caption = (
        "The energy of the global update by rank, mean over seeds. The lowest ranks are darkest and at the bottom, "
        "and the same ranks have the same color in all panels. Bands that end at "
        f"{_LEAST_SHARE_WITH_A_NAME:.0%} or more are labeled. "
        "An arm whose upper bands vanish has lost what only its higher-rank clients could train."
    )
    return Plot("energy-partitions", "Energy per rank partition over rounds", caption, figure)


def accuracy_at_ranks(material: PlotData) -> Plot:
    """Plot the test accuracy of the final adapter, truncated to each client rank."""
    figure, (axis,) = new_figure(_WIDE, _HIGH)

    def curve(run: RunRow) -> Mapping[float, float]:
        return {rank: 100 * accuracy for rank, accuracy in material.views[run.key].final(run).items()}

    ranks = sorted({rank for view in material.views.values() for by_rank in view.test.values() for rank in by_rank})
    axis.set_xscale("log", base=2)
    ends = _curves(axis, material, material.arms, curve, marker="o", only_finished=True)
    axis.set_xticks(ranks, [str(rank) for rank in ranks])
    axis.minorticks_off()
    axis.set_xlabel("rank of the client's slice")
    axis.set_ylabel("test accuracy, %")
    label_ends(axis, ends)
    caption = (
        "Accuracy of the slice of the global adapter that a client of each rank receives after the last round. An arm "
        "in which all clients have the same rank is a single point."
    )
    return Plot("accuracy-ranks", "Accuracy at each client's rank", caption, figure)


def norm_over_rounds(material: PlotData) -> Plot:
    """Plot the Frobenius norm of the global update. Unbounded growth means that training diverges."""
    figure, (axis,) = new_figure(_WIDE, _HIGH)

    def curve(run: RunRow) -> Mapping[float, float]:
        return {row.round: row.norm for row in material.views[run.key].rounds if 0 < row.norm < math.inf}

    ends = _curves(axis, material, material.arms, curve)
    axis.set_yscale("log")
    plain_numbers(axis.yaxis)
    set_round_axis(axis, material.last_round)
    axis.set_ylabel("norm of the global update (log)")
    label_ends(axis, ends)
    caption = (
        "A norm that keeps doubling while the loss rises indicates divergence. A cross marks where a run could "
        "not publish another round."
    )
    return Plot("norm", "Norm of the global update", caption, figure)


def accuracy_against_download(material: PlotData) -> Plot:
    """Plot accuracy against the cumulative download of all clients."""
    figure, (axis,) = new_figure(_WIDE, _HIGH)

    def curve(run: RunRow) -> Mapping[float, float]:
        sent = accumulate(row.download_bytes for row in material.views[run.key].rounds)
        numbers = (row.round for row in material.views[run.key].rounds)
        so_far: dict[float, int] = dict(zip(numbers, sent, strict=True))
        return {number: so_far[number] / MEBI for number in _full_rank(material, run) if so_far.get(number, 0) > 0}

    ends = []
    for arm in material.arms:
        spent = _means([curve(run) for run in _finished(material, arm)])
        reached = _means([_full_rank(material, run) for run in _finished(material, arm)])
        shared = sorted(set(spent) & set(reached))
        if shared:
            style = material.styles[arm]
            xs = [spent[number] for number in shared]
            ys = [100 * reached[number] for number in shared]
            axis.plot(xs, ys, **style.line, gid=id_of("line", arm))
            axis.plot(xs[-1:], ys[-1:], color=style.colour, marker="o", markersize=4)
            ends.append((xs[-1], ys[-1], arm, style))
    axis.set_xscale("log")
    plain_numbers(axis.xaxis)
    axis.set_xlabel("downloaded by all clients so far, MiB (log)")
    axis.set_ylabel("test accuracy, %")
    label_ends(axis, ends)
    caption = "Accuracy against communication cost: mean over seeds, one point per evaluation. Upper left is better."
    return Plot("accuracy-download", "Accuracy against download", caption, figure)


Curve = Callable[[RunRow], Mapping[float, float]]


def _curves(
    axis: Any, data: PlotData, arms: Iterable[str], curve: Curve, *, marker: str = "", only_finished: bool = False
) -> list[tuple[float, float, str, Style]]:
    """Draw a line and a band for every arm, and return the end points of the lines."""
    ends = []
    for arm in arms:
        style = data.styles[arm]
        finished = [found for run in _finished(data, arm) if (found := curve(run))]
        means = _means(finished)
        xs = sorted(means)
        if xs:
            single = {"marker": marker or "o", "markersize": 4} if marker or len(xs) == 1 else {}
            ys = [means[x] for x in xs]
            axis.plot(xs, ys, gid=id_of("line", arm), **style.line, **single)
            if len(finished) > 1 and data.has_bands:
                low = [min(found[x] for found in finished if x in found) for x in xs]
                high = [max(found[x] for found in finished if x in found) for x in xs]
                axis.fill_between(xs, low, high, color=style.colour, alpha=0.16, linewidth=0)
            ends.append((xs[-1], ys[-1], arm, style))
        lost = [] if only_finished else [run for run in data.runs[arm] if run.status != FINISHED]
        for run in lost:
            found = curve(run)
            xs = sorted(found)
            if xs:
                thin = replace(style, width=0.9)
                axis.plot(xs, [found[x] for x in xs], **thin.line, gid=id_of("lost", arm, run.key.seed))
                axis.plot(xs[-1:], [found[xs[-1]]], color=style.colour, marker="x", markersize=6, markeredgewidth=1.6)
        if lost and not finished and (found := curve(lost[0])):
            ends.append((max(found), found[max(found)], f"{arm} ({lost[0].status.partition(':')[0]})", style))
    return ends


def _stack(axis: Any, data: PlotData, arm: str) -> None:
    from matplotlib import colormaps  # noqa: PLC0415 - optional dependency

    shares: dict[tuple[int, int], dict[int, list[float]]] = {}
    for run in _finished(data, arm) or data.runs[arm]:
        for row in chain.from_iterable(data.views[run.key].above.values()):
            shares.setdefault((row.low, row.high), {}).setdefault(row.round, []).append(100 * row.energy_share)
    axis.set_title(arm, color=INK, fontsize=9, loc="left")
    if not shares:
        return
    bands = sorted(shares)
    # A rank index has the same color in every panel, regardless of the arm's rank levels.
    highest = max(run.global_rank for of_arm in data.runs.values() for run in of_arm)
    rounds = sorted(set.intersection(*(set(shares[band]) for band in bands)))
    heights = [[fmean(shares[band][number]) for number in rounds] for band in bands]
    places = [math.log2(high) / max(1.0, math.log2(highest)) for _, high in bands]
    tones = [_LOWEST_TONE + (1 - 2 * _LOWEST_TONE) * place for place in places]
    colours = [colormaps["viridis"](tone) for tone in tones]
    axis.stackplot(rounds, heights, colors=colours, linewidth=0)
    set_round_axis(axis, data.last_round)
    axis.set_xlabel("")
    axis.set_ylim(0, 100)
    floor = 0.0
    for band, tone, height in zip(bands, tones, heights, strict=True):
        if height[-1] >= 100 * _LEAST_SHARE_WITH_A_NAME:
            name = f"{band[0] + 1}–{band[1]}"  # noqa: RUF001 - an en dash denotes a range
            ink = "#fefefe" if tone < 0.55 else "#101010"
            axis.annotate(
                name,
                (rounds[-1], floor + height[-1] / 2),
                xytext=(-5, 0),
                textcoords="offset points",
                ha="right",
                va="center",
                fontsize=7.5,
                color=ink,
            )
        floor += height[-1]


def _bound(data: PlotData, arm: str) -> Mapping[int, float]:
    """Return C gamma^t per round, with t counted from the first round. C and gamma are means over the seeds."""
    runs = [run for run in data.runs[arm] if math.isfinite(run.initial_energy_ratio)]
    numbers = sorted({row.round for run in runs for row in data.views[run.key].rounds})
    if not numbers:
        return {}
    first = fmean(run.initial_energy_ratio for run in runs)
    factor = fmean(run.forecast_factor for run in runs)
    bound = {number: first * factor ** (number - numbers[0]) for number in numbers}
    return {number: value for number, value in bound.items() if value >= _LEAST_ENERGY}


def _full_rank(data: PlotData, run: RunRow) -> Mapping[float, float]:
    found = data.views[run.key].test
    return {number: by_rank[run.global_rank] for number, by_rank in found.items() if run.global_rank in by_rank}


def _finished(data: PlotData, arm: str) -> tuple[RunRow, ...]:
    return tuple(run for run in data.runs[arm] if run.status == FINISHED)


def _means(curves: Sequence[Mapping[float, float]]) -> dict[float, float]:
    """Return, for each x, the mean of the curves that have a value at x."""
    places = {x for curve in curves for x in curve}
    return {x: fmean(curve[x] for curve in curves if x in curve) for x in sorted(places)}


def gains_over_local_only(rows: Sequence[GainRow], styles: Mapping[str, Style]) -> Plot:
    """Plot each client's accuracy against its local-only accuracy, with one panel per arm."""
    by_arm = {arm: [row for row in rows if row.key.arm == arm and math.isfinite(row.alone)] for arm in styles}
    by_arm = {arm: of_arm for arm, of_arm in by_arm.items() if of_arm}
    columns = max(1, min(_GAIN_PANELS_IN_A_ROW, len(by_arm)))
    lines = max(1, math.ceil(len(by_arm) / columns))
    figure, axes = new_figure(_PANEL_INCHES * columns + 0.5, _PANEL_INCHES * lines + 0.5, lines, columns)
    lowest = min((100 * min(row.alone, row.together) for of_arm in by_arm.values() for row in of_arm), default=0.0)
    for axis, (arm, of_arm) in zip(axes, by_arm.items(), strict=False):
        alone = [100 * row.alone for row in of_arm]
        axis.plot([lowest, 100], [lowest, 100], color=FAINT, linewidth=0.8)
        axis.scatter(alone, [100 * row.together for row in of_arm], gid=id_of("together", arm), **_POINTS)
        kept = [100 * accuracy_kept(row) for row in of_arm]
        axis.scatter(alone, kept, color=styles[arm].colour, s=14, linewidths=0, gid=id_of("kept", arm))
        axis.set_title(arm, color=INK, fontsize=9, loc="left")
        axis.set_aspect("equal")
    for axis in axes[len(by_arm) :]:
        axis.set_visible(False)
    figure.supxlabel("local-only, %", color=INK, fontsize=9)
    figure.supylabel("with the federation, %", color=INK, fontsize=9)
    caption = (
        "One point per client and seed, on the client's own test split. Above the line, the federation beats "
        "local-only training. Rings: the global adapter; dots: the adapter that the client selects after "
        "personalization."
    )
    return Plot("gains", "Gain per client over local-only training", caption, figure)
