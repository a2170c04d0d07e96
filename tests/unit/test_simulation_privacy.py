"""A simulated client's privacy budget: the noise that a worker would choose, and arms without a budget."""

import pytest
from experiments import experiment_of

from raflora.common.errors import ConfigError
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.config import TrainingConfig
from raflora.coordinator.manifest import build_plan
from raflora.simulation.engine.federation import privacy_of
from raflora.simulation.experiment import PrivacySection
from raflora.simulation.schedule import first_plans
from raflora.worker.agent.messages import Blob, Task, TaskKind
from raflora.worker.agent.privacy.budget import privacy_for
from raflora.worker.policy_config import PrivacyPolicy

TRAINING = TrainingConfig(learning_rate=0.01, local_epochs=1.5, batch_size=16)
PLAN = build_plan(TRAINING, learning_rate=0.01, seed=1, freezes_lora_A=False)


def test_a_client_trains_as_a_worker_with_that_budget_would() -> None:
    plan = TrainingPlan(0.01, 0, 1.5, 16, 0.0, 1.0, 0, 1)
    task = Task(TaskKind.TRAIN, 1, 1, 1, 8, 1.0, Blob("a" * 64, 100), plan, "b" * 64, num_rounds=5)
    theirs = privacy_for(PrivacyPolicy(epsilon=4), task, 100, ())
    assert privacy_of(PrivacySection(epsilon=4), PLAN, num_examples=100, num_rounds=5) == theirs
    assert theirs.steps == 11


def test_without_a_budget_there_is_no_noise() -> None:
    assert privacy_of(PrivacySection(), PLAN, num_examples=100, num_rounds=5) is None
    assert privacy_of(None, PLAN, num_examples=100, num_rounds=5) is None


def test_a_custom_script_cannot_have_a_privacy_budget() -> None:
    experiment = experiment_of(model={"script": ["train.py"]})
    private = experiment.model_copy(update={"privacy": PrivacySection(epsilon=4)})
    assert first_plans(experiment)
    with pytest.raises(ConfigError, match=r"model\.script and privacy\.epsilon"):
        first_plans(private)
