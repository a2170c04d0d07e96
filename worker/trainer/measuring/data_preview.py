"""The summary of a site's data before it joins. It needs the model's tokenizer and configuration, not its weights."""

from collections.abc import Sequence

from raflora.common.reports.data_summary import DataSummary
from raflora.common.tasks import task_spec
from raflora.worker.config import WorkerConfig
from raflora.worker.data.loading import Reading
from raflora.worker.data.progress import progress_log
from raflora.worker.data.site_records import history_of
from raflora.worker.site_state.split_rule import PENDING_FOLDER, PREPARED_FOLDER
from raflora.worker.trainer.data_loading import site_examples
from raflora.worker.trainer.measuring.length_survey import survey_lengths
from raflora.worker.trainer.model.base_model import resolve_folder
from raflora.worker.trainer.model.preprocessing import with_chat_default
from raflora.worker.trainer.model.shapes import _on_meta, parameters_per_rank
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import length_limit, tokenizer_in
from raflora.worker.trainer_protocol import ModelOrder, Preview, Previewed

_MANY_EXAMPLES = 16  # per record; a batch counts records
_MAX_PIECES = 6  # of the example that is shown: three prompts and their answers
_END_CHARACTERS = 160  # shown at each end of a piece


def preview_data(config: WorkerConfig, order: ModelOrder) -> DataSummary:
    """Return the summary of `preview_site`."""
    return preview_site(config, order).summary


def answer_preview(config: WorkerConfig, request: Preview) -> Previewed:
    """Return the survey or the summary that joining asks for, and show the progress."""
    progress_log.setLevel("INFO")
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
        per_rank=parameters_per_rank(model, order),
        prompt_format=used.prompt_format if used else "",
        identifiers=data.identifiers,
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
