"""Training in float16."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch
from structlog.testing import capture_logs
from tiny_models import PLAN

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.model.folded_factors import FoldedFactors, folded_factors
from raflora.worker.trainer.self_test.models import BATCH_SIZE, LANGUAGE, batch_for, save_models, write_start
from raflora.worker.trainer.training import train

pytestmark = pytest.mark.torch


@pytest.fixture
def model(tmp_path):
    save_models(tmp_path)
    model = load_model(ModelConfig(path=str(tmp_path / LANGUAGE.task), device="cpu", offline=True), LANGUAGE)
    for parameter in model.live.parameters():
        parameter.data = parameter.data if parameter.requires_grad else parameter.data.half()
    model.dtype = torch.float16
    write_start(model, has_core=True)
    return model


@pytest.mark.parametrize("is_folded", [True, False])
def test_a_cores_gradient_may_exceed_float16(model, is_folded):
    core = model.remainder[0]
    layer = model.layers[core.name]
    with folded_factors(model) if is_folded else nullcontext(FoldedFactors(())) as factors:
        factors.fold()
        with torch.autocast("cpu", torch.float16):
            output = layer(torch.ones(1000, layer.in_features).half())
        output.backward(torch.full_like(output, 1000))
        factors.unfold()
    assert torch.finfo(torch.float16).max < core.parameter.grad.abs().max() < torch.inf


@pytest.mark.parametrize("muon", [{"muon_step": 1e-6}, {"uses_adapter_muon": True, "recipe_name": "5"}])
def test_only_the_first_round_skips_steps_to_find_the_loss_scale_and_says_so(model, muon):
    model.loss_scale = 2.0**24, 0
    collator = model.task.prepare(model.folder, model.base, model.labels, DataConfig()).collator
    plan = replace(PLAN, local_steps=12, batch_size=BATCH_SIZE, learning_rate=1e-6, **muon)
    with capture_logs() as logs:
        for _ in range(2):
            train(model, batch_for(LANGUAGE), plan, collator=collator, report=lambda *_: None)
    (entry,) = (entry for entry in logs if "skipped" in entry)
    assert 0 < entry["skipped"] < entry["steps"] == 12
    assert entry["loss_scale"] == 2.0 ** (24 - entry["skipped"])
