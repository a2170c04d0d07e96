"""A token-bucket rate limit on calls that make the coordinator write or sign.

The limit is high enough for any real worker and too low to fill a disk. The time is passed as an argument. Balances are
kept in memory and reset by a restart, which callers cannot trigger.
"""

from dataclasses import dataclass

from raflora.common.errors import QuotaExceeded

BURST = 60  # bucket size; enough even for a worker that keeps crashing and rejoining all day
SECONDS_PER_RECORD = 10.0  # refill interval
MAX_CALLERS = 20_000  # callers tracked; more than the default `rounds.max_clients`


@dataclass
class _Balance:
    records: float
    at: float
    round: int


class RateLimiter:
    """One token bucket per caller. Publishing a round refills all buckets, so that fast rounds are never throttled."""

    def __init__(self, burst: int = BURST, seconds_per_record: float = SECONDS_PER_RECORD) -> None:
        self._burst = burst
        self._seconds_per_record = seconds_per_record
        self._balances: dict[str, _Balance] = {}  # least recently used first

    def check(self, who: str, now: float, round: int = 0) -> None:
        """Raise QuotaExceeded if the caller's bucket is empty. Does not consume a token."""
        left = self._left(who, now, round)
        if left < 1.0:
            wait = (1.0 - left) * self._seconds_per_record
            raise QuotaExceeded(
                f"{who}: exceeded the rate limit of {self._burst} recorded changes, then one every "
                f"{self._seconds_per_record:g} s; try again in {wait:.0f} s"
            )

    def spend(self, who: str, now: float, round: int = 0) -> None:
        """Consume one token. The balance can go negative, because concurrent calls are checked before any is spent."""
        left = self._left(who, now, round)
        self._balances.pop(who, None)
        while len(self._balances) >= MAX_CALLERS:
            del self._balances[next(iter(self._balances))]
        self._balances[who] = _Balance(left - 1.0, now, round)

    def _left(self, who: str, now: float, round: int) -> float:
        known = self._balances.get(who)
        if known is None or known.round != round:
            return float(self._burst)
        return min(known.records + (now - known.at) / self._seconds_per_record, float(self._burst))
