"""Loading of a site's data in the trainer: its split, its examples, and the record of their use."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from os.path import isfile
from pathlib import Path

import structlog

from raflora.common.errors import TooBusy
from raflora.common.tasks import Input, task_spec
from raflora.worker.config import WorkerConfig
from raflora.worker.data.data_warnings import warn_unread_parts
from raflora.worker.data.loading import LocalData, Reading, load_data, load_split, sources_of
from raflora.worker.data.prepared_copy import PreparedCopy, key_of, preparing_alone, recorded_logs
from raflora.worker.data.site.splitting import SiteHistory, SiteSplit
from raflora.worker.data.site_records import SiteRecords, history_of, open_records
from raflora.worker.data.source import Source
from raflora.worker.readers.reading import file_of
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import PREPARED_FOLDER, discard_pending, discard_prepared
from raflora.worker.trainer.legacy_labels import read_with_legacy_labels
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.out_of_memory import free_memory
from raflora.worker.trainer.site_identifiers import SiteIdentifiers
from raflora.worker.trainer.tasks.task import Preparation
from raflora.worker.trainer_protocol import Load

log = structlog.get_logger()


def search_before_loading(config: WorkerConfig, request: Load) -> None:
    """Let the classifiers search new data while the device is still empty. Raises DataError."""
    identifiers = identifiers_of(config, request)
    if identifiers.needs_search:
        identifiers.inputs()  # creates the secret, which takes the lock too
        with preparing_alone(config.state_dir), recorded_logs():
            if identifiers.needs_search:
                identifiers.rewrite(records_of(identifiers), config.state_dir)
        free_memory()


def identifiers_of(config: WorkerConfig, request: Load) -> SiteIdentifiers:
    """Return the identifiers in the data that this request loads. Raises DataError."""
    order = request.order
    history, is_independent = history_of(config, order)
    reading = Reading(order.task, tuple(order.labels), order.seed, is_independent)
    return _identifiers(config, reading, replace(history, keeps_holdout=request.keeps_holdout))


def on_cpu(config: WorkerConfig) -> WorkerConfig:
    """Return the settings for a classifier of identifiers while the base model fills the device."""
    return config.model_copy(update={"model": config.model.model_copy(update={"device": "cpu"})})


def records_of(identifiers: SiteIdentifiers, preparation: Preparation | None = None) -> SiteSplit:
    """Read the site's records as they are, without repeating the warnings of a load. Raises DataError."""
    with recorded_logs():
        history = identifiers.history_for_split
        return load_split(
            identifiers.data, preparation, identifiers.reading, history, offline=identifiers.model.offline
        )[0]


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

    def read(labels: Sequence[str]) -> tuple[Preparation, LocalData]:
        preparation = model.task.prepare(model.folder, model.base, labels, config.data)
        reading = Reading(model.task.name, tuple(labels), seed, is_independent)
        return preparation, site_examples(on_cpu(config), preparation, model.folder, reading, history or SiteHistory())

    found, numbers = read_with_legacy_labels(read, model.labels, config.state_dir)
    if numbers:
        log.warning("labels", why=numbers)
    return found


def site_examples(
    config: WorkerConfig,
    preparation: Preparation,
    model_folder: Path,
    reading: Reading,
    history: SiteHistory,
    *,
    copy_folder: str = PREPARED_FOLDER,
) -> LocalData:
    """Return the examples, from the prepared copy if they are texts from local files. Raises DataError."""
    identifiers = _identifiers(config, reading, history)
    wanted = identifiers.data
    load = partial(load_data, wanted, preparation, offline=config.model.offline, **vars(reading))
    load = partial(load, history=identifiers.history_for_split, rewrite=identifiers.rewrite)
    if history.state_dir is None:
        return load()
    discard_pending(history.state_dir)  # a power failure may have left it
    sources = list(filter(None, sources_of(wanted, reading.task, history.rule)))
    key = ""
    with suppress(DataError):  # `load` reports it, once the copy of the missing data is deleted
        key = _key_of_copy(identifiers, sources, model_folder)
    if key:
        copy = PreparedCopy(history.state_dir, key, copy_folder, [note for each in sources for note in each.notes])
        try:
            needs_test_rows = task_spec(reading.task).is_language_model
            data = copy.load(partial(load, store=copy), history.rule, needs_test_rows=needs_test_rows)
        except (OSError, TooBusy) as error:
            log.warning("the prepared examples cannot be stored in state_dir, so they stay in memory", why=str(error))
        else:
            for source in sources:
                warn_unread_parts(source.name, source.notes)
            return data
    discard_prepared(history.state_dir, copy_folder)
    return load()


def _identifiers(config: WorkerConfig, reading: Reading, history: SiteHistory) -> SiteIdentifiers:
    data = config.data.model_copy(update={"train": ""}) if config.evaluator else config.data
    return SiteIdentifiers(data, config.model, reading, history, has_budget=config.policy.privacy is not None)


def _key_of_copy(identifiers: SiteIdentifiers, sources: Sequence[Source], model_folder: Path) -> str:
    """Return a digest of all that decides the examples, or "" if a change of it could go unnoticed."""
    data = identifiers.data
    reading = identifiers.reading
    history = identifiers.history
    spec = task_spec(reading.task)
    if spec.reads_files or spec.input is Input.FEATURES or data.group_by == "dicom":
        return ""
    files = [file for source in sources for file in source.files]
    files += [file_of(data.opt_out.expanduser())] if data.opt_out else []
    if not all(source.files for source in sources) or not all(map(isfile, files)):
        return ""
    reading = replace(reading, labels=()) if spec.is_language_model else reading  # a loaded model has placeholders
    of_model = [*model_folder.glob("*"), *model_folder.glob("additional_chat_templates/*")]
    keeps_holdout = history.keeps_holdout and data.test is not None
    of_split = history.rule.method, history.rule.reads_documents, history.has_test_budget, keeps_holdout
    settings = (
        data.model_dump(),
        reading,
        of_split,
        (history.rule.reads_marks, history.trains_all_facts),
        (identifiers.is_replacing, identifiers.has_budget),
        files,
    )
    with suppress(OSError):  # reading the file reports it
        return key_of(settings, [*files, *identifiers.inputs(), *sorted(filter(isfile, of_model))])
    return ""
