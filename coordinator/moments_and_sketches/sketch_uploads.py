"""Validation of the basis sketches that sites upload before round 1."""

import asyncio
from pathlib import Path

from raflora.common.errors import WrongSize
from raflora.common.secure_aggregation.vectors import vector_bytes
from raflora.coordinator.federation.requests import SubmitUpdate
from raflora.coordinator.federation.rounds import Assignment
from raflora.coordinator.incoming.inspection import Inspection
from raflora.coordinator.incoming.inspectors import Inspectors
from raflora.coordinator.initialization import CoordinatorContext


class SketchUploads:
    """ExpectedUpdates for an exchange of basis sketches, which have the form of LoRA factors."""

    def __init__(self, context: CoordinatorContext, inspectors: Inspectors) -> None:
        self._context = context
        self._inspectors = inspectors

    def check_size(self, assignment: Assignment, size_bytes: int) -> None:
        """See ExpectedUpdates."""
        manifest = self._context.known_manifest
        layout = manifest.sketch_layout(assignment.rank)
        expected = vector_bytes(layout.spec, layout.rank) if manifest.protection.is_masked else layout.size_bytes
        if size_bytes != expected:
            raise WrongSize(
                f"client {assignment.client_id!r}: {size_bytes} bytes were announced, but the basis sketch of a site "
                f"of rank {assignment.rank} is exactly {expected}"
            )

    async def inspect(self, path: Path, request: SubmitUpdate, assignment: Assignment) -> int:
        """See ExpectedUpdates."""
        manifest = self._context.known_manifest
        size_bytes = (await asyncio.to_thread(path.stat)).st_size
        self.check_size(assignment, size_bytes)  # it may be a round's upload
        if not manifest.protection.is_masked:
            whose = f"client {request.client_id!r}, basis sketch"
            await self._inspectors.inspect(Inspection(path, manifest.sketch_layout(assignment.rank), whose))
        return size_bytes
