"""The summary of a site's data before it joins. It needs the model's tokenizer and configuration, not its weights."""

import heapq
from collections.abc import Iterator, Sequence
from contextlib import suppress
from random import Random
from typing import Any

from raflora.common.reports.data_summary import DataSummary
from raflora.common.tasks import task_spec
from raflora.worker.config import MAX_LENGTH, WorkerConfig
from raflora.worker.data.loading import Reading, columns_of, sources_of
from raflora.worker.data.progress import progress_log, with_progress
from raflora.worker.data.site_records import history_of
from raflora.worker.data.suggested import suggested_settings
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import PENDING_FOLDER, PREPARED_FOLDER, read_rule
from raflora.worker.trainer.data_loading import site_examples
from raflora.worker.trainer.model.base_model import device_of, resolve_folder
from raflora.worker.trainer.model.precision import with_gpu_dtype
from raflora.worker.trainer.model.preprocessing import with_chat_default
from raflora.worker.trainer.model.shapes import _on_meta, shapes_of
from raflora.worker.trainer.progress import memory_bytes
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import length_limit, tokenizer_in
from raflora.worker.trainer_protocol import LengthSurvey, ModelOrder, Preview, Previewed

_MANY_EXAMPLES = 16  # per record; a batch counts records
_MAX_PIECES = 6  # of the example that is shown: three prompts and their answers
_END_CHARACTERS = 160  # shown at each end of a piece
_SAMPLED_RECORDS = 1000
_SAMPLED_DOCUMENTS = 100


def answer_preview(config: WorkerConfig, request: Preview) -> Previewed:
    """Return the survey or the summary that joining asks for, and show the progress."""
    progress_log.setLevel("INFO")
    if request.suggests:
        return Previewed(DataSummary(), suggested=suggested_settings(config, request.order.task, request.order.labels))
    if request.is_survey:
        return Previewed(DataSummary(), survey=survey_lengths(config, request.order))
    return preview_site(config, request.order, PENDING_FOLDER)


def preview_site(config: WorkerConfig, order: ModelOrder, copy_folder: str = PREPARED_FOLDER) -> Previewed:
    """Read and prepare the data as for training, and count it. Raises ModelError or DataError."""
    folder = resolve_folder(config.model)
    model = _on_meta(config.model, order)
    config = with_chat_default(config, order, folder)
    preparation = task_named(order.task).prepare(folder, model, order.labels, config.data)
    history, is_independent = history_of(config, order)
    reading = Reading(order.task, tuple(order.labels), order.seed, is_independent)
    data = site_examples(config, preparation, folder, reading, history, copy_folder=copy_folder)
    notes = data.notes
    if data.summary.num_truncated and data.summary.max_length < config.data.max_length:
        most, name = length_limit(config.data.max_length, tokenizer_in(folder), model)
        notes += (f"data.max_length has no effect beyond {name} ({most} tokens)",)
    if (per_record := len(data.train) // max(1, data.num_examples)) >= _MANY_EXAMPLES:
        notes += (
            f"a record has about {per_record:,} examples, so a pass has few and long steps; divide long documents",
        )
    used = data.preprocessing if task_spec(order.task).is_language_model else None
    return Previewed(
        data.summary,
        data.count_units(per_person=True)[1],
        data.opt_outs,
        notes,
        _marked(data.shown),
        prompt_format=used.prompt_format if used else "",
        identifiers=data.identifiers,
        teaches=data.teaches,
    )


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


def _marked(pieces: Sequence[tuple[str, bool]]) -> str:
    """Write an example on one line, with its trained pieces in double brackets. Long pieces lose their middle."""
    texts = []
    for text, is_trained in pieces[:_MAX_PIECES]:
        hidden = len(text) - 2 * _END_CHARACTERS
        shortened = f"{text[:_END_CHARACTERS]} ({hidden:,} more characters) {text[-_END_CHARACTERS:]}"
        shown = min(text, shortened, key=len).replace("\n", "\\n")
        texts.append(f"[[{shown}]]" if is_trained else shown)
    return "".join(texts) + (" (more turns follow)" if pieces[_MAX_PIECES:] else "")


def _lengths(config: WorkerConfig, task: str, preparation: Any) -> Iterator[int]:
    source = next(filter(None, sources_of(config.data, task, read_rule(config.state_dir))))
    rows = with_progress(source.rows(columns_of(config.data), offline=config.model.offline), "sampling lengths")
    chance = Random(0)  # noqa: S311
    count = _SAMPLED_DOCUMENTS if config.data.documents else _SAMPLED_RECORDS
    convert = preparation.inputs if task_spec(task).has_head else preparation.example
    for row in heapq.nsmallest(count, rows, key=lambda _: chance.random()):
        with suppress(DataError):  # the preparation reports it, unless the record is left out
            yield max(values.shape[-1] for values in preparation.collator([convert(row)]).values())
