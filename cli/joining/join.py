"""Generation of a worker's settings file from a join token and a data file, after the user confirms a summary."""

import asyncio
import json
import shlex
import signal
import sys
import tomllib
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, TypeAlias

from cyclopts import Parameter
from cyclopts.types import UInt16
from cyclopts.validators import Number

from raflora.cli.diagnosis.hub import require_hub
from raflora.cli.joining.cleanup import deleted_afterwards
from raflora.cli.joining.consent_record import record_consent
from raflora.cli.joining.lines import Line, for_output, print_section
from raflora.cli.joining.max_length import record_choice, was_chosen
from raflora.cli.joining.preview import (
    NOT_COUNTED,
    consent_settings,
    data_lines,
    folder_lines,
    length_and_data_lines,
    privacy_lines,
    record_lines,
    review_lines,
    upload_lines,
)
from raflora.cli.joining.shared_noise import check_pinned_keys, is_new_consent, shared_noise_settings
from raflora.cli.planning.probe import probe
from raflora.cli.planning.probe_federation import handshake_from_coordinator
from raflora.cli.results.loading import is_namespaced_hub_id
from raflora.cli.support.formatting import plain
from raflora.cli.support.own_files import check_replaceable
from raflora.cli.support.roles import settings_of
from raflora.common.auth.join_token import TOKEN_PREFIX, JoinToken, parse_join_token
from raflora.common.errors import BadJoinToken, ConfigError, ProxyFailed
from raflora.common.modes import Protection, TrainedParts
from raflora.common.settings import read_toml
from raflora.common.system.durable import write_durably
from raflora.common.system.environment import current_environment
from raflora.common.tasks import IMAGE_TEXT, IMAGE_TEXT_TOKENS, task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.text import disclosure
from raflora.common.text.text_files import read_text
from raflora.common.transport import reachability
from raflora.common.transport.channel import addresses_of, proxy_of
from raflora.worker.agent.auth.certificates import pem_of
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.agreed_protection import check_agreed_protection
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.agent.privacy.shared_ledger import worker_with_same_data
from raflora.worker.agent.supervision.custom_script import check_script
from raflora.worker.config import DataConfig, SitePolicy, WorkerConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, Table, mapped_table, setting
from raflora.worker.data.columns.contents import column_names
from raflora.worker.data.columns.detection import DetectedColumns, detect_columns
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.records.conversations import TEXT
from raflora.worker.data.records.targets import TargetReader, target_reader
from raflora.worker.device.hardware import has_gpu_device
from raflora.worker.readers.decoding import as_json
from raflora.worker.readers.reading import FILE_KINDS, kind_of
from raflora.worker.readers.review_status import is_rejected
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.site_state.split_rule import (
    PENDING_FOLDER,
    PREPARED_LOCK,
    adopt_pending,
    read_rule,
)

RANK_WITHOUT_GPU = 8  # of a CPU site that the probe cannot measure: one with a custom script or several processes
_SHOWN = 3
_SHOWN_CHARACTERS = 60
_SHOWN_COLUMNS = 100  # of the example on one screen
_LONGEST_NAME = 256  # limit on a file name's length; a token is longer
_ANSWER_SECONDS = 60.0
_PROXY_SECONDS = 30.0
_TOKEN_FILE = "coordinator.join_token_file"  # noqa: S105
_EPSILON = "policy.privacy.epsilon"
_NO_BUDGET = "without_privacy_budget"
_GAIN = "policy.may_send_gain"
_SHORT_GAIN = "your gain (scores alone and together), readable even with secure aggregation"
_MAX_LENGTH = "data.max_length"
_PATTERNS_ONLY = {"data.identifier_classifiers": "[]"}  # a trial downloads no classifier
_FOLLOWING = {
    "data.train": ("data.one_hot", "data.group_by", "data.include"),
    "model.path": ("model.revision",),
}  # void after a change
_NEED_CONSENT = {"data.train", "model.path", "policy.min_organisations"}  # after any change
_NEED_CONSENT |= {
    "data.replace_identifiers",
    "data.public_values",
    "data.personal_values",
    "data.identifier_classifiers",
}
# These values need it too.
_WEAKER = {"policy.privacy.shared_noise": "true", "policy.require_masked": "false", _NO_BUDGET: "true"}
_CONVENTIONS = {
    "option_columns": "the options follow the question",
    "json_columns": "these cells are read as lists or objects",
    "answer_form": "of the forms index, text and json, the answers have this one",
    "enable_thinking": "the answers have reasoning, so any reasoning mode of the model is turned on",
}

Settings: TypeAlias = dict[str, str]  # TOML values by key, such as "data.train"


@Parameter(name="*")
@dataclass(frozen=True)
class JoinOptions:
    """Options for joining without a settings file. The command writes the file."""

    join: str | None = None
    """The join token printed by `raflora site add`, or a file that contains it."""
    data: Path | None = None
    """With --join: the training data, in any format that data.train accepts. It is not uploaded."""
    model: str | None = None
    """With --join: the base model, as a folder or Hub ID. Default: the Hub model that the federation names."""
    rank: UInt16 = 0
    """With --join: the LoRA rank. 0 measures the highest that this machine can train. Ignored if core-only."""
    yes: bool = False
    """With --join: skip the confirmation prompt."""
    epsilon: Annotated[float | None, Parameter(validator=Number(gte=0, lte=100))] = None
    """With --join: this site's privacy budget. Default: the one that a private federation proposes. 0: none."""


@dataclass(frozen=True)
class _Findings:
    """Settings that follow from the data, and what the site is shown of it."""

    settings: Settings
    lines: Sequence[str]


@dataclass(frozen=True)
class _Summary:
    """What the site is shown before the list of its uploads. Only `header` is free of its records' texts."""

    header: Sequence[str]
    examples: Sequence[str]
    counts: Sequence[str]


async def ensure_settings(joining: JoinOptions, set_: Sequence[str]) -> Path:
    """Return the path of this site's settings file, which is written first, or changed if the options differ from it.

    Raises ConfigError, or the coordinator's error if it rejects this site.
    """
    if joining.join is None or joining.data is None:
        raise ConfigError("--join TOKEN and --data FILE must be used together")
    token, given_file = _token_in(joining.join)
    file = Path(f"{token.site}.toml")
    token_file = given_file or Path(f"{token.site}.token")
    if _exists(file):
        _check_same_federation(file, token)
    if given_file is None:
        check_replaceable(token_file, TOKEN_PREFIX)
        write_durably(token_file, f"{token.text}\n".encode(), mode=0o600)
    earlier = _flattened(read_toml(file)) if _exists(file) else {}
    given = {"data.train": _toml_string(str(joining.data))}
    given |= {} if "coordinator.join_token" in earlier else {_TOKEN_FILE: _toml_string(str(token_file))}
    given |= {"model.path": _toml_string(joining.model)} if joining.model else {}
    given |= {"rank": str(joining.rank)} if joining.rank else {}
    given |= {_EPSILON: str(joining.epsilon)} if joining.epsilon else {}
    given |= {_NO_BUDGET: "true"} if joining.epsilon == 0 and _EPSILON not in earlier else {}
    given |= _parsed(set_)
    changed = {key: value for key, value in given.items() if not _is_same(key, value, earlier)}
    if earlier and not changed:
        print(f"{file} already exists; joining with the settings in that file")
        return file
    settings = (earlier or {"state_dir": _toml_string(token.site)}) | changed
    needs_probe = False
    if changed.keys() & _NEED_CONSENT or changed.items() & _WEAKER.items():
        outdated = {key for cause in changed for key in _FOLLOWING.get(cause, ())} - given.keys()
        kept = {key: value for key, value in settings.items() if key not in outdated}
        settings, needs_probe = await _confirmed(
            joining, token, kept, earlier.keys() - given.keys(), "data.train" in changed, earlier=earlier
        )
    _write(file, settings, changed)
    print(f"settings    {file}; next time, run: raflora worker --config {file}")
    if needs_probe:
        await probe(config=file)
    return file


async def _confirmed(
    joining: JoinOptions,
    token: JoinToken,
    settings: Settings,
    inherited: Collection[str],
    is_new_data: bool,
    *,
    earlier: Settings,
) -> tuple[Settings, bool]:
    """Complete the settings and have the user confirm them. Also return whether the rank must be measured.

    The `inherited` settings come from an earlier join, and yield to the data if they name a column that it lacks.
    """
    # These settings suffice to query the coordinator, whose reply names the base model.
    draft = _settings_of({"model.path": '"?"', **_without_budget(settings)})
    rows = _sample_rows(draft)
    outdated = _outdated_by(rows, draft, inherited) if is_new_data else set()
    settings = {key: value for key, value in settings.items() if key not in outdated}
    await asyncio.to_thread(_check_proxy, draft, token)
    handshake = await _fetch_handshake(
        with_policy_file(_settings_of({"model.path": '"?"', **_without_budget(settings)}))
    )
    if handshake.protection is Protection.PRIVATE and not draft.without_privacy_budget and not draft.evaluator:
        settings = {_EPSILON: str(handshake.epsilon), "policy.privacy.metrics": '"noised"'} | settings
    proposed = with_policy_file(_settings_of({"model.path": '"?"', **settings}))
    if handshake.protection is Protection.PRIVATE and is_new_consent(proposed, earlier):
        check_pinned_keys(proposed)
        settings |= _parsed(shared_noise_settings())
    draft = _settings_of({"model.path": '"?"', **settings})
    effective = with_policy_file(draft)
    found = _detected(draft, handshake)
    base = draft.model.path if draft.model.path != "?" else _hub_model_id(handshake)
    if not draft.trainer.script:
        await asyncio.to_thread(require_hub, draft.model.model_copy(update={"path": base}))
    header = [*_summary_lines(token, handshake, base, Path(draft.data.train))]
    print(*for_output([*header, *found.lines]), sep="\n")
    added = found.settings | {"model.path": _toml_string(base)}
    has_rank = handshake.trained_parts is not TrainedParts.CORE and not draft.evaluator
    measures = has_gpu_device() or (has_rank and not draft.trainer.script and not draft.launch.is_group)
    added |= {"rank": str(RANK_WITHOUT_GPU)} if has_rank and not measures else {}
    settings = settings | added | settings | _parsed(consent_settings(effective, handshake))
    settings = _of_other_worker(effective, handshake) | settings
    # A site that has trained on these records keeps its test split, and its worker warns about any overlap.
    may_group = is_new_data and (bool(inherited) or not has_sent_results(draft.state_dir))
    may_change = is_new_data or not has_sent_results(draft.state_dir)
    chooses_again = may_change and _MAX_LENGTH in inherited and was_chosen(draft)
    with _temporary_copy(draft.state_dir, PENDING_FOLDER):
        counted = await _counted(settings, effective.policy, handshake, may_group=may_group, again=chooses_again)
        settings |= counted.settings
        chosen = _settings_of(settings).model_copy(update={"policy": effective.policy})
        counts = [*counted.lines, *review_lines(chosen)]
        settings |= _consent(joining, chosen, handshake, _Summary(header, found.lines, counts))
        adopt_pending(draft.state_dir)
    if _MAX_LENGTH in counted.settings:
        record_choice(chosen)
    return settings, measures and not chosen.rank and not chosen.evaluator


def _outdated_by(rows: Sequence[Row], draft: WorkerConfig, inherited: Collection[str]) -> set[str]:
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


async def show_data(data: Path, model: ModelRequest, set_: Sequence[str]) -> None:
    """Print what joining a federation with this model would show of the data, and keep nothing. Raises ConfigError."""
    set_up_logs("text", "warning")
    handshake = HandshakeResult.by_default(model)
    with TemporaryDirectory() as scratch, _temporary_copy(Path(scratch), "."):
        given = {"data.train": str(data), "model.path": model.base_model, "state_dir": scratch}
        settings = _parsed(set_) | {key: _toml_string(value) for key, value in given.items()}
        draft = with_policy_file(_settings_of(settings))
        found = _detected(draft, handshake)
        await asyncio.to_thread(require_hub, draft.model)
        print(f"task        {model.task}", f"your data   {data}", *found.lines, sep="\n")
        trial = _PATTERNS_ONLY | found.settings | settings
        counted = await _counted(trial, draft.policy, handshake, may_group=True)
    if counted.lines[0].startswith(NOT_COUNTED):
        raise ConfigError(counted.lines[0])
    print_section("counts", counted.lines)
    chosen = found.settings | counted.settings
    print_section("settings", (f"{key} = {value}" for key, value in chosen.items() if key not in settings))


@asynccontextmanager
async def trial_site(handshake: HandshakeResult, set_: Sequence[str]) -> AsyncIterator[WorkerConfig]:
    """Yield the settings that joining would write, with the records prepared in a temporary state folder.

    `set_` names the data and the model. Raises ConfigError.
    """
    set_up_logs("text", "warning")
    with TemporaryDirectory() as scratch, _temporary_copy(Path(scratch), "."):
        settings = _PATTERNS_ONLY | _parsed(set_) | {"state_dir": _toml_string(scratch)}
        draft = _settings_of(settings)
        settings = _detected(draft, handshake).settings | settings
        await asyncio.to_thread(require_hub, draft.model)
        counted = await _counted(settings, draft.policy, handshake, may_group=True)
        if counted.lines[0].startswith(NOT_COUNTED):
            raise ConfigError(counted.lines[0])
        adopt_pending(draft.state_dir)
        yield _settings_of(settings | counted.settings)


def _temporary_copy(state_dir: Path, folder: str) -> AbstractContextManager[None]:
    return deleted_afterwards(state_dir / folder, lock=state_dir / PREPARED_LOCK, environment=current_environment())


def _detected(draft: WorkerConfig, handshake: HandshakeResult) -> _Findings:
    """Return the settings that the first records suggest, and a few of these records. Raises ConfigError."""
    task = handshake.model.task
    labels = handshake.model.labels
    rows = _sample_rows(draft, task)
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
    added = {f"data.{key}": _toml_string(column) for key, column in found.columns.items()}
    added |= _flattened(found.conventions, "data.")
    added |= {"data.one_hot": "true"} if found.one_hot else {}
    added |= {_MAX_LENGTH: str(IMAGE_TEXT_TOKENS)} if task == IMAGE_TEXT else {}
    if task == CAUSAL_LM and not has_trained:
        is_plain_text = Table(task, labels, rows, found.applied_to(draft.data)).format == TEXT
        added |= {"data.batch_by_length": "true"} | ({"data.documents": "true"} if is_plain_text else {})
    return _Findings(added, [*_examples(rows, found, labels, task, draft.data), *advice])


async def _counted(
    settings: Settings, rules: SitePolicy, handshake: HandshakeResult, *, may_group: bool, again: bool = False
) -> _Findings:
    """List the files, prepare all records, and return the groups and the length that they suggest, with their counts.

    With `again`, the length is chosen although the settings have one.
    """
    model = handshake.model
    print_section("files", folder_lines(_settings_of(settings), model.task))
    grouping, lines = record_lines(_settings_of(settings), model.task, model.labels, may_group=may_group)
    added = {f"data.{grouping.key}": _toml_string(grouping.value)} if grouping else {}
    config = _settings_of(settings | added).model_copy(update={"policy": rules})
    if not again and ("max_length" in config.data.model_fields_set or has_sent_results(config.state_dir)):
        return _Findings(added, [*await data_lines(config, handshake), *lines])
    length, counts = await length_and_data_lines(config, handshake)
    return _Findings(added | ({_MAX_LENGTH: str(length)} if length else {}), [*counts, *lines])


def _of_other_worker(config: WorkerConfig, handshake: HandshakeResult) -> Settings:
    """Return the ledger and the opt-outs of a worker that has the same data in another federation."""
    if (other := worker_with_same_data(config, handshake.federation)) is None:
        return {}
    found = {"privacy_ledger": str(other.ledger), "data.opt_out": other.opt_out}
    return {key: _toml_string(value) for key, value in found.items() if value}


def _without_budget(settings: Settings) -> Settings:
    """Leave out `[policy.privacy]` as long as it lacks its epsilon, which the federation may still propose."""
    return {key: value for key, value in settings.items() if _EPSILON in settings or ".privacy." not in key}


def _write(file: Path, settings: Settings, changed: Iterable[str]) -> None:
    """Validate the settings and write them. An existing file is kept as a copy, because it may have comments."""
    _settings_of(settings)
    mode = 0o600
    if file.exists():
        mode = file.stat().st_mode & 0o777
        write_durably(backup := file.with_suffix(".toml.old"), file.read_bytes(), mode)
        print(f"changed     {', '.join(changed)}; the previous settings are in {backup}")
    write_durably(file, _as_toml(settings).encode(), mode)


def _settings_of(settings: Settings) -> WorkerConfig:
    return settings_of(WorkerConfig, None, overrides=[f"{key}={value}" for key, value in settings.items()])


def _parsed(overrides: Iterable[str]) -> Settings:
    """Parse KEY=VALUE overrides. Later ones take precedence. Raises ConfigError."""
    found: Settings = {}
    for override in overrides:
        key, equals, value = override.partition("=")
        if not equals:
            raise ConfigError(f"--set {override}: expected KEY=VALUE, for example --set data.text_column=note")
        found |= _flattened({key.strip(): tomllib.loads(f"value = {_toml_value(value)}")["value"]})
    return found


def _flattened(content: Mapping[str, Any], section: str = "") -> Settings:
    found: Settings = {}
    for name, value in content.items():
        if isinstance(value, dict):
            found |= _flattened(value, f"{section}{name}.")
        else:
            found[f"{section}{name}"] = json.dumps(value, ensure_ascii=False, default=str)
    return found


def _is_same(key: str, value: str, earlier: Settings) -> bool:
    """Return whether the earlier settings have this value. Two spellings of one path are the same."""
    if key in earlier and key in (*_FOLLOWING, _TOKEN_FILE):
        return len({Path(str(json.loads(each))).expanduser().resolve() for each in (value, earlier[key])}) == 1
    return earlier.get(key) == value


def _exists(file: Path) -> bool:
    return file.exists()


def _check_same_federation(file: Path, token: JoinToken) -> None:
    """Raise ConfigError if the existing settings were created with a token from a different CA."""
    where = settings_of(WorkerConfig, file).coordinator
    try:
        earlier = parse_join_token(where.join_token or read_text(Path(where.join_token_file or "")))
    except (BadJoinToken, ConfigError, OSError):  # a used token may have been deleted
        return
    if earlier.authority != token.authority:
        raise ConfigError(
            f"{file} already exists and belongs to a different federation than this token; "
            "join from a separate folder, then serve both with `raflora worker --config ONE --config OTHER`"
        )


def _token_in(given: str) -> tuple[JoinToken, Path | None]:
    """Parse the value of --join. Return the token and, if the value is a file, its path."""
    if len(given) < _LONGEST_NAME:
        if Path(given).is_file():
            return parse_join_token(read_text(Path(given))), Path(given)
        if not given.strip().startswith("raflora-join-"):
            what = "is a folder" if Path(given).is_dir() else "is neither an existing file nor a join token"
            raise BadJoinToken(f"--join {what}: pass the token from the operator, or a file that contains it")
    return parse_join_token(given), None


def _sample_rows(config: WorkerConfig, task: str = "") -> list[Row]:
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


def _check_proxy(draft: WorkerConfig, token: JoinToken) -> None:
    """Raise ProxyFailed if the proxy blocks every coordinator. Retries with a wrong password could lock an account."""
    where = draft.coordinator
    for address in addresses_of(where.address if "address" in where.model_fields_set else token.address):
        if not proxy_of(address) or not (found := reachability.probe(address, pem_of(token), _PROXY_SECONDS)).cure:
            return
    raise ProxyFailed(found.cause, found.cure)


async def _fetch_handshake(draft: WorkerConfig) -> HandshakeResult:
    """Fetch the coordinator's welcome message and check it against this site's policy."""
    set_up_logs("text", "warning")
    with lock_state_dir(draft.state_dir):
        handshake = await handshake_from_coordinator(draft, _ANSWER_SECONDS)
    validation.check_handshake(handshake)
    policy.check_handshake(draft.policy, handshake)
    check_agreed_protection(draft, handshake)
    check_script(draft, handshake.model.task)  # avoids writing settings with which this site could never train
    return handshake


def _explicit_columns(draft: WorkerConfig) -> Mapping[str, str]:
    """Return the column settings that were given with --set."""
    return {key: str(getattr(draft.data, key)) for key in draft.data.model_fields_set if key.endswith("_column")}


def _hub_model_id(handshake: HandshakeResult) -> str:
    name = handshake.model.base_model
    if is_namespaced_hub_id(name):
        return name
    raise ConfigError(f"the federation's base model {plain(name)!r} is not a Hub ID: pass its location with --model")


def _summary_lines(token: JoinToken, handshake: HandshakeResult, base: str, data: Path) -> Iterator[str]:
    model = handshake.model
    yield f"federation  {plain(handshake.federation)} at {plain(token.address)}, joining as {token.site}"
    yield f"model       {plain(base)}"
    if model.base_model_digest:
        yield Line(f"weights     {model.base_model_digest} (to compare your copy: `raflora docs offline`)")
    yield f"task        {model.task}{': ' if model.labels else ''}{plain(', '.join(model.labels))}"
    if model.chat_template:
        yield Line(
            f"template    the coordinator sends its initial adapter's chat template ({len(model.chat_template):,} "
            "characters of Jinja), which runs here in a sandbox to format your records (to decline: --set "
            "'policy.allowed_initial_adapters=[]')",
            "template    the coordinator's chat template (Jinja) runs here in a sandbox to format your records",
        )
    yield f"your data   {data}"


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


def _consent(joining: JoinOptions, config: WorkerConfig, handshake: HandshakeResult, summary: _Summary) -> Settings:
    """Show what leaves the site, and record the consent. Return the answer on the gain. Raises ConfigError."""
    terms = {"uploads": [*upload_lines(config, handshake)], "privacy": [*privacy_lines(config, handshake)]}
    sections = {"counts": summary.counts, **terms}
    for heading, lines in sections.items():
        print_section(heading, for_output(lines))
    if sys.stdout.isatty():
        now = "" if joining.yes else "answer ?, or later: "
        print_section("full list", [f"{now}raflora privacy {shlex.quote(str(config.state_dir))} --more"])

    def show_all() -> None:
        print(*summary.header, *summary.examples, sep="\n")
        for heading, lines in sections.items():
            print_section(heading, lines)

    _confirm(joining, show_all)
    gain = _gain_consent(joining, config)
    optional = [disclosure.GAIN] if gain.get(_GAIN) == "true" else []
    record_consent(config.state_dir, summary.header, {**terms, "optional": optional})
    return gain


def _confirm(joining: JoinOptions, show_all: Callable[[], None]) -> None:
    """Ask the user to confirm. Raises ConfigError if the user declines or there is no terminal."""
    if joining.yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("cannot ask for confirmation without a terminal; if the summary is correct, add --yes")
    if not _agrees("Join with these settings? [y/N] ", show_all):
        raise ConfigError(
            "not joining; to try again from this folder, use --set data.KEY=VALUE to choose other columns, or --model "
            "for another model folder. If you stay out, tell the operator, since round 1 waits for invited sites"
        )


def _gain_consent(joining: JoinOptions, config: WorkerConfig) -> Settings:
    """Ask whether the operator may see the site's comparison, unless that is settled. --yes does not consent to it."""
    policy = config.policy
    is_compared = config.home != "off" and not config.evaluator
    if policy.may_send_gain is not None or not (is_compared and policy.may_send_metrics) or policy.privacy:
        return {}
    if joining.yes:
        print_section("your gain", [f"stays at this site (to show it to the operator: --set {_GAIN}=true)"])
        return {}
    print_section("optional", for_output([Line(disclosure.GAIN, _SHORT_GAIN)]))
    show_all = partial(print_section, "optional", [disclosure.GAIN])
    return {_GAIN: str(_agrees("May the operator see this? [y/N] ", show_all)).lower()}


def _agrees(question: str, show_all: Callable[[], None]) -> bool:
    while (answer := _prompt(question).strip().casefold()) == "?":
        show_all()
    return answer in ("y", "yes")


def _prompt(question: str) -> str:
    """Read a line from the user. Ctrl-C interrupts at once, whereas asyncio's handler would wait for the input."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return input(question)
    finally:
        signal.signal(signal.SIGINT, before)


def _as_toml(settings: Settings) -> str:
    """Format the settings as a file."""
    sections: dict[str, dict[str, str]] = {"": {}}
    for key, value in settings.items():
        section, _, name = key.rpartition(".")
        sections.setdefault(section, {})[name] = value
    lines = ["# Worker settings for one site. Run `raflora config worker --all` to list all settings."]
    for section, values in sections.items():
        lines += [f"\n[{section}]"] if section else []
        lines += [f"{name} = {value}" for name, value in values.items()]
    return "\n".join(lines) + "\n"


def _toml_value(value: str) -> str:
    """Return the value unchanged if it is valid TOML, otherwise as a quoted string."""
    try:
        tomllib.loads(f"value = {value}")
    except tomllib.TOMLDecodeError:
        return _toml_string(value)
    return value


def _toml_string(value: str) -> str:
    """Quote a TOML string, even if it looks like a number: a site may be named 2026, and a column 0."""
    return json.dumps(value, ensure_ascii=False)
