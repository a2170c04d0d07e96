"""Log throttling, so that callers cannot flood the log. Repeats within an interval are counted instead of logged."""

import math

THROTTLE_SECONDS = 60.0
MAX_REMEMBERED = 1000


class LogThrottle:
    """A counter of suppressed log messages for a bounded number of topics."""

    def __init__(self, seconds: float = THROTTLE_SECONDS, most: int = MAX_REMEMBERED) -> None:
        self._seconds = seconds
        self._max_topics = most
        # Topic -> (time it was last logged, messages suppressed since), oldest first.
        self._last_logged: dict[str, tuple[float, int]] = {}

    def unsaid(self, topic: str, now: float) -> int:
        """Return -1 to suppress a message on this topic, or else the number suppressed since the last one was logged.

        A topic must not contain caller-supplied text, or a caller could create a new topic with every call.
        """
        at, count = self._last_logged.get(topic, (-math.inf, 0))
        if now - at < self._seconds:
            self._last_logged[topic] = (at, count + 1)
            return -1
        self._last_logged.pop(topic, None)
        while len(self._last_logged) >= self._max_topics:
            del self._last_logged[next(iter(self._last_logged))]
        self._last_logged[topic] = (now, 0)
        return count
