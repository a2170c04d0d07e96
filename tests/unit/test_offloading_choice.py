"""The probe offloads before it lowers the rank, on simulated machines whose memory use is a formula."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby

import pytest

from raflora.worker.agent.profiling.measurement import Attempt
from raflora.worker.agent.profiling.proposal import CannotMeasure, SearchSpace, propose
from raflora.worker.device.offloading import OFFLOADS, SHARED_MEMORY
from raflora.worker.trainer_protocol import DryRunDone

SPACE = SearchSpace((8, 16, 64), 8, None, ("none", "4bit", "8bit"), (False, True), 1.0, OFFLOADS)


@dataclass
class Machine:
    """Blocks of 4000 bytes (1000 in 4 bits), an embedding of 200, 10 per rank, and 100 per example or 20."""

    memory_bytes: int
    host_memory_bytes: int = 10_000
    device: str = "cuda:0"
    seconds: Mapping[str, float] = field(default_factory=dict)  # per example, added to 1 by quantization and offload
    estimates: bool = False
    usable_bytes: int = 0
    asked: list[Attempt] = field(default_factory=list)

    async def measure(self, attempt: Attempt) -> DryRunDone:
        self.asked.append(attempt)
        level = OFFLOADS.index(attempt.offload)
        if level and self.device == "cpu":
            raise CannotMeasure(SHARED_MEMORY, "")
        parts = 200, 10 * attempt.lora_rank, {"none": 4000, "8bit": 2000, "4bit": 1000}[attempt.quantization]
        peak = sum(parts[level:]) + (20 if attempt.gradient_checkpointing else 100) * attempt.micro_batch
        host = sum(parts[:level]), self.host_memory_bytes
        added = self.seconds.get(attempt.quantization, 0) + self.seconds.get(attempt.offload, 0)
        seconds = (1 + added) * attempt.micro_batch + self.seconds.get("pass", 0)
        example_bytes = 100 if self.estimates and len(self.asked) == 1 else 0
        machine = "digest", 64, self.device, self.memory_bytes
        return DryRunDone(peak, seconds, *machine, 0, *host, self.usable_bytes, example_bytes)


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


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        ({"optimizer": 1.0, "4bit": 0.4}, (64, "4bit", "none")),
        ({"optimizer": 0.2}, (64, "none", "optimizer")),  # quantization must be clearly faster
        ({"optimizer": 0.5, "4bit": 0.4}, (64, "none", "optimizer")),
    ],
)
async def test_slow_offloading_is_timed_against_quantization(seconds: dict[str, float], expected: object) -> None:
    machine = Machine(4659, seconds=seconds)
    answer = await propose(SPACE, machine.measure)
    found = answer.proposal
    assert found is not None
    assert (found.lora_rank, found.quantization, found.offload) == expected
    assert [(each.quantization, each.offload) for each in answer.compared] == [("none", "optimizer"), ("4bit", "none")]
    assert [kind for kind, _ in groupby(each.quantization for each in machine.asked)] == ["none", "4bit"]
    assert found.line.peak_bytes(64) <= machine.memory_bytes


async def test_a_private_site_quantizes_before_it_streams_unquantized_blocks() -> None:
    space = replace(SPACE, quantizations=("none", "4bit"), offloads=("none", "embedding", "blocks"))
    assert await chosen(Machine(4400, seconds={"blocks": 3.0, "4bit": 0.4}), space) == (64, "4bit", "none")


@pytest.mark.parametrize(("pass_seconds", "expected"), [(0.0, (2, False)), (1.0, (8, True))])
async def test_checkpointing_is_chosen_if_its_larger_micro_batch_is_faster(
    pass_seconds: float, expected: object
) -> None:
    machine = Machine(5040, seconds={"pass": pass_seconds})
    found = (await propose(SPACE, machine.measure)).proposal
    assert found is not None
    assert (found.micro_batch, found.gradient_checkpointing) == expected
    assert {(each.quantization, each.offload) for each in machine.asked} == {("none", "none")}


async def test_the_reserve_comes_from_the_memory_that_torch_may_use() -> None:
    space = replace(SPACE, memory_share=0.5)
    assert await chosen(Machine(20_000), space) == (64, "none", "none")
    assert await chosen(Machine(20_000, usable_bytes=5000), space) == (64, "4bit", "none")


@pytest.mark.parametrize(("memory_bytes", "is_ample"), [(5430, True), (5429, False)])
async def test_a_cpu_with_ample_memory_makes_one_dry_run(memory_bytes: int, is_ample: bool) -> None:
    machine = Machine(memory_bytes, device="cpu", estimates=True)
    found = (await propose(SPACE, machine.measure)).proposal
    assert found is not None
    assert (found.lora_rank, found.micro_batch) == (64, 8 if is_ample else 4)
    assert (len(machine.asked) == 1) == is_ample
    assert machine.asked.count(machine.asked[0]) == (1 if is_ample else 2), "an estimate is measured again"
