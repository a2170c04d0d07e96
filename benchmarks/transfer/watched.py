"""A real coordinator that measures its event loop lag: `python -m benchmarks.transfer.watched OUT SETTINGS`.

The command runs `raflora coordinator` with an additional task that sleeps for a few milliseconds at a time and records
how late it wakes up. The largest lag of every 0.1 s window is appended to the file OUT.
"""

import asyncio
import sys
import time
from pathlib import Path

from raflora.cli.run.coordinator import coordinator

NAP_SECONDS = 0.002
_WINDOW_SECONDS = 0.1


async def watch(out: Path) -> None:
    """Append one line per window until canceled: its end on the monotonic clock and its largest lag, in seconds."""
    loop = asyncio.get_running_loop()
    with out.open("w", buffering=1) as file:
        while True:
            ends_at = loop.time() + _WINDOW_SECONDS
            worst = 0.0
            while loop.time() < ends_at:
                due = loop.time() + NAP_SECONDS
                await asyncio.sleep(NAP_SECONDS)
                worst = max(worst, loop.time() - due)
            file.write(f"{time.monotonic():.3f} {worst:.6f}\n")


def lateness(out: Path, since: float, until: float) -> list[float]:
    """Return the largest lag of every window between two times, in milliseconds."""
    lines = [line.split() for line in out.read_text().splitlines()]
    return [1000 * float(line[1]) for line in lines if len(line) == 2 and since <= float(line[0]) <= until]


async def _run(out: Path, settings: Path) -> None:
    watching = asyncio.create_task(watch(out))
    try:
        await coordinator(config=settings)
    finally:
        watching.cancel()


if __name__ == "__main__":
    asyncio.run(_run(Path(sys.argv[1]), Path(sys.argv[2])))
