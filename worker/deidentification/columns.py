"""Which columns are searched, which are copied as they are, and which hold an identifier. All of it is pure."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache

from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig
from raflora.worker.data.columns import contents
from raflora.worker.data.columns.checks import CAUSAL_LM, setting
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.groups import likely_grouping
from raflora.worker.data.records.side_columns import HISTORY, TOOLS
from raflora.worker.deidentification.dates import dates_in
from raflora.worker.deidentification.field_names import kind_of_field
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.lexicon import DEFAULT_LOCALE, lexicon_of
from raflora.worker.deidentification.names import names_after_first_names
from raflora.worker.deidentification.patterns import pattern_findings
from raflora.worker.deidentification.person_columns import person_columns
from raflora.worker.deidentification.phrases import Words
from raflora.worker.readers.decoding import leaves_of, value_at
from raflora.worker.readers.layouts import layout_of
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.person_ids import bare_name, names_persons, subject_of
from raflora.worker.readers.rows import Row

PERSON = "the person's ID"
LABELS = "labels"
IDS = "IDs"
NUMBERS = "numbers"
IMAGES = "images"
_TEXT_KEYS = ("text", "text_pair", "prompt", "context", "response", "reasoning", "chosen", "rejected", "messages")
LABEL_KEYS = contents.LABEL_WORDS | {"intent", "sentiment", "tag", "tags", "topic", "split", "icd", "diagnosis"}
_ROW_ID = re.compile("(record|row|sample|example)?(id|uuid|idx|index)")
# An amount in English or German notation, which neither 24.12.1961 nor 555.123.4567 is.
_NUMBER = re.compile(r"[-+]?[0-9]{1,6}((,[0-9]{3})*(\.[0-9]+)?|(\.[0-9]{3})*(,[0-9]+)?)")


@dataclass(frozen=True)
class Columns:
    """The roles of a table's columns. A column without one is searched."""

    config: DataConfig  # with the detected columns and groups
    task: str  # CAUSAL_LM if a language model can read the records, and otherwise empty
    kept: Mapping[str, str]  # what each column or nested key holds that is copied as it is
    named: Mapping[str, Kind | None]  # those whose whole value is an identifier; None: its form tells the kind


def columns_in(rows: Sequence[Row], config: DataConfig, named: Sequence[str]) -> Columns:
    """Decide by the first records. `named` has entries such as "carer" or "carer=name". Raises ConfigError."""
    names = contents.column_names(rows)
    site_named: dict[str, Kind | None] = dict(_parsed(entry, rows) for entry in named)
    chosen = {key: str(getattr(config, key)) for key in config.model_fields_set if key.endswith("_column")}
    for key, name in chosen.items():
        if all(value_at(row.values, name) is None and name not in row.values for row in rows):
            raise ConfigError(f"data.{key}: there is no column {name!r}; the columns are {', '.join(names)}")
    for name in config.ignore_columns:
        if name not in names and any(value_at(row.values, name) is not None for row in rows):
            raise ConfigError(f"data.ignore_columns: {name!r} is a nested key, but only a whole column can be left out")
    trained = {getattr(config, f"{key}_column") for key in (*_TEXT_KEYS, "choices", "tokens")}
    trained |= {*config.option_columns, *TOOLS, HISTORY, "system"}
    for layout in {layout_of(tuple(row.values)) for row in rows}:
        trained |= {layout.messages, *layout.contexts}
        is_label = layout.response == chosen.get("label_column") or _is_target_class(rows, layout.response)
        trained |= {layout.prompt, layout.response} if layout.is_pair and not is_label else set()
    unnamed = {*chosen.values(), *config.ignore_columns} - {config.group_column}
    persons = [name for name in person_columns(rows) if name not in {*trained, *unnamed, *LABEL_KEYS}]
    site_named = {**dict.fromkeys(persons, Kind.NAME), **site_named}
    config = _with_groups(rows, config, trained)
    kept = {name: what for name in names if name not in {*trained, *site_named} and (what := _content(rows, name))}
    kept |= {
        name: LABELS for name in (chosen.get("label_column"), config.tags_column, config.split_column) if name in names
    }
    kept |= {config.group_column: PERSON} if config.group_column else {}
    task = ""
    with suppress(ConfigError):  # another task reads these records, or joining will ask for their columns
        unread = tuple(name for name in names if name not in trained and name not in chosen.values())
        found = detect_columns(CAUSAL_LM, (), rows, chosen, config.model_copy(update={"ignore_columns": unread}))
        config = config.model_copy(update=found.columns)
        task = CAUSAL_LM
    return Columns(config, task, kept, site_named)


def kept_with_identifiers(row: Row, columns: Columns) -> list[str]:
    """Return the unsearched columns in which a record seems to hold an identifier nevertheless."""
    cells = {name: value_at(row.values, name) for name, what in columns.kept.items() if what != IMAGES}
    return [
        name
        for name, cell in cells.items()
        if isinstance(cell, str) and not _NUMBER.fullmatch(cell) and _has_identifier(cell)
    ]


def _parsed(entry: str, rows: Sequence[Row]) -> tuple[str, Kind | None]:
    wanted, _, kind = entry.partition("=")
    names = dict.fromkeys(contents.column_names(rows))
    names |= {name: None for row in rows for column in row.values for name, _ in leaves_of(column, row.values[column])}
    name = next((name for name in names if normalize_name(name) == normalize_name(wanted)), None)
    if name is None:
        raise ConfigError(f"--columns: there is no column {wanted!r}; the columns are {', '.join(names):.400}")
    if kind and kind not in list(Kind):
        raise ConfigError(f"--columns {entry}: the kind must be one of {', '.join(Kind)}")
    return name, Kind(kind) if kind else kind_of_field(name.rpartition(".")[2])


def _is_target_class(rows: Sequence[Row], name: str) -> bool:
    """A column `target` holds a classifier's labels or a language model's answers."""
    return (
        normalize_name(name) == "target"
        and not _holds_sentences(rows, name)
        and _are_plain(rows, name)
        and (contents.holds_categories(rows, name) or not contents.has_letters(rows, name))
    )


def _with_groups(rows: Sequence[Row], config: DataConfig, trained: set[str | None]) -> DataConfig:
    """Find the groups that joining will find. A column of names serves only if the records have no other IDs."""
    if config.group_column in trained - {None}:
        raise ConfigError(
            f"data.group_column: {config.group_column!r} is trained on, so it cannot stay as it is; run this command "
            f"with {setting('group_by', 'none')}"
        )
    if config.group_column is not None or config.group_by is not None:
        return config
    names = [name for name in contents.column_names(rows) if name not in trained]
    names = [name for name in names if not (subject_of(name) and _holds_sentences(rows, name))]
    for usable in ([name for name in names if kind_of_field(name) not in (Kind.NAME, Kind.EMAIL)], names):
        sample = [
            replace(row, values={name: row.values[name] for name in usable if name in row.values}) for row in rows
        ]
        if found := likely_grouping(sample, config, has_classes=False):
            return config.model_copy(update={found.key: found.value})
        # A small test file must be treated like its training file.
        leaves = (leaf for row in sample[:1] for name in row.values for leaf, _ in leaves_of(name, row.values[name]))
        ids = (leaf for leaf in leaves if names_persons(leaf) and kind_of_field(leaf.rpartition(".")[2]) is Kind.NUMBER)
        if column := next(ids, None):
            return config.model_copy(update={"group_column": column})
    return config


def _content(rows: Sequence[Row], name: str) -> str:
    """Return what a column holds that no replacement may change, or "" if it is to be searched."""
    cells = [row.values[name] for row in contents.filled_rows(rows, name)]
    if contents.holds_media(rows, name):
        return IMAGES
    if kind_of_field(name) or not cells:
        return ""
    is_category = contents.holds_categories(rows, name)
    if contents.name_words(name) & LABEL_KEYS and (is_category or not _holds_sentences(rows, name)):
        return LABELS
    is_id = subject_of(name) or _ROW_ID.fullmatch(bare_name(name))
    if is_id and all(re.fullmatch(r"[\w.:/-]*[0-9][\w.:/-]*", str(cell)) for cell in cells):
        return IDS
    if all(isinstance(cell, bool) or _NUMBER.fullmatch(str(cell)) for cell in cells):
        return NUMBERS
    is_name = "name" in bare_name(name) or names_persons(name) or contents.names_answer(name)
    return LABELS if is_category and not is_name and not _holds_sentences(rows, name) and _are_plain(rows, name) else ""


def _holds_sentences(rows: Sequence[Row], name: str) -> bool:
    cells = [row.values[name] for row in contents.filled_rows(rows, name)]
    texts = [max(contents.strings_in(cell), key=len, default="") for cell in cells]
    return sum(len(text.split()) for text in texts) > 3 * len(texts)


def _are_plain(rows: Sequence[Row], name: str) -> bool:
    """Return whether the values are single ones in which the patterns find at most a code."""
    cells = [row.values[name] for row in contents.filled_rows(rows, name)]
    return all(isinstance(cell, str | int | float) and not _has_identifier(str(cell)) for cell in cells)


@lru_cache(1024)
def _has_identifier(cell: str) -> bool:
    """Return whether the patterns find more than a code or a lone first name, either of which may name a class."""
    names = names_after_first_names(Words(cell), lexicon_of(DEFAULT_LOCALE))
    has_full_name = any(" " in cell[name.start : name.end] for name in names)
    return has_full_name or any(dates_in(cell)) or any(each.kind is not Kind.NUMBER for each in pattern_findings(cell))
