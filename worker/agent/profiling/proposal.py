"""The search for the rank, micro-batch size, quantization and gradient checkpointing that fit a machine.

The measuring function is an argument, so this module does not access devices, processes or files.

Options that cost only time are traded for rank first: a smaller micro-batch (with gradient accumulation to the same
batch size), then gradient checkpointing. Quantization changes the base model's outputs, so it is tried only if nothing
fits without it.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from raflora.common.errors import ConfigError, RafloraError
from raflora.worker.agent.profiling.measurement import (
    Attempt,
    Failure,
    Measurement,
    MemoryFit,
    Proposal,
    Quantization,
    fit_memory,
    setting_of,
)
from raflora.worker.trainer_protocol import DryRunDone

MAX_LEVELS = 16
_DEFAULT_LEVELS = 5
# Failure reasons that mean the configuration was too large. Any other reason means that it cannot run at all.
_SHORT_OF_MEMORY = frozenset({"out_of_memory", "trainer_died"})


class CannotMeasure(RafloraError):
    """A dry run failed. `word` holds the failure reason."""

    reason = "cannot_measure"

    def __init__(self, word: str, message: str) -> None:
        super().__init__(message)
        self.word = word


Measure = Callable[[Attempt], Awaitable[DryRunDone]]  # raises CannotMeasure


@dataclass(frozen=True)
class SearchSpace:
    """The search space and memory limit of a probe."""

    levels: tuple[int, ...]  # ranks, ascending
    batch_size: int  # the federation's batch size per optimizer step
    memory_batch: int | None  # the site's limit on the micro-batch size
    quantizations: tuple[Quantization, ...]  # in the order in which they are tried
    checkpointings: tuple[bool, ...]  # in the order in which they are tried
    memory_share: float


@dataclass(frozen=True)
class SearchResult:
    """The result of the search."""

    machine: DryRunDone | None  # device, memory and base model from the first measurement; None: no measurement
    levels: tuple[int, ...]  # the ranks that the dimensions of the adapted layers allow
    measurements: tuple[Measurement, ...]
    failures: tuple[Failure, ...]
    proposal: Proposal | None  # None: nothing fits


async def propose(space: SearchSpace, measure: Measure) -> SearchResult:
    """Run dry runs until the best configuration is found.

    Raises CannotMeasure if the first measurement fails for a reason other than memory, and ConfigError if the adapted
    layers are too narrow for every rank level.
    """
    search = _Search(space, measure)
    best = None
    rank = 0
    for quantization in space.quantizations:
        for is_checkpointed in space.checkpointings:
            setting = _Setting(quantization, is_checkpointed)
            found = await search.largest_rank(setting)
            if found > rank:
                best = setting
                rank = found
            if rank == search.levels[-1]:
                break
        if rank:
            break
    proposal = None
    if best is not None:
        micro_batch = await search.largest_micro_batch(best, rank)
        proposal = await search.proposal(best, rank, micro_batch)
    return SearchResult(search.first, search.levels, tuple(search.measurements), tuple(search.failures), proposal)


def default_levels(global_rank: int) -> tuple[int, ...]:
    """Return the largest few rank levels among the powers of two up to the global rank and the global rank itself."""
    powers = {1 << power for power in range(global_rank.bit_length())}
    return tuple(sorted(powers | {global_rank})[-_DEFAULT_LEVELS:])


def micro_batches(batch_size: int, memory_batch: int | None) -> tuple[int, ...]:
    """Return the powers of two that divide the batch size and are within the site's limit, in ascending order."""
    most = min(batch_size, memory_batch or batch_size)
    return tuple(size for power in range(most.bit_length()) if batch_size % (size := 1 << power) == 0 and size <= most)


@dataclass(frozen=True)
class _Setting:
    quantization: Quantization
    gradient_checkpointing: bool

    def at(self, lora_rank: int, micro_batch: int) -> Attempt:
        return Attempt(
            lora_rank=lora_rank,
            micro_batch=micro_batch,
            quantization=self.quantization,
            gradient_checkpointing=self.gradient_checkpointing,
        )


@dataclass
class _Search:
    """The state of a search. It skips dry runs that were already made or that earlier ones show cannot fit."""

    space: SearchSpace
    measure: Measure
    measurements: list[Measurement] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    first: DryRunDone | None = None

    @property
    def levels(self) -> tuple[int, ...]:
        """The rank levels that the adapted layers allow. Raises ConfigError if they allow none."""
        levels = self.space.levels
        if self.first is None:
            return levels
        wide_enough = tuple(level for level in levels if level <= self.first.largest_rank)
        if not wide_enough:
            raise ConfigError(f"levels {list(levels)}: the adapted layers take at most rank {self.first.largest_rank}")
        return wide_enough

    async def largest_rank(self, setting: _Setting) -> int:
        """Return the largest rank level that fits with a micro-batch of 1, or 0 if none does."""
        if not self.fits(await self.taken(setting.at(self.levels[0], 1))):
            return 0
        line: MemoryFit | None = None
        for level in reversed(self.levels[1:]):
            if line is not None and line.peak_bytes(level) > self.limit_bytes:
                continue
            taken = await self.taken(setting.at(level, 1))
            if self.fits(taken):
                return level
            if taken is not None:
                line = fit_memory(self.alike(setting.at(level, 1)))
        return self.levels[0]

    async def largest_micro_batch(self, setting: _Setting, rank: int) -> int:
        """Return the largest micro-batch size that fits at this rank."""
        before: list[Measurement] = []
        for size in micro_batches(self.space.batch_size, self.space.memory_batch):
            if len(before) > 1:
                # Activation memory grows linearly with the micro-batch size.
                smaller, small = before[-2:]
                slope = (small.peak_bytes - smaller.peak_bytes) / (small.micro_batch - smaller.micro_batch)
                if small.peak_bytes + slope * (size - small.micro_batch) > self.limit_bytes:
                    break
            taken = await self.taken(setting.at(rank, size))
            if taken is None or not self.fits(taken):
                break
            before.append(taken)
        return before[-1].micro_batch if before else 1

    async def proposal(self, setting: _Setting, rank: int, micro_batch: int) -> Proposal | None:
        """Build the proposal, fitting memory to all levels up to `rank`, or to half of it if it is the only level."""
        for level in self.levels:
            if level < rank:
                await self.taken(setting.at(level, micro_batch))
        taken = await self.taken(setting.at(rank, micro_batch))
        if taken is None:
            return None
        if len(self.alike(taken)) < 2 and rank > 1:
            await self.taken(setting.at(rank // 2, micro_batch))
        alike = self.alike(taken)
        # If the layers allow only one rank, there is no slope to fit.
        flat = MemoryFit(base_bytes=taken.peak_bytes, bytes_per_rank=0, deviation=0.0)
        line = fit_memory(alike) if len(alike) > 1 else flat
        return Proposal(
            **setting.at(rank, micro_batch).model_dump(), examples_per_second=taken.examples_per_second, line=line
        )

    async def taken(self, attempt: Attempt) -> Measurement | None:
        """Return the cached or new measurement of a configuration, or None if its dry run fails."""
        for known in self.measurements:
            if (known.lora_rank, *setting_of(known)) == (attempt.lora_rank, *setting_of(attempt)):
                return known
        if any((f.lora_rank, *setting_of(f)) == (attempt.lora_rank, *setting_of(attempt)) for f in self.failures):
            return None
        is_first = not self.measurements and not self.failures
        try:
            done = await self.measure(attempt)
        except CannotMeasure as error:
            if is_first and error.word not in _SHORT_OF_MEMORY:
                raise
            self.failures.append(Failure(**attempt.model_dump(), reason=error.word, message=str(error)))
            return None
        self.first = self.first or done
        taken = Measurement(**attempt.model_dump(), peak_bytes=done.peak_bytes, seconds_per_step=done.seconds_per_step)
        self.measurements.append(taken)
        return taken

    def alike(self, attempt: Attempt) -> list[Measurement]:
        """Return the measurements that differ from `attempt` at most in rank."""
        return [m for m in self.measurements if setting_of(m) == setting_of(attempt)]

    def fits(self, taken: Measurement | None) -> bool:
        """Return whether a measurement is within the memory limit."""
        return taken is not None and taken.peak_bytes <= self.limit_bytes

    @property
    def limit_bytes(self) -> int:
        """The maximum memory that a step may use; 0 before the first measurement."""
        return int(self.first.memory_bytes * self.space.memory_share) if self.first is not None else 0
