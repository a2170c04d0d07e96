"""The summary of a site's data before it joins. It needs the model's tokenizer and configuration, not its weights."""

from raflora.common.reports.data_summary import DataSummary
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.model.base_model import resolve_folder
from raflora.worker.trainer.model.preprocessing import with_chat_default
from raflora.worker.trainer.model.shapes import _on_meta
from raflora.worker.trainer.tasks.data import load_data
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.site_records import history_of
from raflora.worker.trainer_protocol import ModelOrder, Previewed


def preview_data(config: WorkerConfig, order: ModelOrder) -> DataSummary:
    """Return the summary of `preview_site`."""
    return preview_site(config, order).summary


def preview_site(config: WorkerConfig, order: ModelOrder) -> Previewed:
    """Read and prepare the data as for training, and count it. Raises ModelError or DataError."""
    folder = resolve_folder(config.model)
    model = _on_meta(config.model, order)
    config = with_chat_default(config, order, folder)
    preparation = task_named(order.task).prepare(folder, model, order.labels, config.data)
    wanted = config.data.model_copy(update={"train": ""}) if config.evaluator else config.data
    history, is_independent = history_of(config, order)
    data = load_data(
        wanted,
        preparation,
        seed=order.seed,
        offline=config.model.offline,
        task=order.task,
        labels=order.labels,
        is_independent=is_independent,
        history=history,
    )
    return Previewed(data.summary, data.count_units(per_person=True)[1], data.opt_outs)
