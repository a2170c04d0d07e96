"""Log lines with the progress of a model's download. A trainer has no terminal for the library's own bars."""

import logging
import time
from collections.abc import Callable
from typing import Any

from huggingface_hub.utils.tqdm import tqdm

from raflora.common.text.formatting import human_bytes

_EVERY_SECONDS = 5.0

_log = logging.getLogger(__name__)
_log.setLevel(logging.INFO)  # also in the commands that show no other log lines


def logging_bar(model: str, now: Callable[[], float] = time.monotonic) -> type[tqdm]:
    """Return the `tqdm_class` for the download of one model."""
    logged_at = now()
    most = 0  # the library counts received and written bytes apart, and either can lead

    class Bar(tqdm):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs | {"disable": True})  # type: ignore[no-untyped-call]
            self._counts_bytes = kwargs.get("unit") == "B"
            self._done = 0

        def update(self, n: float | None = 1) -> None:
            nonlocal logged_at, most
            self._done += int(n or 0) * self._counts_bytes
            most = max(most, self._done)
            if self._done and self.total and now() - logged_at >= _EVERY_SECONDS:
                logged_at = now()
                _log.info(f"downloading {model}: {human_bytes(min(most, self.total))} of {human_bytes(self.total)}")

    return Bar
