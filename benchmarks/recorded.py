"""The recorded baseline of `make bench`, and the detection of regressions. A regression is reported but never fails.

Ratios vary between machines and runs. A change counts only if the median is outside the recorded range and differs from
the recorded median by more than TOLERANCE.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path

from benchmarks.common.report import Figure
from benchmarks.common.turns import Median

RECORDED = Path(__file__).parent / "recorded.json"
TOLERANCE = 0.15

Recorded = Mapping[str, Median]  # by part and name


def worse(figures: Iterable[Figure], recorded: Recorded) -> list[str]:
    """Describe each figure that is worse than the baseline. Figures without a baseline are skipped."""
    said = []
    for figure in figures:
        before = recorded.get(_key(figure))
        if before is not None and _is_worse(figure, before):
            said.append(f"{figure.part}: {figure.name} is {figure.quantity}; recorded was {before:.3g}.")
    return said


def read(path: Path = RECORDED) -> Recorded:
    """Read the baseline, which is empty if the file does not exist."""
    if not path.exists():
        return {}
    content = json.loads(path.read_text(encoding="utf-8"))
    return {key: Median(**value) for key, value in content["figures"].items()}


def write(figures: Iterable[Figure], setting: Mapping[str, object], path: Path = RECORDED) -> None:
    """Record these figures with the date and machine of their part. Other parts keep their baseline."""
    measured = [figure for figure in figures if figure.is_measured]
    known = {**read(path), **{_key(figure): figure.value for figure in measured}}
    plain = {key: vars(value) for key, value in sorted(known.items())}
    settings = {**settings_of(path), **{figure.part: dict(setting) for figure in measured}}
    content = {"settings": dict(sorted(settings.items())), "figures": plain}
    path.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")


def settings_of(path: Path = RECORDED) -> dict[str, dict[str, object]]:
    """Return the date, machine and versions of each part's baseline."""
    if not path.exists():
        return {}
    return dict(json.loads(path.read_text(encoding="utf-8"))["settings"])


def _key(figure: Figure) -> str:
    return f"{figure.part}/{figure.name}"


def _is_worse(figure: Figure, before: Median) -> bool:
    """Compare in the direction of the goal. Without a goal, higher is better for ratios and other units are skipped."""
    if figure.goal is None and figure.unit != "x":
        return False
    now = figure.value.median
    if figure.goal is None or figure.goal.at_least:
        return now < before.low and now < before.median * (1 - TOLERANCE)
    return now > before.high and now > before.median * (1 + TOLERANCE)
