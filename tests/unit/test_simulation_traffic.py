"""Downloads for a changing base model: a client fetches each missed change once, also after the run is resumed."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy_site import CLASSES, FEATURES, SPEC, NumpyWork, journal_of, material_on, run_plan

from raflora.common.lora.codec import Layout
from raflora.coordinator.federation.events import AdapterPublished, RoundOpened, TaskClaimed
from raflora.simulation.engine.run import execute_run
from raflora.simulation.engine.traffic import BaseDownloads
from raflora.simulation.results import RoundRow, read_results
from raflora.simulation.schedule import RunPlan

PUBLISHED = ('{"simulation": {"newest_change_bytes": 10}}', '{"simulation": {"newest_change_bytes": 20}}')
LARGE = {"dense": np.zeros((100, 100))}
WHOLE_BASE = 4 * CLASSES * FEATURES


def after_two_rounds() -> BaseDownloads:
    """Two rounds are published. Ada took part in the second, so she has the change of the first."""
    first = BaseDownloads().after(AdapterPublished("", PUBLISHED[0], 0.0), 0)
    return first.after(TaskClaimed("ada", 1, ""), 1).after(AdapterPublished("", PUBLISHED[1], 0.0), 1)


def test_a_client_fetches_every_change_that_it_missed() -> None:
    downloads = after_two_rounds()
    assert (downloads.missed_bytes("ada", LARGE), downloads.missed_bytes("bob", LARGE)) == (20, 30)
    assert downloads.after(TaskClaimed("bob", 2, ""), 2).missed_bytes("bob", LARGE) == 0


def test_a_client_never_downloads_more_than_the_changed_weights_themselves() -> None:
    small = {"dense": np.zeros((2, 3))}
    assert after_two_rounds().missed_bytes("bob", small) == 24
    assert after_two_rounds().missed_bytes("ada", small) == 20


def test_methods_that_leave_the_base_alone_cost_nothing_more() -> None:
    published = AdapterPublished("", '{"simulation": {"newest_change_bytes": 0}}', 0.0)
    downloads = BaseDownloads().after(published, 0).after(TaskClaimed("ada", 1, ""), 1)
    assert downloads.followed == {}
    assert downloads.missed_bytes("bob", {}) == 0


def plan_of_one_a_round(method: str) -> RunPlan:
    """Use rank-1 changes, so that one is smaller than the full base model and two are larger."""
    return run_plan(
        method={"method": method},
        clients__count=3,
        clients__per_round=1,
        clients__ranks=[1],
        rounds__num_rounds=10,
        clients__dropout=0.3,
        rounds__quorum=1.0,
    )


def downloads_told_by(folder: Path) -> list[int]:
    """Reference implementation: each round's downloads, computed only from the claims in the journal."""
    slice_bytes = Layout(SPEC, 1).size_bytes
    sizes: list[int] = []
    has: dict[str, int] = {}
    totals = []
    now = 0
    for event in journal_of(folder):
        match event:
            case TaskClaimed(client_id=client):
                now += slice_bytes + min(WHOLE_BASE, sum(sizes[has.get(client, 0) :]))
                has[client] = len(sizes)
            case AdapterPublished(report_json=report):
                sizes.append(json.loads(report)["simulation"]["newest_change_bytes"])
                totals.append(now)
                now = 0
            case RoundOpened(attempt=attempt):
                assert attempt <= 3
    return totals


@pytest.mark.parametrize("method", ["flora", "fedex-lora"])
def test_a_run_charges_what_its_journal_says(method: str, tmp_path: Path) -> None:
    execute_run(plan_of_one_a_round(method), material_on(NumpyWork()), tmp_path)
    found = [row.download_bytes for row in read_results(tmp_path).rounds]
    assert found == downloads_told_by(tmp_path)
    beside_the_slice = {each - Layout(SPEC, 1).size_bytes for each in found}
    assert WHOLE_BASE in beside_the_slice
    if method == "flora":
        assert any(0 < each < WHOLE_BASE for each in beside_the_slice), "a recent participant downloads little"


def test_a_resumed_run_charges_the_same(tmp_path: Path) -> None:
    class Interrupted(NumpyWork):
        def train(self, task: Any) -> Any:
            if len(self.trained) == 5:
                raise KeyboardInterrupt
            return super().train(task)

    def rounds(name: str) -> tuple[RoundRow, ...]:
        return read_results(tmp_path / name).rounds

    plan = plan_of_one_a_round("flora")
    execute_run(plan, material_on(NumpyWork()), tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        execute_run(plan, material_on(Interrupted()), tmp_path / "cut")
    execute_run(plan, material_on(NumpyWork()), tmp_path / "cut")
    assert rounds("cut") == rounds("whole")
