"""The interfaces of task kinds, and the values that they compute. A kind never sends, and writes no egress entry.

A `ReportKind` computes a few numbers, which travel in a request. An `UploadKind` computes a file. In a private
federation, `ClippedSum` (clipped_sum.py) takes the place of both.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from raflora.common.reports.sums import Sums
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.worker.agent.secure_aggregation.vector import KeptTraining
from raflora.worker.agent.tasks.context import TaskContext
from raflora.worker.site_state.egress import EgressEntry


@dataclass(frozen=True)
class Report:
    """The results of an evaluation, as far as the site policy lets them leave."""

    num_examples: int
    sums: Sums  # for a secure sum, these also hold the metrics and the class counts
    logged: Mapping[str, object]  # the `report` of the egress entry
    metrics: Mapping[str, float] = field(default_factory=dict)
    class_counts: bytes = b""  # empty for a secure sum
    counts_status: str = ""  # as in Evaluation
    test_version: int = 0  # see `version_of` in evaluation.py


@dataclass(frozen=True)
class Description:
    """What is known of an upload, apart from its bytes."""

    entry: EgressEntry  # without the digest and the size
    log_event: str = ""  # for the worker's log, once the file is sent; empty: no line
    log_fields: Mapping[str, object] = field(default_factory=dict)
    training_seconds: float = 0.0
    partial_steps: tuple[int, int] = (0, 0)  # of a partial update: those taken and those planned


@dataclass(frozen=True)
class Summand:
    """What a site announces about the values that it will add to a secure sum."""

    identity: str  # a site adds the same values to only one sum
    num_examples: int
    trained_cores: bool = True  # this field and the next are as in Member
    has_loss: bool = True


class ReportKind(ABC):
    """A task whose result is a report."""

    def __init__(self, site: TaskContext) -> None:
        self._site = site

    @abstractmethod
    async def compute(self, *, is_summed: bool) -> Report:
        """Return the report. `is_summed` says that it leaves the site only in a secure sum."""


class UploadKind(ABC):
    """A task whose result is a file. The steps of a secure sum are separate tasks, so the values stay on disk."""

    @property
    @abstractmethod
    def upload_bytes(self) -> int:
        """The size that the site policy checks before anything is computed."""

    @abstractmethod
    async def compute(self) -> tuple[Path, Description]:
        """Write the values that the coordinator may read, and return their file."""

    @abstractmethod
    async def compute_summand(self) -> Summand:
        """Store the values for a secure sum."""

    @abstractmethod
    async def load_summand(self, identity: str) -> tuple[KeptTraining | Numbers, Description]:
        """Return the values that `compute_summand` has stored. Raises TaskFailed if they are lost."""
