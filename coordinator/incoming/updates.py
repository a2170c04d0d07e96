"""Validation of updates. Plain updates are fully inspected; with secure aggregation, only the size can be checked."""

import asyncio
from pathlib import Path
from typing import Protocol

from raflora.common.errors import WrongRank, WrongSize
from raflora.common.lora.statistics_file import StatisticsLayout, check_statistics, decode_statistics, max_count_of
from raflora.common.modes import TrainedParts
from raflora.common.privacy.queries import Query, head_size
from raflora.common.secure_aggregation.roster import MaskedStep, Roster
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.coordinator.federation.requests import SubmitUpdate
from raflora.coordinator.federation.rounds import Assignment
from raflora.coordinator.global_adapter.change_files import write_update
from raflora.coordinator.incoming.inspection import Inspection
from raflora.coordinator.incoming.inspectors import Inspectors
from raflora.coordinator.incoming.limits import UploadLedger, partition_bounds
from raflora.coordinator.initialization import CoordinatorContext
from raflora.coordinator.manifest import transfers_changes
from raflora.coordinator.secure_aggregation.roster import roster_of


class ExpectedUpdates(Protocol):
    """The checks that a federation applies to incoming updates."""

    def check_size(self, assignment: Assignment, size_bytes: int) -> None:
        """Raise WrongRank or WrongSize if no valid update for this task has the announced size."""

    async def inspect(self, path: Path, request: SubmitUpdate, assignment: Assignment) -> int:
        """Validate the file and return its size. Raises AdapterMismatch or a subclass if it cannot be aggregated."""


def expected_updates(context: CoordinatorContext, ledger: UploadLedger, inspectors: Inspectors) -> ExpectedUpdates:
    """Return the checks for the uploads of a training round."""
    if context.config.aggregation.masked:
        return MaskedUpdates(context)
    return (ChangeUploads if transfers_changes(context.config) else UnmaskedUpdates)(context, ledger, inspectors)


class MaskedUpdates:
    """ExpectedUpdates for secure aggregation, where any bytes of the right length may be a masked update."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context = context
        self._reading = asyncio.Lock()  # all members of a sum upload at about the same time
        self._known: tuple[object, Roster | None] = (None, None)  # the latest roster, with its members' keys

    def check_size(self, assignment: Assignment, size_bytes: int) -> None:
        """See ExpectedUpdates."""
        manifest = self._context.known_manifest
        is_narrow = transfers_changes(manifest) and size_bytes == self._narrow_bytes(assignment)
        if not is_narrow:
            _check_masked_size(assignment, size_bytes, manifest.update_bytes(assignment.rank))

    async def inspect(self, path: Path, _: SubmitUpdate, assignment: Assignment) -> int:
        """See ExpectedUpdates. The roster decides whether a sum's vectors have narrow words."""
        manifest = self._context.known_manifest
        roster = await self._roster() if transfers_changes(manifest) else None
        expected = manifest.update_bytes(assignment.rank)
        if roster and roster.change_bounds:
            expected = self._narrow_bytes(assignment)
        _check_masked_size(assignment, (await asyncio.to_thread(path.stat)).st_size, expected)
        return expected

    def _narrow_bytes(self, assignment: Assignment) -> int:
        return vector_bytes(self._context.known_manifest.update_spec, assignment.rank, is_narrow=True)

    async def _roster(self) -> Roster | None:
        context = self._context
        opened = context.engine.state.open
        if opened is None or opened.step is MaskedStep.WORK:  # the state machine refuses such a vector
            return None
        keys = tuple(part.keys for part in opened.assignments)
        async with self._reading:
            if self._known[0] != keys:
                roster = await context.on_disk(roster_of, context.known_manifest, opened, context.blobs)
                self._known = keys, roster
            return self._known[1]


class UnmaskedUpdates:
    """ExpectedUpdates without secure aggregation, where a separate process checks every value."""

    def __init__(self, context: CoordinatorContext, ledger: UploadLedger, inspectors: Inspectors) -> None:
        self._context = context
        self._ledger = ledger
        self._inspectors = inspectors

    def check_size(self, assignment: Assignment, size_bytes: int) -> None:
        """See ExpectedUpdates."""
        manifest = self._context.known_manifest
        rank = assignment.rank
        expected = manifest.update_bytes(rank)
        if size_bytes == expected:
            return
        announced = f"client {assignment.client_id!r}: an update of {size_bytes} bytes was announced"
        if manifest.trained_parts is TrainedParts.CORE:
            cores = f"one core matrix of rank {rank} per layer, in {manifest.adapter.wire_dtype}, is exactly {expected}"
            raise WrongSize(f"{announced}, but {cores}; LoRA factors and core matrices of other ranks are not accepted")
        besides = (
            f" with one core matrix of rank {manifest.extra_core_rank} per layer" if manifest.extra_core_rank else ""
        )
        needed = f"rank {rank}{besides} in {manifest.adapter.wire_dtype} is exactly {expected}"
        # The size is linear in the rank, except for a few header digits, so at most three ranks can match.
        # Trying every rank would let a bad request block the event loop.
        per_rank = manifest.update_layout(rank + 1).size_bytes - expected
        nearest = rank + round((size_bytes - expected) / per_rank)
        for other in range(max(1, nearest - 1), min(manifest.adapter.global_rank, nearest + 1) + 1):
            if manifest.update_layout(other).size_bytes == size_bytes:
                raise WrongRank(f"{announced}, which is rank {other}, but its task is of rank {rank}: {needed}")
        raise WrongSize(f"{announced}, but {needed}")

    async def inspect(self, path: Path, request: SubmitUpdate, assignment: Assignment) -> int:
        """See ExpectedUpdates."""
        manifest = self._context.known_manifest
        keeps_lora_A = manifest.freezes_lora_A and assignment.slice_digest
        inspection = Inspection(
            path=path,
            layout=manifest.update_layout(assignment.rank),
            whose=f"client {request.client_id!r}, round {request.number}",
            handed_out=await self._context.path_of(assignment.slice_digest) if keeps_lora_A else None,
            bounds=self._bounds(assignment.rank),
            scaling=manifest.scaling(assignment.rank),
        )
        norms = await self._inspectors.inspect(inspection)
        self._ledger.check_norms(request.client_id, inspection.bounds, norms)
        return inspection.layout.size_bytes

    def _bounds(self, rank: int) -> tuple[int, ...]:
        if self._context.config.limits.max_partition_norm is None:
            return ()
        clients = self._context.engine.state.clients.values()
        return partition_bounds([client.rank for client in clients if not client.profile.evaluates_only], rank)


class ChangeUploads(UnmaskedUpdates):
    """ExpectedUpdates for compressed changes. One is expanded on arrival only if its norms have a limit."""

    def check_size(self, assignment: Assignment, size_bytes: int) -> None:
        """See ExpectedUpdates."""
        if size_bytes != (expected := self._context.known_manifest.update_bytes(assignment.rank)):
            raise WrongSize(
                f"client {assignment.client_id!r}: {size_bytes} bytes were announced, but a change of rank "
                f"{assignment.rank} is exactly {expected} (adapter.transfer)"
            )

    async def inspect(self, path: Path, request: SubmitUpdate, assignment: Assignment) -> int:
        """See ExpectedUpdates."""
        context = self._context
        manifest = context.known_manifest
        rank = assignment.rank
        whose = f"client {request.client_id!r}, round {request.number}"
        await self._inspectors.inspect(Inspection(path, manifest.update_layout(rank), whose, is_change=True))
        if self._bounds(rank):
            previous = await context.path_of(context.engine.state.start_digest)
            with context.blobs.temporary_file() as update:
                await context.on_disk(write_update, manifest, previous, path, rank, update)
                await super().inspect(update, request, assignment)
        return manifest.update_bytes(rank)


class StatisticsUploads:
    """ExpectedUpdates for an exchange of head statistics. Masked statistics are checked only as a sum."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context = context
        self._checking = asyncio.Lock()  # a check holds several copies of the second moment in memory

    def check_size(self, assignment: Assignment, size_bytes: int) -> None:
        """See ExpectedUpdates."""
        if size_bytes != self._size_bytes:
            raise WrongSize(
                f"client {assignment.client_id!r}: {size_bytes} bytes were announced, but {self._layout.whats} is "
                f"exactly {self._size_bytes}{' when masked' if self._is_masked else ''}"
            )

    async def inspect(self, path: Path, request: SubmitUpdate, assignment: Assignment) -> int:
        """See ExpectedUpdates."""
        self.check_size(assignment, (await asyncio.to_thread(path.stat)).st_size)  # it may be a round's upload
        if not self._is_masked:
            async with self._checking:
                await self._context.on_disk(self._check, path, request)
        return self._size_bytes

    def _check(self, path: Path, request: SubmitUpdate) -> None:
        whose = f"client {request.client_id!r}, head statistics"
        task = self._context.known_manifest.model.task
        statistics = decode_statistics(path.read_bytes(), self._layout, whose)
        # The state machine rejects a submission with more examples than the client declared.
        check_statistics(statistics, max_count_of(task, request.update.num_examples), whose)

    @property
    def _is_masked(self) -> bool:
        return self._context.known_manifest.protection.is_masked

    @property
    def _layout(self) -> StatisticsLayout:
        return self._context.known_manifest.statistics_layout

    @property
    def _size_bytes(self) -> int:
        if query := self._context.engine.state.head_query:
            return WIDE_WORD_BYTES * head_size(Query(query), self._layout.layer)
        return WIDE_WORD_BYTES * self._layout.num_words if self._is_masked else self._layout.size_bytes


def _check_masked_size(assignment: Assignment, size_bytes: int, expected: int) -> None:
    if size_bytes != expected:
        raise WrongSize(
            f"client {assignment.client_id!r}: an update of {size_bytes} bytes was announced, but a masked update "
            f"of rank {assignment.rank} is exactly {expected}"
        )
