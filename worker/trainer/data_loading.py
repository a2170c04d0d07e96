"""Loading of a site's data in the trainer: its split, its examples, and the record of their use."""

from collections.abc import Sequence
from dataclasses import replace

import structlog

from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.legacy_labels import read_with_legacy_labels
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.data import LocalData, load_data
from raflora.worker.trainer.tasks.site_data.splitting import SiteHistory
from raflora.worker.trainer.tasks.site_records import SiteRecords, history_of, open_records
from raflora.worker.trainer.tasks.task import Preparation
from raflora.worker.trainer_protocol import Load

log = structlog.get_logger()


def load_site_data(
    config: WorkerConfig, model: AdaptedModel, request: Load, *, is_first: bool
) -> tuple[Preparation, LocalData, SiteRecords]:
    """Load the data under the site's rule of the split, which the first process of a group stores. Raises DataError."""
    order = request.order
    history, is_independent = history_of(config, order)
    history = replace(history, keeps_holdout=request.keeps_holdout)
    preparation, data = prepare_data(config, model, order.seed, is_independent=is_independent, history=history)
    return preparation, data, open_records(config, order, data, may_write=is_first)


def prepare_data(
    config: WorkerConfig,
    model: AdaptedModel,
    seed: int,
    *,
    is_independent: bool = False,
    history: SiteHistory | None = None,
) -> tuple[Preparation, LocalData]:
    """Load and prepare this site's data for the model's task. Raises DataError."""
    wanted = config.data.model_copy(update={"train": ""}) if config.evaluator else config.data

    def read(labels: Sequence[str]) -> tuple[Preparation, LocalData]:
        preparation = model.task.prepare(model.folder, model.base, labels, config.data)
        return preparation, load_data(
            wanted,
            preparation,
            seed=seed,
            offline=config.model.offline,
            task=model.task.name,
            labels=labels,
            is_independent=is_independent,
            history=history,
        )

    found, numbers = read_with_legacy_labels(read, model.labels, config.state_dir)
    if numbers:
        log.warning("labels", why=numbers)
    return found
