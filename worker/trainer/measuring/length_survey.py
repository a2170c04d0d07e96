"""What joining needs to choose `data.max_length`: a sample of the records' lengths, the model's limit and its size."""

import heapq
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any

from raflora.common.tasks import task_spec
from raflora.worker.config import MAX_LENGTH, WorkerConfig
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.progress import with_progress
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import read_rule
from raflora.worker.trainer.model.base_model import device_of, resolve_folder
from raflora.worker.trainer.model.precision import with_gpu_dtype
from raflora.worker.trainer.model.preprocessing import with_chat_default
from raflora.worker.trainer.model.shapes import _on_meta, shapes_of
from raflora.worker.trainer.progress import memory_bytes
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import length_limit, tokenizer_in
from raflora.worker.trainer_protocol import LengthSurvey, ModelOrder

_SAMPLED_RECORDS = 1000
_SAMPLED_DOCUMENTS = 100


def survey_lengths(config: WorkerConfig, order: ModelOrder) -> LengthSurvey:
    """Measure a random sample. With a privacy budget, no record is read. Raises ModelError or DataError."""
    folder = resolve_folder(config.model)
    model = _on_meta(config.model, order)
    shapes = shapes_of(config.model, order)
    device = device_of(config.model)
    has_budget = config.policy.privacy is not None
    dtype = with_gpu_dtype(config.model, folder, device, is_private=has_budget).dtype
    uncut = with_chat_default(config, order, folder).data.model_copy(update={"max_length": MAX_LENGTH})
    preparation = task_named(order.task).prepare(folder, model, order.labels, uncut)
    limit, limit_name = length_limit(MAX_LENGTH, tokenizer_in(folder), model)
    return LengthSurvey(
        lengths=[] if has_budget else sorted(_lengths(config, order.task, preparation)),
        limit=limit,
        limit_name=limit_name,
        modules=[(each.out_features, each.in_features) for each in shapes.spec.modules],
        base=shapes.base,
        dtype="float32" if dtype == "auto" else dtype,
        device=str(device),
        memory_bytes=memory_bytes(device),
    )


def _lengths(config: WorkerConfig, task: str, preparation: Any) -> Iterator[int]:
    source = next(filter(None, sources_of(config.data, task, read_rule(config.state_dir))))
    rows = with_progress(source.rows(columns_of(config.data), offline=config.model.offline), "sampling lengths")
    chance = Random(0)  # noqa: S311
    count = _SAMPLED_DOCUMENTS if config.data.documents else _SAMPLED_RECORDS
    convert = preparation.inputs if task_spec(task).has_head else preparation.example
    for row in heapq.nsmallest(count, rows, key=lambda _: chance.random()):
        with suppress(DataError):  # the preparation reports it, unless the record is left out
            yield max(values.shape[-1] for values in preparation.collator([convert(row)]).values())
