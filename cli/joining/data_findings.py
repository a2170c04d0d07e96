"""What a site's records suggest for its settings, and a trial of them that keeps nothing."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

from raflora.cli.diagnosis.hub import require_hub
from raflora.cli.joining.cleanup import deleted_afterwards
from raflora.cli.joining.lines import Line, print_section
from raflora.cli.joining.preview import NOT_COUNTED, data_lines, folder_lines, length_and_data_lines, record_lines
from raflora.cli.joining.worker_settings import Settings, parse_overrides, worker_config
from raflora.cli.support.formatting import plain
from raflora.cli.support.site_settings import flattened
from raflora.common.errors import ConfigError
from raflora.common.system.environment import current_environment
from raflora.common.tasks import IMAGE_TEXT, IMAGE_TEXT_TOKENS, task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, Table, mapped_table, setting
from raflora.worker.data.columns.contents import column_names
from raflora.worker.data.columns.detection import DetectedColumns, detect_columns
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.records.conversations import TEXT
from raflora.worker.data.records.targets import TargetReader, target_reader
from raflora.worker.policy_config import SitePolicy
from raflora.worker.readers.decoding import as_json
from raflora.worker.readers.reading import FILE_KINDS, kind_of
from raflora.worker.readers.review_status import is_rejected
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.site_state.split_rule import PREPARED_LOCK, adopt_pending, read_rule

_SHOWN = 3
_SHOWN_CHARACTERS = 60
_SHOWN_COLUMNS = 100  # of the example on one screen
MAX_LENGTH = "data.max_length"
_PATTERNS_ONLY: Settings = {"data.identifier_classifiers": []}  # a trial downloads no classifier
_CONVENTIONS = {
    "option_columns": "the options follow the question",
    "json_columns": "these cells are read as lists or objects",
    "answer_form": "of the forms index, text and json, the answers have this one",
    "enable_thinking": "the answers have reasoning, so any reasoning mode of the model is turned on",
}


@dataclass(frozen=True)
class Findings:
    """Settings that follow from the data, and what the site is shown of it."""

    settings: Settings
    lines: Sequence[str]


async def show_data(data: Path, model: ModelRequest, set_: Sequence[str]) -> None:
    """Print what joining a federation with this model would show of the data, and keep nothing. Raises ConfigError."""
    set_up_logs("text", "warning")
    handshake = HandshakeResult.by_default(model)
    with TemporaryDirectory() as scratch, temporary_copy(Path(scratch), "."):
        given = {"data.train": str(data), "model.path": model.base_model, "state_dir": scratch}
        settings = parse_overrides(set_) | given
        draft = with_policy_file(worker_config(settings))
        found = detected(draft, handshake)
        await asyncio.to_thread(require_hub, draft.model)
        print(f"task        {model.task}", f"your data   {data}", *found.lines, sep="\n")
        trial = _PATTERNS_ONLY | found.settings | settings
        counted = await counted_records(trial, draft.policy, handshake, may_group=True)
    if counted.lines[0].startswith(NOT_COUNTED):
        raise ConfigError(counted.lines[0])
    print_section("counts", counted.lines)
    chosen = found.settings | counted.settings
    print_section(
        "settings",
        (f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in chosen.items() if key not in settings),
    )


@asynccontextmanager
async def trial_site(handshake: HandshakeResult, set_: Sequence[str]) -> AsyncIterator[WorkerConfig]:
    """Yield the settings that joining would write, with the records prepared in a temporary state folder.

    `set_` names the data and the model. Raises ConfigError.
    """
    set_up_logs("text", "warning")
    with TemporaryDirectory() as scratch, temporary_copy(Path(scratch), "."):
        settings = _PATTERNS_ONLY | parse_overrides(set_) | {"state_dir": scratch}
        draft = worker_config(settings)
        settings = detected(draft, handshake).settings | settings
        await asyncio.to_thread(require_hub, draft.model)
        counted = await counted_records(settings, draft.policy, handshake, may_group=True)
        if counted.lines[0].startswith(NOT_COUNTED):
            raise ConfigError(counted.lines[0])
        adopt_pending(draft.state_dir)
        yield worker_config(settings | counted.settings)


def temporary_copy(state_dir: Path, folder: str) -> AbstractContextManager[None]:
    """Return a context after which the prepared records in this folder are deleted."""
    return deleted_afterwards(state_dir / folder, lock=state_dir / PREPARED_LOCK, environment=current_environment())


def detected(draft: WorkerConfig, handshake: HandshakeResult) -> Findings:
    """Return the settings that the first records suggest, and a few of these records. Raises ConfigError."""
    task = handshake.model.task
    labels = handshake.model.labels
    rows = sample_rows(draft, task)
    has_trained = has_sent_results(draft.state_dir)
    try:
        found = detect_columns(task, labels, rows, _explicit_columns(draft), draft.data, has_trained=has_trained)
    except ConfigError as error:
        print_section("files", folder_lines(draft, task))
        print_section("not read", map(plain, getattr(error, "__notes__", ())))
        raise
    advice = []
    if with_policy_file(draft).policy.privacy:  # no record may decide how others are read, or what the site reports
        advice = [
            f"            ! with a privacy budget, only you can set this: {plain(setting(key, value))} "
            f"({_CONVENTIONS[key]})"
            for key, value in found.conventions.items()
        ]
        found = replace(found, conventions={})
    added: Settings = {f"data.{key}": column for key, column in found.columns.items()}
    added |= flattened(found.conventions, "data.")
    added |= {"data.one_hot": True} if found.one_hot else {}
    added |= {MAX_LENGTH: IMAGE_TEXT_TOKENS} if task == IMAGE_TEXT else {}
    if task == CAUSAL_LM and not has_trained:
        is_plain_text = Table(task, labels, rows, found.applied_to(draft.data)).format == TEXT
        added |= {"data.documents": True} if is_plain_text else {}
    return Findings(added, [*_examples(rows, found, labels, task, draft.data), *advice])


async def counted_records(
    settings: Settings, rules: SitePolicy, handshake: HandshakeResult, *, may_group: bool, again: bool = False
) -> Findings:
    """List the files, prepare all records, and return the groups and the length that they suggest, with their counts.

    With `again`, the length is chosen although the settings have one.
    """
    model = handshake.model
    print_section("files", folder_lines(worker_config(settings), model.task))
    grouping, lines = record_lines(worker_config(settings), model.task, model.labels, may_group=may_group)
    added = {f"data.{grouping.key}": grouping.value} if grouping else {}
    config = worker_config(settings | added).model_copy(update={"policy": rules})
    if not again and ("max_length" in config.data.model_fields_set or has_sent_results(config.state_dir)):
        return Findings(added, [*await data_lines(config, handshake), *lines])
    length, counts = await length_and_data_lines(config, handshake)
    return Findings(added | ({MAX_LENGTH: length} if length else {}), [*counts, *lines])


def outdated_by(rows: Sequence[Row], draft: WorkerConfig, inherited: Collection[str]) -> set[str]:
    """Return the inherited settings that do not hold for new data. Raises ConfigError if only the site can tell."""
    names = column_names(rows)
    found = {key for key, name in _explicit_columns(draft).items() if name not in names}
    found |= set() if {*draft.data.option_columns} <= {*names} else {"option_columns"}
    if not has_sent_results(draft.state_dir):  # afterwards, other conventions could move records to the other split
        found |= _CONVENTIONS.keys() - {"option_columns"}
    elif "data.answer_form" in inherited and draft.data.choices_column in names:
        raise ConfigError(
            f"data.answer_form = {draft.data.answer_form!r} describes the earlier data; say what the new answers are "
            f"with {setting('answer_form', 'index')} or {setting('answer_form', 'text')}"
        )
    return {f"data.{key}" for key in found}.intersection(inherited)


def sample_rows(config: WorkerConfig, task: str = "") -> list[Row]:
    """Return the first records of tables or documents, for column detection. Raises ConfigError."""
    data = config.data.train
    source, _ = sources_of(config.data, task, read_rule(config.state_dir))
    try:
        if source is None or (config.trainer.script and kind_of(data) not in FILE_KINDS) or not source.files:
            return []
        rows = source.sample(columns_of(config.data))
    except DataError as error:
        print_section("files", folder_lines(config, task))
        raise ConfigError(str(error)) from None
    if not rows:
        raise ConfigError(f"{data}: contains no records")
    return [row for row in rows if not is_rejected(row)] or rows  # rejected records may have no label


def _explicit_columns(draft: WorkerConfig) -> Mapping[str, str]:
    """Return the column settings that were given with --set."""
    return {key: str(getattr(draft.data, key)) for key in draft.data.model_fields_set if key.endswith("_column")}


def _examples(
    rows: Sequence[Row], found: DetectedColumns, labels: Sequence[str], task: str, config: DataConfig
) -> Iterator[str]:
    """Yield a few records as input -> target, unless the reader selects the columns by name, and the unread columns.

    Only a terminal gets records, since any other output may end in a log.
    """
    if found.given:
        second = found.columns.get("text_pair_column") or found.columns.get("context_column")
        inputs = [found.given, *([second] if second else [])]
        yield f"            {plain(' + '.join(inputs))}  ->  {plain(found.target) or 'the class that is marked'}"
        reader = target_reader(task, labels, found.applied_to(config)) if task_spec(task).has_head else None
        if reader is not None:
            rows = mapped_table(Table(task, labels, rows, found.applied_to(config))).rows
            reader.look_at(rows)
        complete = (row for row in rows if {found.given, found.target or found.given} <= {*row.values})
        for place, row in enumerate(islice(complete, _SHOWN if sys.stdout.isatty() else 0)):
            texts = (plain(str(row.values.get(column) or "")) for column in inputs)
            shortened = (f"{text[:_SHOWN_CHARACTERS]}..." if text[_SHOWN_CHARACTERS:] else text for text in texts)
            example = f"            {' + '.join(shortened)}  ->  {plain(_target_of(row, found, reader))}"
            yield Line(example, "" if place else example[:_SHOWN_COLUMNS])
    for key, value in found.conventions.items():
        yield f"            {_CONVENTIONS[key]} (data.{key} = {plain(json.dumps(value, ensure_ascii=False))})"
    if found.unread:
        yield f"            not read: {plain(', '.join(found.unread))}"


def _target_of(row: Row, found: DetectedColumns, reader: TargetReader | None) -> str:
    """Return the target that the record is read as, or else its target cell."""
    with suppress(DataError):
        if reader is not None:
            return reader.shown(row)
    cell = row.values.get(found.target, "")
    return as_json(cell) if isinstance(cell, list | dict) else str(cell)
