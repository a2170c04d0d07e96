"""Small sites skip the rounds of a simulation as they do in the service."""

from dataclasses import replace

import numpy as np
import pytest
from numpy_site import NumpyWork, material_on, run_plan

from raflora.common.lora.core_matrix import with_zero_cores
from raflora.coordinator.config import BaseModelConfig
from raflora.coordinator.federation.small_sites import may_skip
from raflora.coordinator.manifest import Manifest
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation
from raflora.simulation.engine.run import coordinator_config

SIZES = (3000, 2000, 1000, 500, 200, 100)


class WithZeroCores(NumpyWork):
    def train(self, task):
        update = super().train(task)
        return replace(update, adapter=with_zero_cores(update.adapter, task.extra_core_rank))


def skipping(preset, *, ranks=(8,) * 6, min_organisations=3):
    work = NumpyWork()
    plan = run_plan(
        method={"preset": preset}, model__task="causal-lm", data__labels=[], rounds__passes=3, training__local_steps=0
    )
    sites = [SimulatedClient(f"site-{n}", ranks[n], np.arange(size), np.arange(0)) for n, size in enumerate(SIZES)]
    material = replace(material_on(work), model=BaseModelConfig(base_model="points", task="causal-lm"))
    config = coordinator_config(plan, material, sites, narrowest_layer=8)
    aggregation = config.aggregation.model_copy(update={"min_organisations": min_organisations})
    manifest = Manifest.of(config.model_copy(update={"aggregation": aggregation}), work.spec, "")
    state = initialize_federation(Setup(manifest, sites, work)).checkpoint.state
    return {int(name[-1]) for name in may_skip(state.known_rules, state.training, state.training_clients)}


@pytest.mark.parametrize("preset", ["init", "init-secure"])
def test_all_but_the_three_largest_sites_may_skip(preset):
    assert skipping(preset) == {3, 4, 5}


def test_a_simulated_secure_sum_keeps_its_organizations_at_the_highest_rank():
    assert skipping("init-secure", min_organisations=4) == {4, 5}
    assert skipping("init-secure", ranks=(8, 4, 4, 8, 4, 8)) == {4}
