"""Enforcement of the [limits] section on what clients and organizations may send.

Every rejection raises a typed error and logs one line with the client, the organization, the value found and the
limit (see docs/reference/limits.md). This module reads no clock and no file: federation time and state are passed in.
The disk quota and the inspection limits are enforced elsewhere.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase

import structlog

from raflora.common.errors import InvalidRequest, NormTooLarge, QuotaExceeded, RafloraError, TooManyExamples
from raflora.common.lora.adapter import AdapterSpec, count_parameters
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.coordinator.federation.state import State
from raflora.coordinator.server_config import LimitsConfig

_BYTES_PER_NUMBER = 4  # the global adapter is float32, regardless of the wire dtype

log = structlog.get_logger()


@dataclass(frozen=True)
class OrganisationBounds:
    """The limits of one organization. None means unlimited."""

    max_examples: int | None
    max_uploads: int
    upload_bytes_per_day: int | None


def bounds_of(limits: LimitsConfig, organisation: str) -> OrganisationBounds:
    """Return an organization's limits: the general ones, overridden by the first matching row of the table."""
    row = next((r for r in limits.organisations if fnmatchcase(organisation, r.organisation)), None)
    if row is None:
        return OrganisationBounds(limits.max_examples, limits.max_uploads, limits.upload_bytes_per_day)
    return OrganisationBounds(
        row.max_examples or limits.max_examples,
        row.max_uploads or limits.max_uploads,
        row.upload_bytes_per_day or limits.upload_bytes_per_day,
    )


def check_adapter_size(limits: LimitsConfig, spec: AdapterSpec, global_rank: int, whose: str) -> None:
    """Raise InvalidRequest if a worker's spec would make the global adapter larger than allowed."""
    size_bytes = _BYTES_PER_NUMBER * count_parameters(spec, global_rank)
    if size_bytes > limits.adapter_bytes:
        log.warning("refused by a limit", limit="adapter_bytes", found=size_bytes, allowed=limits.adapter_bytes)
        raise InvalidRequest(
            f"{whose}: its layers make a global adapter of {size_bytes} bytes at rank {global_rank}, but "
            f"limits.adapter_bytes is {limits.adapter_bytes}"
        )


def partition_bounds(ranks: Sequence[int], rank: int) -> tuple[int, ...]:
    """Return the upper bounds of the rank partitions that an update of `rank` covers, given the federation's ranks."""
    return tuple(sorted({min(level, rank) for level in ranks} | {rank}))


class UploadLedger:
    """Each organization's open streams and the bytes it announced in the last 24 hours of federation time.

    The ledger starts from the last day's accepted updates in the journal. Uploads that were announced but never
    accepted are counted only until the coordinator stops.
    """

    def __init__(self, limits: LimitsConfig, organisation_of: Callable[[str], str], state: State, now: float) -> None:
        self._limits = limits
        self._organisation_of = organisation_of
        self._announced: dict[str, deque[tuple[float, int]]] = {}  # organization -> (time, bytes), oldest first
        self._current: dict[str, str] = {}  # client -> last announced digest, which is charged only once
        self._streams: dict[str, Counter[str]] = {}  # organization -> open streams per client
        for at, client_id, size_bytes in _accepted_since(state, now - DAY_SECONDS):
            self._announced.setdefault(organisation_of(client_id), deque()).append((at, size_bytes))

    def check_examples(self, client_id: str, num_examples: int) -> None:
        """Raise TooManyExamples if the client claims more examples than its organization is allowed."""
        organisation, bounds = self._bounds_of(client_id)
        allowed = bounds.max_examples
        if allowed is not None and num_examples > allowed:
            error = TooManyExamples(
                f"client {client_id!r} of {organisation!r}: num_examples {num_examples}, but the operator allows "
                f"at most {allowed} (limits.max_examples)"
            )
            raise self._logged(error, client_id, num_examples, allowed)

    def check_norms(self, client_id: str, bounds: Sequence[int], norms: Sequence[float]) -> None:
        """Raise NormTooLarge for the first partition whose norm exceeds the limit. `bounds` are the upper bounds.

        If `norms` has an extra last value, it is the norm of the core matrices trained alongside the slices.
        """
        allowed = self._limits.max_partition_norm
        parts = [f"in the rank partition {low} to {high}" for low, high in zip((0, *bounds), bounds, strict=False)]
        for part, norm in zip((*parts, "of its core matrices"), norms, strict=False):
            if allowed is not None and not norm <= allowed:
                error = NormTooLarge(
                    f"client {client_id!r}: the update's norm {part} is {norm:.6g}, "
                    f"but the operator allows at most {allowed:g} (limits.max_partition_norm)"
                )
                raise self._logged(error, client_id, round(norm, 6), allowed)

    def announce(self, client_id: str, digest: str, size_bytes: int, now: float) -> None:
        """Charge an upload to the client's organization. Repeating the client's latest announcement is free.

        Raises QuotaExceeded, and charges nothing, if the organization has used up its daily bytes or its streams.
        """
        self._check_streams(client_id)
        if self._current.get(client_id) == digest:
            return
        organisation, bounds = self._bounds_of(client_id)
        allowed = bounds.upload_bytes_per_day
        if allowed is not None:
            announced = self._announced.setdefault(organisation, deque())
            while announced and announced[0][0] <= now - DAY_SECONDS:
                announced.popleft()
            found = size_bytes + sum(size for _, size in announced)
            if found > allowed:
                error = QuotaExceeded(
                    f"client {client_id!r} of {organisation!r}: {found} bytes of updates in 24 hours with this "
                    f"one, but the operator allows {allowed} (limits.upload_bytes_per_day); try again later"
                )
                raise self._logged(error, client_id, found, allowed)
            announced.append((now, size_bytes))
        self._current[client_id] = digest

    def forget(self, client_id: str) -> None:
        """Mark the client's upload as accepted or failed, so that its next announcement is charged again."""
        self._current.pop(client_id, None)

    @contextmanager
    def stream(self, client_id: str) -> Iterator[None]:
        """Count a stream while it is open. Raises QuotaExceeded if the organization is at its limit."""
        self._check_streams(client_id)
        organisation = self._organisation_of(client_id)
        streams = self._streams.setdefault(organisation, Counter())
        streams[client_id] += 1
        try:
            yield
        finally:
            streams[client_id] -= 1
            if not streams[client_id]:
                del streams[client_id]
            if not streams:
                self._streams.pop(organisation, None)

    def _check_streams(self, client_id: str) -> None:
        organisation, bounds = self._bounds_of(client_id)
        # Count clients, not streams, so that a reconnecting worker reuses its slot before its old stream has closed.
        others = self._streams.get(organisation, Counter()).keys() - {client_id}
        if len(others) >= bounds.max_uploads:
            error = QuotaExceeded(
                f"client {client_id!r} of {organisation!r}: {len(others)} other uploads are in progress there, and "
                f"the operator allows {bounds.max_uploads} (limits.max_uploads); try again in a moment"
            )
            raise self._logged(error, client_id, len(others) + 1, bounds.max_uploads)

    def _logged(self, error: RafloraError, client_id: str, found: float, allowed: float) -> RafloraError:
        whose = {"client": client_id, "organisation": self._organisation_of(client_id)}
        log.warning("refused by a limit", reason=error.reason, **whose, found=found, allowed=allowed)
        return error

    def _bounds_of(self, client_id: str) -> tuple[str, OrganisationBounds]:
        organisation = self._organisation_of(client_id)
        return organisation, bounds_of(self._limits, organisation)


def _accepted_since(state: State, since: float) -> list[tuple[float, str, int]]:
    """Return (time, client, bytes) per accepted update, oldest first. A closed round's updates use its closing time."""
    accepted = [
        (record.closed_at, c.client_id, c.update.size_bytes)
        for record in state.history
        if record.closed_at > since
        for c in record.contributions
    ]
    if state.open is not None:
        accepted += [(state.open.opened_at, c.client_id, c.update.size_bytes) for c in state.open.contributions]
    return sorted(accepted)
