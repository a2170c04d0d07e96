"""Inputs for `raflora plan` tests (settings, sites, facts of a large base model), and the command's output."""

import json
from pathlib import Path
from typing import Any

import pytest
from coordinators import BASE_MODEL, SPEC, settings_of, to_toml

from raflora.cli.main import main
from raflora.cli.planning.inputs import PlannedSite
from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.state import Profile
from raflora.worker.agent.profiling.measurement import Measurement, MemoryFit, Probe, Proposal
from raflora.worker.device.footprint import BaseFacts, StepSetting

HIDDEN = 3072
LAYERS = 28  # LLaMA-3.2-3B
LLAMA = BaseFacts(
    parameters=3_212_749_824,
    linear_parameters=2_818_572_288,
    hidden_size=HIDDEN,
    layers=LAYERS,
    vocabulary=128_256,
    dtype="bfloat16",
)
STEP = StepSetting(micro_batch=8, tokens=512, is_language_model=True)
SMALL = AdapterSpec((ModuleShape("a.query", 16, 12), ModuleShape("b.dense", 11, 20)), (TensorShape("head", (3, 16)),))


def config_of(**changes: Any) -> CoordinatorConfig:
    settings: dict[str, Any] = {
        "name": "gsm8k",
        "model": {"base_model": "llama", "task": "causal-lm"},
        "adapter": {"target_modules": ["query"], "global_rank": 8},
        "rounds": {"num_rounds": 10, "min_clients": 3},
        "training": {"learning_rate": 1e-4, "local_steps": 50, "batch_size": 4},
    }
    for name, value in changes.items():
        section, _, key = name.partition("__")
        settings.setdefault(section, {})[key] = value
    return CoordinatorConfig.model_validate(settings)


def site(name: str, rank: int, examples: int = 0, **profile: Any) -> PlannedSite:
    return PlannedSite(name, rank, "given", Profile(rank, examples or 1, **profile), knows_examples=examples > 0)


def told_plan(folder: Path, capsys: pytest.CaptureFixture[str], census: str, **changes: object) -> str:
    """What `raflora plan` prints for a federation of `changes`, in one line."""
    modules = [{"name": m.name, "out_features": m.out_features, "in_features": m.in_features} for m in SPEC.modules]
    tensors = [{"name": t.name, "shape": t.shape} for t in SPEC.tensors]
    spec = {"base_model_digest": BASE_MODEL, "modules": modules, "tensors": tensors}
    (folder / "spec.json").write_text(json.dumps(spec))
    settings = settings_of(folder, adapter__spec=str(folder / "spec.json"), **changes)
    (folder / "federation.toml").write_text(to_toml(settings))
    assert main(["plan", str(folder / "federation.toml"), *census.split()]) == 0
    return " ".join(capsys.readouterr().out.split())


def write_probe(folder: Path, site: str, memory_bytes: int, base_bytes: int, **changes: Any) -> Path:
    """Write the file that `raflora probe` creates at a site."""
    speeds = {8: 0.5, 64: 1.0}
    line = MemoryFit(base_bytes=base_bytes, bytes_per_rank=6 << 20, deviation=0.0)
    probe = Probe(
        base_model_digest="0" * 64,
        task="causal-lm",
        target_modules=("q_proj", "v_proj"),
        modules_to_save=(),
        lora_dropout=0.0,
        batch_size=8,
        max_length=256,
        dtype="auto",
        memory_batch=None,
        device="cuda",
        memory_bytes=memory_bytes,
        memory_share=0.9,
        measurements=tuple(
            Measurement(lora_rank=rank, peak_bytes=line.peak_bytes(rank), seconds_per_step=seconds, micro_batch=8)
            for rank, seconds in speeds.items()
        ),
        proposal=Proposal(lora_rank=64, examples_per_second=8.0, line=line, micro_batch=8),
    )
    file = folder / site / "probe.json"
    file.parent.mkdir()
    file.write_text(json.dumps({**probe.model_dump(mode="json"), **changes}))
    return file
