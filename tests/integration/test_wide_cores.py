"""A secure federation whose core matrices take 32-bit words, with real workers and a trainer without torch."""

import asyncio

from coordinators import serving
from masking_sites import RANKS, masking, site_of, stored
from statistics_trainer import SPEC
from trainer_fork_server import without_torch

from raflora.common.lora.adapter import AdapterSpec
from raflora.coordinator.manifest import Manifest
from raflora.worker.agent.run import work
from raflora.worker.site_state import egress

SETTINGS = {
    "model__task": "causal-lm",
    "model__labels": [],
    "adapter__modules_to_save": [],
    "adapter__download": "whole",
    "adapter__core": True,
    "adapter__core_merge": "moments",
    "aggregation__wide_cores": True,
    "training__core_optimizer": "muon",
    "training__learning_rate": 0.01,
    "training__local_steps": 200,
    "rounds__quorum": 5,
}


async def test_a_long_round_is_summed_with_wide_cores(tmp_path):
    config = masking(tmp_path, **SETTINGS)
    async with serving(config) as address:
        sites = (
            site_of(tmp_path, address, name).model_copy(update={"home": "off", "compared_prompts": 0}) for name in RANKS
        )
        await asyncio.gather(*(work(site, without_torch("reference_trainer")) for site in sites))
    assert len(stored(config).history) == 1
    narrow = Manifest.of(config, AdapterSpec(SPEC.modules), "").update_bytes(2, has_moments=True)
    (sent,) = (entry for entry in egress.read_entries(tmp_path / "ada/state")[0] if entry["kind"] == "update")
    assert sent["size_bytes"] == narrow + 2 * len(SPEC.modules) * 4 * 4
