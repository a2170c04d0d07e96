"""A coordinator that announced secure aggregation cannot get an individual update from a worker."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from worker_site import Site, scripted_site, train

from raflora.v1 import federation_pb2 as pb


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with scripted_site(tmp_path) as made:
        made.script.min_organisations = 3
        yield made


async def test_training_that_is_too_short_for_secure_aggregation_is_refused(site: Site) -> None:
    few_steps = train(1)
    one_batch = train(2)
    one_batch.plan.batch_size = 1_000
    one_batch.plan.local_steps = 10
    for task in (few_steps, one_batch):
        task.masked.CopyFrom(pb.MaskedTask(step=pb.MASKED_STEP_WORK, min_organisations=3))
    site.script.tasks = [few_steps, one_batch]

    await site.work()

    steps, batch = (failure.message for failure in site.coordinator.failures)
    assert "trains for 2 of the 4 steps that are needed" in steps
    assert "fill 1 of the 4 batches of 1000" in batch
    assert not site.coordinator.updates


async def test_an_update_never_leaves_without_its_mask(site: Site) -> None:
    plain = train(1)
    alone = train(2)
    alone.masked.CopyFrom(pb.MaskedTask(step=pb.MASKED_STEP_WORK, min_organisations=1))
    site.script.tasks = [plain, alone]

    await site.work()

    assert [failure.reason for failure in site.coordinator.failures] == ["policy_refused"] * 2
    assert "an update that is not masked" in site.coordinator.failures[0].message
    refusal = site.coordinator.failures[1].message
    assert "a sum of 1 organizations; this worker joined for secure aggregation with sums of 3" in refusal
    assert not site.coordinator.updates
