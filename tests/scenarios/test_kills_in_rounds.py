"""kill -9 of a real trainer in the middle of its rounds."""

import pytest
from coordinators import config_of, serving
from group_bench import site
from ledger_entries import trainings_in
from masking_sites import stored
from structlog.testing import capture_logs
from tiny_models import LLAMA_ORDER
from trainer_fork_server import with_torch

from raflora.coordinator.defaults import default_settings
from raflora.worker.agent.privacy.ledger import interrupted_training
from raflora.worker.agent.run import work
from raflora.worker.config import CoordinatorAddress
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy

pytestmark = [pytest.mark.search, pytest.mark.torch]


async def federate(folder, failpoints):
    """Run a partial round of four steps, and return its adapter's digest, the site's position and its last failure."""
    folder.mkdir()
    written = default_settings(8, "seq2seq")  # for recipe 4
    config = config_of(
        folder / "coordinator",
        model={"base_model": "llama", "task": "causal-lm"},
        adapter={**written["adapter"], "target_modules": ["v_proj"]},
        training={**written["training"], "batch_size": 1},
        rounds={"passes": 1, "min_clients": 1, "evaluate_every": 0, "finish_in": "0.001s"},
    )
    async with serving(config) as address:
        where = CoordinatorAddress(address=address)
        ada = site(folder / "ada", LLAMA_ORDER, coordinator=where, home="off", checkpoint_seconds=0, compared_prompts=0)
        ada.state_dir.mkdir()
        await work(ada, with_torch("tests.armed_trainer", failpoints))
    assert not list(ada.state_dir.glob("checkpoint/*"))
    state = stored(config)
    assert state.history[0].contributions[0].update.partial.steps == 4
    return state.adapter_digest, (ada.state_dir / "positions.json").read_text(), state.clients["ada"].last_failure


async def test_a_trainer_that_is_killed_every_few_steps_loses_nothing(tmp_path):
    *expected, _ = await federate(tmp_path / "undisturbed", "")
    *found, failure = await federate(tmp_path / "killed", "kill@checkpoint.saved:2")
    assert failure.startswith("trainer_died")
    assert found == expected


async def test_killed_dp_sgd_pays_once_for_one_update(tmp_path):
    """A trainer that did not resume would be killed at its third step forever."""
    config = config_of(
        tmp_path / "coordinator",
        model={"base_model": "llama", "task": "causal-lm"},
        adapter={"global_rank": 8, "target_modules": ["v_proj"]},
        training={"batch_size": 2, "local_steps": 5, "learning_rate": 0.01},
        rounds={"num_rounds": 1, "min_clients": 1, "evaluate_every": 0},
    )
    policy = SitePolicy(privacy=PrivacyPolicy(epsilon=1.0, num_examples="exact"))
    settings = {"home": "off", "checkpoint_seconds": 0, "compared_prompts": 0, "policy": policy}
    async with serving(config) as address:
        ada = site(tmp_path / "ada", LLAMA_ORDER, coordinator=CoordinatorAddress(address=address), **settings)
        ada.state_dir.mkdir()
        await work(ada, with_torch("tests.armed_trainer", "kill@checkpoint.saved:3"))
    assert stored(config).clients["ada"].last_failure.startswith("trainer_died")
    assert not list(ada.state_dir.glob("checkpoint/*"))
    (paid,) = trainings_in(ada.state_dir)
    (tmp_path / "restored" / paid.mark).mkdir(parents=True)
    assert interrupted_training(ada.state_dir, tmp_path / "restored") is None, "its update has left"


async def test_a_trainer_that_is_killed_for_lack_of_memory_is_followed_by_one_with_half_the_micro_batch(tmp_path):
    config = config_of(
        tmp_path / "coordinator",
        model={"base_model": "llama", "task": "causal-lm"},
        adapter={"global_rank": 8, "target_modules": ["v_proj"]},
        training={"batch_size": 4, "local_steps": 2, "learning_rate": 0.01},
        rounds={"num_rounds": 1, "min_clients": 1, "evaluate_every": 0},
    )
    async with serving(config) as address:
        where = CoordinatorAddress(address=address)
        ada = site(tmp_path / "ada", LLAMA_ORDER, coordinator=where, home="off", compared_prompts=0)
        ada.state_dir.mkdir()
        with capture_logs() as logs:
            await work(ada, with_torch("tests.short_of_memory_trainer", "8", "kill", "2"))
    assert stored(config).history[0].contributions[0].update.metrics["micro_batch"] == 2
    (warning,) = [each for each in logs if "fewer examples at once" in each["event"]]
    assert "batch_size" in warning["advice"]
