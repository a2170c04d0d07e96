"""The search for the rank, micro-batch size, quantization, gradient checkpointing and offloading that fit a machine.

The measuring function is an argument, so this module does not access devices, processes or files.

Each setting is tried with one example at a time, in the order of choice.py. The micro-batch then grows while it fits,
which gives the setting's time. No setting is returned to, since its model may have to be loaded and quantized again.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from raflora.common.errors import ConfigError, RafloraError
from raflora.worker.agent.profiling.choice import MemorySetting, Trial, best_setting, next_setting, settings_by_cost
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
from raflora.worker.device.offloading import SHARED_MEMORY, Offload
from raflora.worker.trainer_protocol import DryRunDone

MAX_LEVELS = 16
_DEFAULT_LEVELS = 5
_HOST_SHARE = 0.8  # of main memory, for an offloading trainer; the agent and the system need the rest
_RANK_BYTES = 24  # per LoRA parameter, at most: itself, its gradient, two moments, and a step's copies
_EXAMPLE_GRADIENT_BYTES = 4  # per LoRA parameter and example, with DP-SGD
_AMPLE = 1.5  # times the predicted growth must fit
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
    offloads: tuple[Offload, ...] = ("none",)  # in the order in which they are tried


@dataclass(frozen=True)
class SearchResult:
    """The result of the search."""

    machine: DryRunDone | None  # device, memory and base model from the first measurement; None: no measurement
    levels: tuple[int, ...]  # the ranks that the dimensions of the adapted layers allow
    measurements: tuple[Measurement, ...]
    failures: tuple[Failure, ...]
    proposal: Proposal | None  # None: nothing fits
    compared: tuple[Measurement, ...] = ()  # the best of each setting that reached the proposed rank


async def propose(space: SearchSpace, measure: Measure) -> SearchResult:
    """Run dry runs until the best configuration is found.

    Raises CannotMeasure if the first measurement fails for a reason other than memory, and ConfigError if the adapted
    layers are too narrow for every rank level.
    """
    search = _Search(space, measure)
    proposal = await search.predicted_proposal()
    trials: dict[MemorySetting, Trial] = {}
    while not proposal and (setting := next_setting(search.settings, trials, search.levels[-1])):
        trials[setting] = await search.trial(setting, at_least=max([1, *(each.rank for each in trials.values())]))
    compared: tuple[Measurement, ...] = ()
    if best := best_setting(trials):
        compared = tuple(each for each in search.fastest.values() if each.lora_rank == trials[best].rank)
        proposal = await search.proposal(best, is_loaded=best == next(reversed(trials)))
    found = tuple(search.measurements)
    return SearchResult(search.first, search.levels, found, tuple(search.failures), proposal, compared)


def usable_share(machine: DryRunDone, memory_share: float) -> float:
    """Return the share of a device that a step may use. Where torch gets only the free memory, so does the reserve."""
    return memory_share * min(1.0, (machine.usable_bytes or machine.memory_bytes) / machine.memory_bytes)


def default_levels(global_rank: int) -> tuple[int, ...]:
    """Return the largest few rank levels among the powers of two up to the global rank and the global rank itself."""
    powers = {1 << power for power in range(global_rank.bit_length())}
    return tuple(sorted(powers | {global_rank})[-_DEFAULT_LEVELS:])


def micro_batches(batch_size: int, memory_batch: int | None) -> tuple[int, ...]:
    """Return the powers of two that divide the batch size and are within the site's limit, in ascending order."""
    most = min(batch_size, memory_batch or batch_size)
    return tuple(size for power in range(most.bit_length()) if batch_size % (size := 1 << power) == 0 and size <= most)


@dataclass
class _Search:
    """The state of a search. It skips dry runs that were already made or that earlier ones show cannot fit."""

    space: SearchSpace
    measure: Measure
    measurements: list[Measurement] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    fastest: dict[MemorySetting, Measurement] = field(default_factory=dict)  # at each one's rank and micro-batch
    first: DryRunDone | None = None
    shares_memory: bool = False  # the trainer has said that offloading frees nothing here

    @property
    def settings(self) -> list[MemorySetting]:
        """The settings that may help on this machine, by cost."""
        space = self.space
        offloads = space.offloads[:1] if self.shares_memory else space.offloads
        return settings_by_cost(space.quantizations, space.checkpointings, offloads)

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

    @property
    def sizes(self) -> tuple[int, ...]:
        """The micro-batch sizes, in ascending order."""
        return micro_batches(self.space.batch_size, self.space.memory_batch)

    async def trial(self, setting: MemorySetting, *, at_least: int) -> Trial:
        """Return what a setting reaches. Below the rank `at_least`, it cannot win, and is not timed."""
        rank = await self.largest_rank(setting)
        if rank < at_least:
            return Trial(rank)
        taken = self.fastest[setting] = await self.largest_micro_batch(setting, rank)
        is_gpu = self.first is not None and self.first.device != "cpu"  # a CPU gains little from a larger micro-batch
        return Trial(rank, 1 / taken.examples_per_second, is_gpu and taken.micro_batch < self.sizes[-1])

    async def largest_rank(self, setting: MemorySetting) -> int:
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

    async def largest_micro_batch(self, setting: MemorySetting, rank: int) -> Measurement:
        """Return the measurement of the largest micro-batch that fits at this rank, at which one example does."""
        before: list[Measurement] = []
        for size in self.sizes:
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
        return before[-1]

    async def predicted_proposal(self) -> Proposal | None:
        """Make the first dry run. If a CPU estimates it, and memory is ample, propose the largest of everything."""
        setting = self.settings[0]
        one = await self.taken(setting.at(self.levels[0], 1))
        if one is None or self.first is None or not self.first.example_bytes:
            return None
        rank = self.levels[-1]
        size = self.sizes[-1]
        bytes_per_rank = self.first.per_rank * (_RANK_BYTES + _EXAMPLE_GRADIENT_BYTES * size)
        base_bytes = one.peak_bytes + (size - 1) * self.first.example_bytes
        line = MemoryFit(base_bytes=base_bytes, bytes_per_rank=bytes_per_rank, deviation=0.0)
        if one.peak_bytes + _AMPLE * (line.peak_bytes(rank) - one.peak_bytes) > self.limit_bytes:
            self.measurements.clear()  # an estimate is too coarse to search with
            return None
        return Proposal(**setting.at(rank, size).model_dump(), examples_per_second=one.examples_per_second, line=line)

    async def proposal(self, setting: MemorySetting, *, is_loaded: bool) -> Proposal:
        """Build a setting's proposal. Its memory is fitted to the lower levels, or to half of the only level."""
        taken = self.fastest[setting]
        rank = taken.lora_rank
        lower = [level for level in self.levels if level < rank] or [rank // 2] * (rank > 1)
        for level in lower if is_loaded else ():
            await self.taken(setting.at(level, taken.micro_batch))
        if len(alike := self.alike(taken)) > 1:
            line = fit_memory(alike)
        else:  # the slope of single examples, if the layers allow more than one rank
            single = self.alike(setting.at(rank, 1))
            slope = min(fit_memory(single).bytes_per_rank, taken.peak_bytes // rank) if len(single) > 1 else 0
            line = MemoryFit(base_bytes=taken.peak_bytes - slope * rank, bytes_per_rank=slope, deviation=0.0)
        attempt = setting.at(rank, taken.micro_batch)
        return Proposal(**attempt.model_dump(), examples_per_second=taken.examples_per_second, line=line)

    async def taken(self, attempt: Attempt) -> Measurement | None:
        """Return the cached or new measurement of a configuration, or None if its dry run fails."""
        if known := [each for each in self.alike(attempt) if each.lora_rank == attempt.lora_rank]:
            return known[0]
        if any(f.lora_rank == attempt.lora_rank and setting_of(f) == setting_of(attempt) for f in self.failures):
            return None
        is_first = self.first is None and not self.failures
        try:
            done = await self.measure(attempt)
        except CannotMeasure as error:
            if is_first and error.word not in _SHORT_OF_MEMORY:
                raise
            if error.word == SHARED_MEMORY:
                self.shares_memory = True
            else:
                self.failures.append(Failure(**attempt.model_dump(), reason=error.word, message=str(error)))
            return None
        self.first = self.first or done
        taken = Measurement(
            **attempt.model_dump(),
            peak_bytes=done.peak_bytes,
            seconds_per_step=done.seconds_per_step,
            host_bytes=done.host_bytes,
        )
        self.measurements.append(taken)
        return taken

    def alike(self, attempt: Attempt) -> list[Measurement]:
        """Return the measurements that differ from `attempt` at most in rank."""
        return [m for m in self.measurements if setting_of(m) == setting_of(attempt)]

    def fits(self, taken: Measurement | None) -> bool:
        """Return whether a measurement is within the limits of the device's memory and of main memory."""
        if taken is None or self.first is None:
            return False
        host_limit = self.first.host_memory_bytes * _HOST_SHARE
        return taken.peak_bytes <= self.limit_bytes and taken.host_bytes <= host_limit

    @property
    def limit_bytes(self) -> int:
        """The maximum memory that a step may use; 0 before the first measurement."""
        first = self.first
        return int(first.memory_bytes * usable_share(first, self.space.memory_share)) if first is not None else 0
