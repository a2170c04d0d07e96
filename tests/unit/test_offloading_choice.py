"""The probe offloads before it lowers the rank, on simulated machines whose memory use is a formula."""

from dataclasses import dataclass, field, replace

import pytest

from raflora.worker.agent.profiling.measurement import Attempt
from raflora.worker.agent.profiling.proposal import CannotMeasure, SearchSpace, propose
from raflora.worker.offloading import OFFLOADS, SHARED_MEMORY
from raflora.worker.trainer_protocol import DryRunDone

SPACE = SearchSpace((8, 16, 64), 8, None, ("none", "4bit", "8bit"), (False, True), 1.0, OFFLOADS)


@dataclass
class Machine:
    """Blocks of 4000 bytes (1000 in 4 bits), an embedding of 200, 10 per rank, and 100 per example or 20."""

    memory_bytes: int
    host_memory_bytes: int = 10_000
    device: str = "cuda:0"
    seconds: float = 0.1
    asked: list[Attempt] = field(default_factory=list)

    async def measure(self, attempt: Attempt) -> DryRunDone:
        self.asked.append(attempt)
        level = OFFLOADS.index(attempt.offload)
        if level and self.device == "cpu":
            raise CannotMeasure(SHARED_MEMORY, "")
        parts = 200, 10 * attempt.lora_rank, {"none": 4000, "8bit": 2000, "4bit": 1000}[attempt.quantization]
        peak = sum(parts[level:]) + (20 if attempt.gradient_checkpointing else 100) * attempt.micro_batch
        host = sum(parts[:level]), self.host_memory_bytes
        return DryRunDone(peak, self.seconds, "digest", 64, self.device, self.memory_bytes, 0, *host)


async def chosen(machine: Machine, space: SearchSpace = SPACE) -> tuple[object, ...] | None:
    found = (await propose(space, machine.measure)).proposal
    return found and (found.lora_rank, found.quantization, found.offload)


@pytest.mark.parametrize(
    ("memory_bytes", "expected"),
    [
        (4860, (64, "none", "none")),
        (4859, (64, "none", "embedding")),
        (4659, (64, "none", "optimizer")),
        (4019, (64, "4bit", "none")),
        (1859, (64, "4bit", "embedding")),
        (1020, (64, "4bit", "optimizer")),
        (1019, (64, "4bit", "blocks")),
        (19, None),
    ],
)
async def test_the_cheapest_setting_that_reaches_the_full_rank_is_chosen(memory_bytes: int, expected: object) -> None:
    assert await chosen(Machine(memory_bytes)) == expected


async def test_the_rank_is_lowered_if_main_memory_is_short_too() -> None:
    assert await chosen(Machine(1020, host_memory_bytes=500)) == (16, "4bit", "optimizer")


async def test_a_level_that_the_site_has_set_is_the_only_one_tried() -> None:
    machine = Machine(10_000)
    assert await chosen(machine, replace(SPACE, offloads=("blocks",))) == (64, "4bit", "blocks")
    assert {attempt.offload for attempt in machine.asked} == {"blocks"}


async def test_a_machine_with_shared_memory_lowers_the_rank_and_reports_no_failure() -> None:
    machine = Machine(4400, device="cpu")
    answer = await propose(SPACE, machine.measure)
    assert answer.proposal is not None
    assert (answer.proposal.lora_rank, answer.proposal.offload, answer.failures) == (16, "none", ())
    assert sum(attempt.offload != "none" for attempt in machine.asked) == 1


@pytest.mark.parametrize(("memory_bytes", "largest_measured"), [(6340, 2), (6339, 8)])
async def test_a_slow_cpu_does_not_measure_a_batch_that_clearly_fits(memory_bytes: int, largest_measured: int) -> None:
    machine = Machine(memory_bytes, device="cpu", seconds=2.0)
    found = (await propose(SPACE, machine.measure)).proposal
    assert found is not None
    assert (found.lora_rank, found.micro_batch, found.line.peak_bytes(64)) == (64, 8, 5640)
    assert max(attempt.micro_batch for attempt in machine.asked) == largest_measured
