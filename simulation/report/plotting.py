"""Generic matplotlib utilities: colors, line labels, and SVG for embedding in an HTML page.

Only the object-oriented interface is used, not pyplot, so no global state is left behind and no window is opened.
"""

import io
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError

# These colors are replaced by the page's CSS variables when a plot is embedded in the page.
INK = "#24292f"
FAINT = "#6e7782"
HAIRLINE = "#d8dee5"
PAPER = "#ffffff"
_PAGE_COLOURS = {INK: "var(--ink)", FAINT: "var(--faint)", HAIRLINE: "var(--line)", PAPER: "var(--paper)"}

# The colorblind-safe Okabe-Ito palette, without yellow and black, which each vanish on one of the two backgrounds.
# When the colors run out, the dash pattern changes.
_COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
_DASHES: tuple[Any, ...] = ("solid", (0, (5, 1.5)), (0, (1.5, 1.2)))
_REFERENCE_COLOUR = "#8a8f98"
_REFERENCE_DASHES: tuple[Any, ...] = ((0, (1, 1.5)), (0, (6, 2, 1, 2)), (0, (8, 3)))

_FONT_SIZE = 9.0
PNG_SOFTWARE = "raflora, with Matplotlib"  # tells the plots from other pictures, which must not be replaced
_DOTS_PER_INCH = 160
_LEFT_HALF = 0.5  # as a fraction of the axis width
_LABEL_GAP = 0.058  # as a fraction of the axis height; labels closer than this overlap


@dataclass(frozen=True)
class Style:
    """The line style of one arm, which is the same in every plot."""

    colour: str
    dashes: Any
    width: float = 1.8

    @property
    def line(self) -> dict[str, Any]:
        """The arguments with which matplotlib draws the line."""
        return {"color": self.colour, "linestyle": self.dashes, "linewidth": self.width}


@dataclass(frozen=True)
class Plot:
    """A matplotlib figure with its title and caption."""

    name: str  # used for its file name and its anchor in the page
    title: str
    caption: str
    figure: Any  # matplotlib's Figure


def styles_for(arms: Sequence[str], references: Sequence[str]) -> Mapping[str, Style]:
    """Return one style per arm: colors for the compared arms, and gray for references."""
    styles = {}
    compared = [arm for arm in arms if arm not in references]
    for index, arm in enumerate(compared):
        turn, colour = divmod(index, len(_COLOURS))
        styles[arm] = Style(_COLOURS[colour], _DASHES[turn % len(_DASHES)])
    for index, arm in enumerate(references):
        styles[arm] = Style(_REFERENCE_COLOUR, _REFERENCE_DASHES[index % len(_REFERENCE_DASHES)], 1.4)
    return styles


def new_figure(
    width_inches: float, height_inches: float, rows: int = 1, columns: int = 1, *, shares_axes: bool = True
) -> tuple[Any, Sequence[Any]]:
    """Create a figure and return it with its axes in reading order. Raises ConfigError without matplotlib."""
    try:
        from matplotlib.figure import Figure  # noqa: PLC0415 - optional dependency
        from matplotlib.layout_engine import ConstrainedLayoutEngine  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise ConfigError(f'plots need {error.name}: pip install "raflora[science]"') from None
    figure = Figure(figsize=(width_inches, height_inches), layout=ConstrainedLayoutEngine(w_pad=0.06, h_pad=0.06))
    grid = figure.subplots(rows, columns, squeeze=False, sharex=shares_axes, sharey=shares_axes)
    axes = [axis for row in grid for axis in row]
    for axis in axes:
        _plain(axis)
    return figure, axes


def set_round_axis(axis: Any, last_round: int) -> None:
    """Make the x-axis show the rounds, from the first to the last, with integer ticks."""
    from matplotlib.ticker import MaxNLocator  # noqa: PLC0415

    axis.set_xlim(1, max(2, last_round))
    axis.xaxis.set_major_locator(MaxNLocator(integer=True, nbins="auto", min_n_ticks=2))
    axis.set_xlabel("round")


def plain_numbers(axis: Any) -> None:
    """Label a logarithmic axis (axis.xaxis or axis.yaxis) with 0.1, 1, 20 instead of powers of ten."""
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter  # noqa: PLC0415

    axis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0), numticks=12))
    axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axis.set_minor_formatter(NullFormatter())


def label_ends(axis: Any, ends: Sequence[tuple[float, float, str, Style]]) -> None:
    """Label each line at its end point, given as (x, y, name, style), and move overlapping labels apart.

    A line that ends in the left half is labeled in place, because a leader across the plot would look like data.
    """
    places = [axis.transAxes.inverted().transform(axis.transData.transform((x, y))) for x, y, _, _ in ends]
    for (x, y, name, _), place in zip(ends, places, strict=True):
        if place[0] < _LEFT_HALF:
            offset = {"xytext": (7, 0), "textcoords": "offset points"}
            axis.annotate(name, (x, y), va="center", color=INK, fontsize=_FONT_SIZE - 0.5, **offset)
    at_edge = sorted((float(place[1]), index) for index, place in enumerate(places) if place[0] >= _LEFT_HALF)
    for (_, index), height in zip(at_edge, _apart([height for height, _ in at_edge]), strict=True):
        x, y, name, style = ends[index]
        # Start at the middle of the label's left edge; a leader from its center would cross the text.
        leader = {"arrowstyle": "-", "color": style.colour, "linewidth": 0.6, "linestyle": ":", "relpos": (0.0, 0.5)}
        axis.annotate(
            name,
            (x, y),
            xytext=(1.03, height),
            textcoords="axes fraction",
            va="center",
            color=INK,
            fontsize=_FONT_SIZE - 0.5,
            arrowprops={**leader, "shrinkA": 1, "shrinkB": 2},
            annotation_clip=False,
        )


def id_of(kind: str, arm: str, seed: int | None = None) -> str:
    """Return a unique SVG id, without spaces, for a line in a plot."""
    name = f"{kind}-{arm.replace(' ', ':')}"  # no arm's name has a colon
    return name if seed is None else f"{name}:{seed}"


def svg_of(picture: Plot) -> str:
    """Return the plot as a standalone SVG document. The first rendering of equal rows gives identical text."""
    buffer = io.StringIO()
    with _reproducible(picture.name):
        nothing = {"Date": None, "Creator": None, "Format": None, "Type": None}
        picture.figure.savefig(buffer, format="svg", facecolor=PAPER, metadata=nothing)
    return buffer.getvalue()


def inline_svg(picture: Plot, prefix: str) -> str:
    """Return the plot as inline SVG, with prefixed ids and the page's colors."""
    svg = svg_of(picture)
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r"<metadata>.*?</metadata>", "", svg, flags=re.DOTALL)
    svg = re.sub(r'\sxmlns(:\w+)?="[^"]*"', "", svg).replace("xlink:href=", "href=")
    svg = re.sub(r'\bid="', f'id="{prefix}-', svg)
    svg = re.sub(r'href="#', f'href="#{prefix}-', svg)
    svg = svg.replace("url(#", f"url(#{prefix}-")
    for colour, variable in _PAGE_COLOURS.items():
        svg = svg.replace(colour, variable)
    # The page sets the size, and screen readers announce the title.
    svg = re.sub(
        r'(<svg[^>]*?) width="[^"]*"', r"\1", re.sub(r'(<svg[^>]*?) height="[^"]*"', r"\1", svg, count=1), count=1
    )
    return svg.replace("<svg", f'<svg role="img" aria-label="{picture.title}"', 1)


def write_png(picture: Plot, path: Path) -> None:
    """Write the plot as a PNG file with a white background."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with _reproducible(picture.name):
        picture.figure.savefig(
            path, format="png", dpi=_DOTS_PER_INCH, facecolor=PAPER, metadata={"Software": PNG_SOFTWARE}
        )


def _reproducible(salt: str) -> Any:
    import matplotlib  # noqa: PLC0415

    return matplotlib.rc_context({"svg.hashsalt": salt, "svg.fonttype": "none", "font.size": _FONT_SIZE})


def _plain(axis: Any) -> None:
    """Apply a minimal style: two spines and a faint grid."""
    axis.set_facecolor("none")
    for side in ("top", "right"):
        axis.spines[side].set_visible(False)
    for side in ("left", "bottom"):
        axis.spines[side].set_color(FAINT)
    axis.tick_params(colors=FAINT, labelcolor=INK, labelsize=_FONT_SIZE - 0.5, which="both")
    axis.grid(visible=True, color=HAIRLINE, linewidth=0.6)
    axis.set_axisbelow(True)
    for label in (axis.xaxis.label, axis.yaxis.label, axis.title):
        label.set_color(INK)
        label.set_fontsize(_FONT_SIZE)


def _apart(heights: Sequence[float]) -> list[float]:
    """Move ascending heights as little as needed to keep the minimum gap, staying inside the axis if possible."""
    moved: list[float] = []
    for height in heights:
        moved.append(max(height, moved[-1] + _LABEL_GAP) if moved else max(height, 0.0))
    top = 1.0
    for index in range(len(moved) - 1, -1, -1):
        moved[index] = min(moved[index], top)
        top = moved[index] - _LABEL_GAP
    return moved
