"""Show the timeline of one raFLoRA round: `python -m benchmarks.rounds.timeline [CASE]`.

CASE is empty, smallest, 10mb or 50mb. After a few rounds, the command prints the start, duration and process of each
step in the last round. Steps overlap and can wait for each other, so their durations do not add up to the round.
Tracing also adds a small overhead.
"""

import argparse
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.rounds.cases import SIZES
from benchmarks.rounds.ours import our_rounds
from benchmarks.rounds.spans import Span, spans_in

_TURNS = 6
_BAR_CHARS = 60
_FSYNC = "fsync"


def timeline(case: str, turns: int = _TURNS) -> list[Span]:
    """Return the last round's span, followed by its steps in order of their start."""
    with tempfile.TemporaryDirectory(prefix="raflora-timeline-") as folder:
        with our_rounds(Path(folder) / "federation", SIZES[case].kind, spans=Path(folder)) as ours:
            for _ in range(turns):
                ours.turn()
        spans = [span for process in ("workers", "coordinator") for span in spans_in(Path(folder) / process)]
    last = max((span for span in spans if span.name == "round"), key=lambda span: span.begun)
    within = [span for span in spans if last.begun <= span.ended and span.begun <= last.ended]
    return sorted(within, key=lambda span: (span is not last, span.begun))


def show(spans: Sequence[Span]) -> str:
    """Render one line with a bar per step, and the number and duration of the fsync calls."""
    whole = spans[0]
    scale = _BAR_CHARS / (whole.ended - whole.begun)
    told = []
    for span in (span for span in spans if span.name != _FSYNC):
        begun, ended = (min(max(0, round((t - whole.begun) * scale)), _BAR_CHARS) for t in (span.begun, span.ended))
        bar = (" " * begun + "#" * max(1, ended - begun)).ljust(_BAR_CHARS)
        at = 1000 * (span.begun - whole.begun)
        took = 1000 * (span.ended - span.begun)
        told.append(f"{at:8.1f} ms {took:8.1f} ms  {span.process:11}  {span.name:16}  |{bar}|")
    synced = [span.ended - span.begun for span in spans if span.name == _FSYNC]
    return "\n".join([*told, f"{len(synced)} fsyncs of the coordinator, {1000 * sum(synced):.1f} ms together"])


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the rounds and print the timeline."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rounds.timeline", description=__doc__)
    parser.add_argument("case", nargs="?", choices=list(SIZES), default="10mb")
    print(show(timeline(parser.parse_args(arguments).case)))


if __name__ == "__main__":
    main()
