"""The trainer's rounds on a part of a site's examples."""

from dataclasses import replace

import pytest
from tiny_models import LLAMA_ORDER, PLAN, tiny_llama

from raflora.common.lora.adapter import initial_adapter
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.model.adapter import load_model, write_adapter
from raflora.worker.trainer.training import train

pytestmark = [pytest.mark.torch, pytest.mark.search]


def test_two_rounds_of_half_an_epoch_train_on_each_example_once(tmp_path):
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu", offline=True), LLAMA_ORDER)
    collator = model.task.prepare(model.folder, model.base, model.labels, DataConfig()).collator
    rows = [list(range(10 + number, 15 + 2 * number)) for number in range(8)]
    examples = [{"input_ids": row, "labels": row} for row in rows]
    write_adapter(model, initial_adapter(model.spec, 2, seed=0), scaling=1.0)
    halves = replace(PLAN, local_steps=0, local_epochs=1.0, batch_size=1, epoch_parts=2)
    seen = []
    with model.base.get_input_embeddings().register_forward_pre_hook(lambda _, given: seen.extend(given[0].tolist())):
        for number in (0, 1):
            train(model, examples, replace(halves, part_number=number), collator=collator, report=lambda *_: None)
    assert sorted(seen) == rows
