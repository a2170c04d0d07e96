"""The class counts and other sums that leave with an evaluation. All functions are pure."""

from base64 import b64decode
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256

from raflora.common.errors import InvalidRequest
from raflora.common.reports.counts import MAX_COUNT_BYTES, CountLimits, CountsStatus, decode_counts
from raflora.common.reports.quantities import QUANTITIES, checked_sums
from raflora.common.reports.sums import Sums
from raflora.worker.agent.guard.report_offer import limits_of
from raflora.worker.policy_config import SitePolicy


@dataclass(frozen=True)
class CountsRelease:
    """The part of an evaluation that concerns class counts."""

    content: bytes = b""
    status: str = ""  # a CountsStatus; empty: none were asked for
    logged: Mapping[str, object] = field(default_factory=dict)


def counting_for(offered: CountsStatus | None, policy: SitePolicy, max_bytes: int) -> CountLimits | None:
    """Return the limits within which the trainer counts, or None if no counts may leave or none are wanted."""
    if offered is not CountsStatus.SENT or not max_bytes:
        return None
    return replace(limits_of(policy), max_bytes=min(max_bytes, MAX_COUNT_BYTES))


def release_of(offered: CountsStatus | None, limits: CountLimits | None, encoded: str) -> CountsRelease:
    """Return what to send of the trainer's counts, which are in Base64. Raises InvalidRequest if they are malformed."""
    if limits is None or not encoded:
        return CountsRelease(status="" if offered in (None, CountsStatus.SENT) else str(offered))
    content = b64decode(encoded)
    if len(content) > limits.max_bytes:
        return CountsRelease(status=CountsStatus.TOO_LARGE.value)
    counts = decode_counts(content)
    if counts.is_reduced and not counts.confusion:
        return CountsRelease(status=CountsStatus.TOO_FEW.value)
    logged = {
        "confusion": [[*cell, count] for cell, count in sorted(counts.confusion.items())],
        "score_bins": sum(len(bins) for side in (counts.positives, counts.negatives) for bins in side.values()),
        "sha256": sha256(content).hexdigest(),
    }
    return CountsRelease(content, str(CountsStatus.REDUCED if counts.is_reduced else CountsStatus.SENT), logged)


def sums_to_send(sums: Sums, num_examples: int, offered: Collection[str], limits: CountLimits) -> Sums:
    """Return the trainer's sums that were offered and are within their bounds, and cover enough test records."""
    found = dict[str, tuple[float, ...]]()
    are_enough = num_examples >= max(limits.min_class_records, limits.min_cell_size)
    for name in (name for name in sums if name in offered and (are_enough or not QUANTITIES[name].counts_test_records)):
        with suppress(InvalidRequest):
            found |= checked_sums({name: sums[name]}, num_examples, offered)
    return found
