"""The deterministic parts of the benchmarks: the order of turns, pinned versions, payload sizes and sweeps."""

from pathlib import Path

import pytest

from benchmarks.common.turns import Turn, take_turns
from benchmarks.load.growth import cells_of, markdown_of, sweeps
from benchmarks.load.growth_rounds import FederationSize, SizeCost
from benchmarks.rivals.environment import PACKAGES, Rivals, requirements
from benchmarks.rounds.cases import SIZES
from raflora.common.lora.codec import Layout


def test_turns_alternate_and_the_first_of_each_is_not_counted() -> None:
    order: list[str] = []

    def contender(name: str) -> Turn:
        order.append(name)
        return Turn(float(len(order)), 0.0)

    turns = take_turns({"ours": lambda: contender("ours"), "theirs": lambda: contender("theirs")}, 2)
    assert order == ["ours", "theirs"] * 3
    assert [turn.wall_seconds for turn in turns["ours"]] == [3.0, 5.0]


def test_round_payloads_have_the_size_in_their_name() -> None:
    assert SIZES["empty"].flower_bytes == 0
    assert SIZES["10mb"].flower_bytes == pytest.approx(10e6, rel=0.05)
    assert SIZES["50mb"].flower_bytes == pytest.approx(50e6, rel=0.05)


def test_every_rival_is_pinned_and_torch_comes_first() -> None:
    assert set(PACKAGES) <= set(requirements())
    assert next(iter(requirements())) == "torch"


def test_a_missing_package_is_reported_with_the_reason() -> None:
    rivals = Rivals(Path("nowhere"), {"torch": "2.13.0"}, ("flwr 1.42.0: no matching distribution",))
    assert rivals.why_not("torch") == ""
    assert rivals.why_not("torch", "flwr") == "flwr could not be installed: flwr 1.42.0: no matching distribution"


def test_growth_changes_one_quantity_at_a_time() -> None:
    asked = sweeps([100, 10], [], [1])
    assert [size.clients for size in asked["clients"]] == [10, 100]
    assert asked["modules"] == [FederationSize(modules=1)]
    assert {size.global_rank for sizes in asked.values() for size in sizes} == {FederationSize().global_rank}


def test_a_size_counts_its_bytes() -> None:
    size = FederationSize(clients=4, global_rank=8, modules=2)
    assert [size.rank_of(i) for i in range(4)] == [2, 4, 8, 2]
    assert size.bytes_each_way == sum(Layout(size.spec, rank).size_bytes for rank in (2, 4, 8, 2))


def test_a_skipped_size_is_reported() -> None:
    small = FederationSize(clients=10)
    large = FederationSize(clients=10_000)
    cost = SizeCost(small, 3, 0.5, 0.25, 0.4, 0.1, 130.0, 120.0, 165.0, 90.0, 1.0)
    assert cells_of(cost) == ["10", "16", "4", "2.2", "0.50", "0.25", "0.40", "40.0", "130", "120", "0.10"]
    table = markdown_of({"clients": (small, large), "modules": (small,)}, {small: cost})
    assert table.count("| 10 | 16 | 4 | 0.50 | 130 |") == 1
    assert table.endswith("Skipped because of the time limit: 10,000 clients.")
