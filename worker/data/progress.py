"""Log lines with the progress and the time left of a long pass over a site's records."""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sized

from raflora.common.text.durations import approximate_duration

_FIRST_SECONDS = 3.0
_LONGEST_SECONDS = 30.0

progress_log = logging.getLogger(__name__)  # it has its own level, because joining shows no other log lines


def with_progress[Item](
    records: Iterable[Item],
    doing: str,
    now: Callable[[], float] = time.monotonic,
    *,
    total: int | None = None,
    unit: str = "records",
) -> Iterator[Item]:
    """Yield the records, and log at growing intervals how many are done."""
    total = len(records) if isinstance(records, Sized) else total
    began_at = now()
    due_seconds = _FIRST_SECONDS
    for done, record in enumerate(records, start=1):
        yield record
        if (seconds := now() - began_at) < due_seconds:
            continue
        due_seconds = seconds + min(seconds, _LONGEST_SECONDS)
        if total is not None:
            left = approximate_duration(seconds / done * (total - done))
            progress_log.info(f"{doing}: {done:,} of {total:,} {unit}, {left} left")
        else:
            progress_log.info(f"{doing}: {done:,} {unit}")
