"""`raflora.load`, and the reading of an export's base model and preprocessing that `raflora predict` shares with it."""

import json
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from os import PathLike, fspath
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from raflora.cli.results.evaluate import BaseModelOptions, is_merged
from raflora.cli.results.origin import Origin, read_origin
from raflora.cli.results.preprocessing import lacking_parts_note, varying_note
from raflora.cli.support.base_location import named_base
from raflora.cli.support.formatting import plain
from raflora.cli.support.site_model import adapter_in, settings_behind
from raflora.common.errors import ConfigError
from raflora.common.settings import parse_value
from raflora.common.system.memory import paused_collection
from raflora.common.tasks import IMAGE_TEXT, Input, Target, task_spec
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.config import CUSTOM, DataConfig, ModelConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, Table, setting
from raflora.worker.data.columns.contents import column_names, holds_text
from raflora.worker.data.columns.conventions import named_options
from raflora.worker.data.columns.detection import (
    in_one_layout,
    unclear_references,
    usual_conventions,
    usual_settings,
    with_answer_column,
)
from raflora.worker.data.columns.unread import review
from raflora.worker.data.loading import columns_of
from raflora.worker.data.records.conversations import side_columns_read
from raflora.worker.data.source import source_to_predict
from raflora.worker.readers.reading import FILE_KINDS, kind_of
from raflora.worker.readers.rows import DataError, Row, unsaved_formulas
from raflora.worker.site_state.split_rule import read_rule

if TYPE_CHECKING:
    from raflora.worker.prediction.predictor import Inference, Predictor

_PLACEHOLDERS = {"text_pair_column": "text_pair", "context_column": "context"}  # for inputs without a default column
# The settings that an export without a record of its preprocessing leaves open, by task.
_UNRECORDED = {
    "sequence-classification": ("max_length",),
    "token-classification": ("max_length",),
    "image-classification": ("image_size",),
    IMAGE_TEXT: ("image_size", "prompt_template"),
    "causal-lm": ("chat", "prompt_template"),
}


@dataclass(frozen=True)
class Export:
    """An exported folder, and the settings with which to prepare its input."""

    folder: Path
    origin: Origin
    config: DataConfig
    notes: tuple[str, ...]  # reasons why the input may not be prepared as in training
    can_score: bool = True  # False: the meaning of the references is unclear, and a note says so


def load(
    adapter: str | PathLike[str],
    *,
    model: str | PathLike[str] | None = None,
    revision: str | None = None,
    device: str = "auto",
    dtype: str = "auto",
    batch_size: int | None = None,
    max_new_tokens: int | None = None,
    data: Mapping[str, Any] | None = None,
    offline: bool = False,
) -> "Predictor":  # noqa: UP037 - inspect.signature would evaluate a name that only type checkers import
    """Load an exported model for predictions, with the preprocessing and the label names of its training.

    Args:
        adapter: A folder from `raflora export`, merged or not, or a worker's state folder.
        model: The base model's folder or Hub ID. Default: the one that the export names.
        revision: The base model's Hub revision.
        device: "cpu", "cuda", "cuda:1" and so on. "auto" uses a GPU if there is one.
        dtype: "float32", "bfloat16" or "float16". "auto" uses float32 on a CPU.
        batch_size: The number of records per forward pass. Default: 32, or more for a small language model.
        max_new_tokens: A language model's longest answer. Default: 256, or more after training on longer ones.
        data: Keys of a worker's `[data]` section, such as `text_column`. They override the export's preprocessing.
        offline: Whether to use only local files.

    Returns:
        The loaded model.

    Raises:
        ConfigError: The folder is not the export of a built-in task, or an argument is invalid.
        RafloraError: With the reason "model_error", if the base model cannot be loaded or is not the export's.
        AdapterMismatch: The adapter's files are damaged.

    Examples:
        >>> model = raflora.load("adapter")
        >>> model.predict("a good film").label in model.labels
        True
    """
    if any(each is not None and each < 1 for each in (batch_size, max_new_tokens)):
        raise ConfigError(f"batch_size {batch_size} and max_new_tokens {max_new_tokens}: each must be at least 1")
    export = read_export(adapter_in(Path(adapter).expanduser()), data or {})
    given: Any = dtype  # validated with the other settings
    base = BaseModelOptions(None if model is None else fspath(model), revision, given, device, offline)
    inference = inference_of(export, base, batch_size=batch_size, max_new_tokens=max_new_tokens)
    for note in (*export.notes, *inference.notes):
        warnings.warn(note, stacklevel=2)
    from raflora.worker.prediction.predictor import Predictor  # noqa: PLC0415 - needs torch

    return Predictor(inference)


def data_settings(pairs: Sequence[str]) -> dict[str, Any]:
    """Parse the values of --set. Raises ConfigError."""
    found: dict[str, Any] = {}
    for pair in pairs:
        name, equals, text = pair.partition("=")
        key = name.strip().removeprefix("data.")
        if not equals or "." in key:
            raise ConfigError(f"--set {pair}: expected data.KEY=VALUE")
        value = parse_value(text)
        found[key] = text if key.endswith("_column") and not isinstance(value, str) else value
    return found


def read_export(folder: Path, overrides: Mapping[str, Any]) -> Export:
    """Read an export's record and apply `overrides` of [data] to its preprocessing. Raises ConfigError."""
    if not (folder / RECORD_FILE).is_file():
        problem = f"has no {RECORD_FILE}" if folder.is_dir() else "is not a folder"
        raise ConfigError(f"{folder}: {problem}; expected a folder from `raflora export` or `raflora personalize`")
    origin = read_origin(folder)
    if origin.task == CUSTOM:
        raise ConfigError(f"{folder}: was trained by a custom script; load it with PEFT, as its README.md shows")
    recorded = _recorded_settings(origin) | _site_settings(folder.absolute().parent)
    recorded |= {"keep_windows": False} if "image_range" in overrides else {}
    if overrides.get("chat"):
        recorded.pop("prompt_template", None)
    elif overrides.get("prompt_template", "{prompt}") != "{prompt}" and origin.task != IMAGE_TEXT:
        recorded.pop("chat", None)
    try:
        config = DataConfig.model_validate_json(json.dumps({**recorded, **overrides}, default=str))
    except ValidationError as error:
        found = error.errors()[0]
        raise ConfigError(f"{'.'.join(map(str, ('data', *found['loc'])))}: {found['msg']}") from None
    notes = []
    unknown = _UNRECORDED.get(origin.task, ()) if origin.preprocessing is None and origin.asked is None else ()
    if unknown and overrides.keys().isdisjoint(unknown):
        notes.append(
            f"{folder} does not record its preprocessing, so the defaults apply; if the sites set "
            f"{' or '.join(f'data.{key}' for key in unknown)}, set the same here"
        )
    if origin.preprocessing_differs:
        differing = plain(", ".join(origin.preprocessing_differs))
        notes.append(f"the sites differ in {differing}; the export records only one of their settings")
    if "system_message" not in overrides and (lacking := lacking_parts_note(origin)).startswith("warning: "):
        notes.append(lacking.removeprefix("warning: "))
    return Export(folder, _with_given_message(origin, overrides.get("system_message")), config, tuple(notes))


def _with_given_message(origin: Origin, message: str | None) -> Origin:
    """Let a system message other than the site's, or an empty one, replace that of the training records."""
    if origin.asked is None or message is None or (message and message == origin.asked.system_message):
        return origin
    return replace(origin, asked=replace(origin.asked, defaults=replace(origin.defaults, system_message="")))


def with_columns_of(file: Path, export: Export) -> Export:
    """Return the export with the settings under which the file's first records fit it, unless they were given.

    An export does not record the sites' column names, so they are looked up by their usual names, as for a join.
    """
    config = export.config
    origin = export.origin
    spec = task_spec(export.origin.task)
    has_text = spec.input is Input.TEXT and spec.target is not Target.TAGS
    source = source_to_predict(file, config, origin.task)
    if (spec.reads_files and kind_of(file) not in FILE_KINDS) or not source.files:
        return export
    rows = source.sample(columns_of(config))
    config = config.model_copy(update=_site_columns(export, column_names(rows)))
    found = usual_settings(Table(origin.task, origin.labels, rows, config))
    # The map extends the given one, and the export records only a placeholder for the name of a second text.
    placeholders = {key for key, name in config if (key, name) in _PLACEHOLDERS.items()}
    unset = {key: found[key] for key in found.keys() - (config.model_fields_set - placeholders - {"label_map"})}
    unclear = (
        unclear_references(Table(origin.task, origin.labels, rows, config.model_copy(update=unset))) if rows else ""
    )
    unset |= usual_conventions(Table(origin.task, origin.labels, rows, config.model_copy(update=unset))) if rows else {}
    notes = [unsaved_formulas(rows), unclear and f"nothing is scored: {unclear}"]
    if spec.target is Target.CLASS and "label_column" in unset:
        notes.append(f"the labels are read from column {unset['label_column']!r}; if it holds none, pass --no-metrics")
    if spec.input is Input.PROMPT and rows:  # an image or a context under an unusual name would not be missed
        notes += _unread_notes(
            in_one_layout(Table(origin.task, (), rows, config.model_copy(update=unset)), needs_answer=False)
        )
    used = config.model_copy(update=unset)
    if origin.defaults.varying and used.messages_column not in column_names(rows) and not side_columns_read(rows, used):
        notes.append(varying_note(origin))
    export = replace(
        export,
        config=used,
        notes=(*export.notes, *filter(None, notes)),
        can_score=not unclear,
    )
    return _with_only_text(rows, export) if has_text else export


def _site_columns(export: Export, names: Sequence[str]) -> dict[str, Any]:
    """Return the site's own columns that the file has, if the export is a personalized adapter in its state folder."""
    if (settings := settings_behind(export.folder)) is None:
        return {}
    trained = settings.data.model_dump(exclude_defaults=True)
    given = {key for key in export.config.model_fields_set if getattr(export.config, key) != _PLACEHOLDERS.get(key)}
    found = {key: name for key, name in trained.items() if key.endswith("_column") and name in names}
    found |= {key: trained[key] for key in trained.keys() & {"answer_form", "ignore_columns"}}
    return {key: value for key, value in found.items() if key not in given}


def _unread_notes(table: Table) -> list[str]:
    config = table.config
    unread = (replace(one, sample="") for one in review(with_answer_column(table)) if one.is_content)
    notes = [str(one).replace("to train without", "to predict without") for one in unread]
    if config.option_columns and {*config.option_columns}.isdisjoint(table.names):
        notes.append("the model was trained with options, but no column is read as such; set data.option_columns")
    elif not config.option_columns and (options := named_options(with_answer_column(table))):
        notes.append(f"the model was trained without options; to show it these: {setting('option_columns', options)}")
    if table.spec.is_vision_language and {config.prompt_column, config.messages_column}.isdisjoint(table.names):
        notes.append("no column is read as a question; if there is one, pass --set data.prompt_column=NAME")
    return notes


def _with_only_text(rows: Sequence[Row], export: Export) -> Export:
    """Return the export with the only column of free text as its input, if the default column is absent."""
    config = export.config
    names = column_names(rows)
    if "text_column" in config.model_fields_set or config.text_column in names:
        return export
    taken = (config.label_column, config.text_pair_column, config.context_column)
    texts = [name for name in names if name not in taken and holds_text(rows, name)]
    if len(texts) != 1:
        return export
    note = (
        f"there is no column {config.text_column!r}, so the text is read from {texts[0]!r}, the only column with free "
        "text; to choose another, pass --set data.text_column=NAME"
    )
    return replace(export, config=config.model_copy(update={"text_column": texts[0]}), notes=(*export.notes, note))


def inference_of(
    export: Export, base: BaseModelOptions, *, batch_size: int | None, max_new_tokens: int | None
) -> Inference:
    """Find and verify the export's base model, without loading it. Raises ConfigError or ModelError."""
    folder = export.folder
    origin = export.origin
    merged = is_merged(export.folder)
    if merged and (base.model or base.revision):
        raise ConfigError(f"{folder}: is a merged model and needs no base model; omit --model and --revision")
    path = str(folder) if merged else base.model or named_base(folder, origin)
    try:
        config = ModelConfig(
            path=path, revision=base.revision, dtype=base.dtype, device=base.device, offline=base.offline
        )
    except ValidationError as error:
        found = error.errors()[0]
        raise ConfigError(f"{'.'.join(map(str, found['loc'])) or 'model'}: {found['msg']}") from None
    try:
        with paused_collection():
            from raflora.worker.prediction.model import ExportedModel  # noqa: PLC0415 - needs torch
            from raflora.worker.prediction.predictor import Inference  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise ConfigError(f"predictions need {error.name}: pip install 'raflora[worker]'") from None
    adapter = None if merged else folder
    exported = ExportedModel(
        config,
        adapter,
        origin.base_model_digest,
        origin.task,
        origin.labels,
        origin.modules_to_save,
        origin.modules,
        origin,
    )
    return Inference(exported, export.config, batch_size=batch_size, max_new_tokens=max_new_tokens)


def _recorded_settings(origin: Origin) -> dict[str, Any]:
    """Return the keys of [data] that reproduce the export's preprocessing."""
    spec = task_spec(origin.task)
    found: dict[str, Any] = {"chat": spec.is_vision_language}
    if origin.asked is not None:
        found |= {"chat": True} if origin.asked.chat else {"prompt_template": origin.asked.prompt_template}
        found["system_message"] = origin.asked.system_message
    if (used := origin.preprocessing) is not None:
        if spec.is_encoder_decoder or spec.is_vision_language:
            found["prompt_template"] = used.prompt_template
        found |= {
            "max_length": used.max_length if used.max_length >= 8 else 0,  # a lower limit is the model's own
            "text_pair_column": used.text_pair and _PLACEHOLDERS["text_pair_column"],
            "context_column": used.has_context and _PLACEHOLDERS["context_column"],
            "option_columns": used.has_options and ["options"],
            "enable_thinking": used.enable_thinking,
            "image_size": used.image_size,
            "image_range": used.image_range,
            "keep_windows": bool(used.image_range) and not used.replaces_windows,
        }
    return {key: value for key, value in found.items() if value}


def _site_settings(state_dir: Path) -> dict[str, Any]:
    """Return how the site reads text files, if the export is a personalized adapter in its state folder."""
    if (past := read_history(state_dir)) is None or past.federation.load.order.task != CAUSAL_LM:
        return {}
    documents = past.settings.data.documents
    with suppress(DataError):  # the worker reports a lost rule
        documents = read_rule(state_dir).reads_documents if documents is None else documents
    return {"documents": False} if documents is False else {}
