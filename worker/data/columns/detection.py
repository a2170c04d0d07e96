"""Detection of a table's input and target columns from its first records.

All functions are pure. An ambiguous table raises an error that asks the user to choose; nothing is guessed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

from raflora.common.errors import ConfigError
from raflora.common.lora.target_range import target_range
from raflora.common.tasks import SEQ2SEQ, Input, Target
from raflora.common.text.formatting import first_few
from raflora.common.text.languages import spelling_among
from raflora.worker.config import DataConfig
from raflora.worker.data.columns import contents
from raflora.worker.data.columns.alignment import aligned, leading_rows
from raflora.worker.data.columns.checks import (
    CAUSAL_LM,
    Table,
    check_class_order,
    filled_records,
    known_records,
    mapped_table,
    pair_advice,
    setting,
)
from raflora.worker.data.columns.conventions import ambiguous_list, check_null_fields, conventions_of, named_options
from raflora.worker.data.columns.label_map import label_map_for, with_mapped_labels
from raflora.worker.data.columns.unread import review
from raflora.worker.data.groups import likely_grouping
from raflora.worker.data.hold_out import row_fingerprints
from raflora.worker.data.records.conversations import PROMPT_RESPONSE, TEXT
from raflora.worker.data.records.image_records import image_columns
from raflora.worker.data.records.labels import LabelColumn, Labels
from raflora.worker.data.records.one_hot import are_exclusive, class_columns, indicator_columns
from raflora.worker.data.records.targets import LabelSetReader, number_texts, readings_of, separator_in, target_reader
from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.documents import is_document
from raflora.worker.readers.layouts import (
    CONTEXT_NAMES,
    MESSAGES_NAMES,
    PROMPT_NAMES,
    RESPONSE_NAMES,
    first_named,
    layout_of,
)
from raflora.worker.readers.names import normalize_name, numbered
from raflora.worker.readers.rows import DataError, Row, by_file, is_null, parse_literal, unsaved_formulas, unwrapped
from raflora.worker.readers.split_marks import split_in_cell

_SAMPLE = 1000  # records from which settings are suggested
_NEEDED = {"text_column", "text_pair_column", "label_column", "prompt_column", "context_column", "response_column"}
_NEEDED |= {"audio_column", "chosen_column", "rejected_column", "reasoning_column"}
_PAIR = frozenset({"prompt_column", "response_column"})


@dataclass(frozen=True)
class DetectedColumns:
    """The detected columns: settings for [data], and the input and target columns to show to the user."""

    columns: Mapping[str, str] = field(default_factory=dict)
    given: str = ""  # the input column; empty if the data reader selects it by name
    target: str = ""  # the target column; empty with `one_hot`
    one_hot: bool = False  # the class is marked in columns that are named after the classes
    unread: tuple[str, ...] = field(default=(), compare=False)
    conventions: Mapping[str, Any] = field(default_factory=dict)  # other keys of [data] that the records call for

    def applied_to(self, config: DataConfig) -> DataConfig:
        """Return the settings with these columns."""
        return config.model_copy(update={**self.columns, **self.conventions, "one_hot": self.one_hot})


def detect_columns(
    task: str,
    labels: Sequence[str],
    rows: Sequence[Row],
    chosen: Mapping[str, str] = MappingProxyType({}),
    config: DataConfig = DataConfig(),
    *,
    has_trained: bool = False,
) -> DetectedColumns:
    """Detect the input and target columns. `chosen` holds the columns that the user set, and `config` all of [data].

    A site that `has_trained` gets no new conventions, which could move its records to the other split.
    Raises ConfigError, with advice, if detection fails, is ambiguous, or would leave model input unread.
    """
    if not rows:
        return DetectedColumns()
    table = Table(task, labels, rows, config.model_copy(update=chosen))
    _check_chosen(chosen, table.names)
    try:
        found = _detect(table, chosen)
        _check_same_names(rows, found)
        found = found if has_trained else _with_chosen_format(table, found, chosen)
        table = in_one_layout(replace(table, config=found.applied_to(table.config)))
        if not has_trained:
            found = replace(found, conventions=_checked_conventions(table))
        table = mapped_table(replace(table, config=found.applied_to(table.config)))
        if len(rows) < _SAMPLE:  # in a longer file, later records may have known labels
            known_records(table)
        check_class_order(table)
        if not all(is_null(row.values.get(name)) for row in rows for name in table.required):
            table = replace(table, rows=filled_records(table))
        if table.spec.has_head and (found.one_hot or table.spec.target in (Target.LABEL_SET, Target.NUMBER)):
            reader = target_reader(task, labels, table.config)
            reader.look_at(table.rows)
            for row in table.rows:
                reader.value(row)
    except (ConfigError, DataError) as error:
        cause = "" if "formula" in str(error) else unsaved_formulas(rows)
        raise ConfigError(f"{error}{cause and f'; {cause}'}") from None
    # A column `subject` may hold IDs and not input.
    if grouping := likely_grouping(table.rows, table.config, has_classes=table.has_classes):
        table = replace(table, config=table.config.model_copy(update={grouping.key: grouping.value}))
    _check_unread(table)
    grouped = (table.config.group_column or "").partition(".")[0]
    marks = {name for name in table.unread if any(split_in_cell(name, str(row.values.get(name))) for row in rows)}
    unread = tuple(name for name in table.unread if name not in (grouped, *marks))
    return replace(found, unread=unread if table.required and not is_document(rows[0]) else ())


def _with_chosen_format(table: Table, found: DetectedColumns, chosen: Mapping[str, str]) -> DetectedColumns:
    """Add `data.format` if columns with usual names would otherwise be read in place of the chosen ones."""
    if table.task != CAUSAL_LM or table.config.format != "auto" or "messages_column" in chosen:
        return found
    wanted = PROMPT_RESPONSE if _PAIR & chosen.keys() else TEXT if "text_column" in chosen else ""
    read = replace(_leading_part(table, chosen), config=found.applied_to(table.config)).format
    is_overridden = wanted and read not in (wanted, "")
    return replace(found, columns={**found.columns, "format": wanted}) if is_overridden else found


def in_one_layout(table: Table, *, needs_answer: bool = True) -> Table:
    """Return the records of a language model's files under the columns of the settings, as a `Source` yields them."""
    if table.task != CAUSAL_LM or len(by_file(table.rows)) < 2:
        return table
    return replace(table, rows=[aligned(row, table.config, needs_answer=needs_answer) for row in table.rows])


def _with_pairs_only(table: Table) -> Table:
    """Return the part that has a column of answers, if the files differ in that."""
    return next((part for part in table.parts if part.answers and part.format), table)


def _checked_conventions(table: Table) -> dict[str, Any]:
    """Return the conventions of a new site. Raises DataError for an answer whose form only the site can tell."""
    pairs = _with_pairs_only(table)
    check_null_fields(pairs)
    if problem := ambiguous_list(pairs):
        raise DataError(problem)
    return conventions_of(pairs)


def _check_unread(table: Table) -> None:
    """Raise ConfigError for unread text or media. Its note holds a sample of each column, for the screen."""
    if found := next((one for one in review(table) if one.is_content), None):
        refusal = ConfigError(f"data: {replace(found, sample='')}")
        refusal.add_note(found.sample)
        raise refusal


def _check_same_names(rows: Sequence[Row], found: DetectedColumns) -> None:
    """Raise ConfigError if the input and the target are never in one record, as in parts with renamed columns."""
    given, answered = ([row for row in rows if name in row.values] for name in (found.given, found.target))
    if given and answered and all(found.target not in row.values for row in given):
        layouts = (f"{row.where} has {', '.join(row.values)}" for row in (answered[0], given[0]))
        raise ConfigError(f"data: the records' columns differ: {', but '.join(layouts)}; give them the same names")


def suggested_settings(table: Table) -> str:
    """Return the flags for the columns that detection finds where those of [data] do not exist, or else ""."""
    names = table.names
    if table.required and all(name in names or numbered(name, 1) in names for name in table.required):
        return ""
    chosen = {key: name for key, name in table.config if key in _NEEDED and name in names}
    try:
        found = _detect(replace(table, rows=table.rows[:_SAMPLE]), chosen)
    except ConfigError, DataError:
        return ""
    flags = [setting(key, name) for key, name in found.columns.items() if name != getattr(table.config, key)]
    return " ".join([*flags, *([setting("one_hot", True)] if found.one_hot and not table.config.one_hot else [])])


def usual_settings(table: Table) -> Mapping[str, Any]:
    """Return the settings for records to predict, which may lack a target, as far as the columns' names give them.

    Raises ConfigError if several columns could be meant, and DataError if the target's decimal separator is unclear.
    """
    spec = table.spec
    config = table.config
    chosen = {key: name for key, name in config if key in _NEEDED & config.model_fields_set and name}
    chosen = {**_standard_layout(table, chosen), **chosen}
    free = _free_columns(table, chosen)
    found: dict[str, Any] = {
        key: chosen.get(key) or _only_named(key, usual, free) for key, usual in spec.columns.items()
    }
    found["context_column"] = chosen.get("context_column")
    if spec.target is Target.NUMBER:
        column = found["label_column"] = chosen.get("label_column") or _named_as_target(table, free)
        found["decimal_separator"] = config.decimal_separator or separator_in(number_texts(table.rows, column), column)
    if spec.target is Target.PREFERENCE and table.rows:  # a prompt may be a conversation, or be part of the response
        column = found["prompt_column"] or found["chosen_column"]
        if config.messages_column not in table.names and isinstance(table.rows[0].values.get(column), list):
            found["messages_column"] = column
    is_settled = config.one_hot or "label_column" in chosen or config.label_column in table.names
    if spec.target in (Target.CLASS, Target.LABEL_SET) and not is_settled:
        with suppress(ConfigError, DataError):
            # A constant number is more likely a version or a batch than a class index.
            varied = [n for n in free if len({str(row.values.get(n)) for row in table.rows}) > 1]
            named = class_columns(tuple(free), tuple(table.labels))
            fitting = [n for n in free if n in varied or n in named or contents.has_letters(table.rows, n)]
            found["label_column"] = _target_column(table, fitting)
            found["one_hot"] = not found["label_column"]
    if spec.target is Target.LABEL_SET:
        found["label_map"] = label_map_for(table.task, table.labels, table.rows, config.model_copy(update=found))
    found |= _usual_inputs(table, free)
    return {key: value for key, value in found.items() if value and value != getattr(config, key)}


def unclear_references(table: Table) -> str:
    """Return why the references of records to predict cannot be scored without a setting, or else ""."""
    return ambiguous_list(with_answer_column(_with_pairs_only(in_one_layout(table, needs_answer=False))))


def usual_conventions(table: Table) -> dict[str, Any]:
    """Return the conventions of records to predict. The export decides whether prompts have options and reasoning."""
    config = table.config
    table = with_answer_column(_with_pairs_only(in_one_layout(table, needs_answer=False)))
    found = {key: value for key, value in conventions_of(table).items() if key in ("json_columns", "answer_form")}
    if "json_columns" in found:  # objects in JSON are read alike either way, and the output copies the cells
        first = {name: contents.filled_rows(table.rows, name)[:1] for name in table.answers}
        plain = {name for name, rows in first.items() for row in rows if _is_json_object(row[name])}
        found["json_columns"] = tuple(name for name in found["json_columns"] if name not in plain)
    if config.option_columns and {*config.option_columns}.isdisjoint(table.names):
        found["option_columns"] = named_options(table) or config.option_columns
    return found


def _is_json_object(cell: Any) -> bool:
    return str(cell).startswith(('{"', '[{"')) and not isinstance(unwrapped(decoded(cell)), str)


def with_answer_column(table: Table) -> Table:
    """Return records to predict with the column of answers that their format is recognized by, if they lack it."""
    config = table.config
    if table.task != CAUSAL_LM or table.format or config.prompt_column not in table.names:
        return table
    return replace(
        table, rows=[replace(row, values={config.response_column: None, **row.values}) for row in table.rows]
    )


def _usual_inputs(table: Table, free: Sequence[str]) -> Mapping[str, str]:
    """Return the input columns that joining would choose by their names, if those of the settings do not exist."""
    config = table.config
    names = table.names
    if table.spec.is_vision_language:
        chosen = {key: name for key, name in config if key in _NEEDED & config.model_fields_set and name in names}
        return _image_text_columns(table, chosen, free, needs_answer=False).columns
    if table.spec.input is Input.IMAGE and config.image_column not in names:
        return {"image_column": next((name for name in free if contents.holds_media(table.rows, name)), "")}
    if table.spec.input is Input.TEXT and config.text_pair_column not in (None, *names):
        pairs = ([first_named((word,), free) for word in pair] for pair in contents.TEXT_PAIRS)
        return dict(zip(("text_column", "text_pair_column"), next(filter(all, pairs), ()), strict=False))
    return _language_inputs(table) if table.task == CAUSAL_LM else {}


def _language_inputs(table: Table) -> Mapping[str, str]:
    """Return the columns that training finds, or else those of records that it refuses for their lack of answers."""
    config = table.config
    given = (_NEEDED | {"messages_column"}) & config.model_fields_set
    chosen = {key: name for key, name in config if key in given and name in table.names}
    if chosen.get("context_column") == "context":  # the placeholder of an export, which detection finds by itself
        del chosen["context_column"]
    with suppress(ConfigError):
        if "text_column" not in (found := _detect(table, chosen)).columns:
            return _with_chosen_format(table, found, chosen).columns
    return _with_chosen_format(table, DetectedColumns(_open_questions(table, chosen)), chosen).columns


def _open_questions(table: Table, chosen: Mapping[str, str]) -> Mapping[str, str]:
    """Return the columns of questions without answers, or else the only column of text."""
    free = _free_columns(table, chosen)
    found = _prompt_and_response(table, {"response_column": table.config.response_column, **chosen}, free).columns
    texts = [name for name in free if contents.holds_text(table.rows, name, has_classes=False)]
    return found or ({"text_column": texts[0]} if len(texts) == len(free) == 1 else {})


def _check_chosen(chosen: Mapping[str, str], names: Sequence[str]) -> None:
    """Raise ConfigError if a chosen input or target column is missing from every record."""
    known = set(map(normalize_name, names))
    for key in sorted(_NEEDED & chosen.keys()):
        if known.isdisjoint(map(normalize_name, (chosen[key], numbered(chosen[key], 1)))):
            raise ConfigError(f"data.{key}: there is no column {chosen[key]!r}; the columns are {', '.join(names)}")


def _free_columns(table: Table, chosen: Mapping[str, str]) -> list[str]:
    named = (name for key, name in chosen.items() if key != "split_column")  # an image's path may give its split
    taken = {*map(normalize_name, (*table.config.ignore_columns, *table.config.option_columns, *named))}
    return [name for name in table.names if normalize_name(name) not in taken]


def _detect(table: Table, chosen: Mapping[str, str]) -> DetectedColumns:
    if table.task == CAUSAL_LM:
        table = _leading_part(table, chosen)
    free = _free_columns(table, chosen)
    if table.spec.is_vision_language:
        return _image_text_columns(table, chosen, free, needs_answer=True)
    if table.task == CAUSAL_LM:
        return _language_columns(table, chosen, free)
    if table.spec.columns:
        layout = _standard_layout(table, chosen)
        found = _named_columns(table, {**layout, **chosen}, [name for name in free if name not in layout.values()])
        return replace(found, columns={**layout, **found.columns})
    if table.spec.target not in (Target.CLASS, Target.LABEL_SET, Target.NUMBER) or table.spec.input is Input.FEATURES:
        return DetectedColumns(one_hot=table.config.one_hot)
    target = "" if table.config.one_hot else chosen.get("label_column") or _target_column(table, free)
    columns = {"label_column": target} if target else {}
    targets = [target] if target else indicator_columns(table.rows, free, table.labels)
    free = [name for name in free if name not in targets]
    if table.spec.input is Input.IMAGE:
        images = [name for name in free if contents.holds_media(table.rows, name)]
        if table.config.image_column not in table.names and "image_column" not in chosen and images:
            columns["image_column"] = images[0]
        return DetectedColumns(columns, one_hot=not target)
    texts = _text_columns(table, chosen, free)
    return DetectedColumns(texts | columns, texts["text_column"], target, one_hot=not target)


def _leading_part(table: Table, chosen: Mapping[str, str]) -> Table:
    """Return the files whose columns the settings will name."""
    needed = {name for key, name in chosen.items() if key in _NEEDED}
    rows = [row for part in by_file(table.rows) if needed <= {*contents.column_names(part)} for row in part]
    return replace(table, rows=leading_rows(rows or table.rows, table.config))


def _target_column(table: Table, names: Sequence[str]) -> str:
    """Return the column with the target, or "" if each label has its own. Raises ConfigError or DataError."""
    label_map = label_map_for(table.task, table.labels, table.rows, table.config)
    config = table.config.model_copy(update={"label_map": label_map})
    table = replace(table, rows=[with_mapped_labels(row, table.labels, config, names) for row in table.rows])
    find = {Target.CLASS: _class_column, Target.LABEL_SET: _label_set_column, Target.NUMBER: _number_column}
    return find[table.spec.target](table, names)


def _only_named(key: str, usual: Sequence[str], names: Sequence[str]) -> str:
    """Return the column with one of the usual names for `key`, or "". Raises ConfigError if there are several."""
    found = [name for name in names if normalize_name(name) in usual]
    if len(found) > 1:
        flags = " or ".join(setting(key, name) for name in found)
        raise ConfigError(f"data.{key}: more than one column could be meant; use {flags}")
    return found[0] if found else ""


def _named_as_target(table: Table, names: Sequence[str]) -> str:
    return first_named((normalize_name(target_range(table.labels).name), "label", "target"), names)


def _standard_layout(table: Table, chosen: Mapping[str, str]) -> dict[str, str]:
    """Return the columns of a translation by language or in one `translation` column, or of an Alpaca instruction."""
    free = _free_columns(table, chosen)
    if table.spec.input is not Input.PROMPT or not table.spec.columns or "prompt_column" in chosen or not table.rows:
        return {}
    if table.task == SEQ2SEQ and "response_column" not in chosen:
        names = [spelling_among(code, free) for code in table.labels]
        if isinstance(parse_literal(table.rows[0].values.get("translation")), Mapping):
            names = ["translation"] * 2
        if len(names) == 2 and all(names):
            return {"prompt_column": names[0], "response_column": names[1]}
    is_alpaca = {"instruction", "input"} <= {*free} and "context_column" not in chosen
    return {"prompt_column": "instruction", "context_column": "input"} if is_alpaca else {}


def _named_columns(table: Table, chosen: Mapping[str, str], free: Sequence[str]) -> DetectedColumns:
    """Find the columns that the task's description lists, by their usual names or else as the only ones that fit."""
    found = dict[str, str]()
    keys = list(table.spec.columns)
    for key, usual in table.spec.columns.items():
        is_audio = key == Input.AUDIO.value
        left = [n for n in free if n not in found.values() and contents.holds_media(table.rows, n) == is_audio]
        name = chosen.get(key) or _only_named(key, usual, left)
        others = {each for other, names in table.spec.columns.items() if other != key for each in names}
        fitting = [n for n in left if normalize_name(n) not in others]
        fitting = [n for n in fitting if is_audio or contents.holds_text(table.rows, n, has_classes=False)]
        if name or len(fitting) == 1:
            found[key] = name or fitting[0]
        elif not (table.spec.target is Target.PREFERENCE and key == "prompt_column"):
            flags = " ".join(setting(each, found.get(each, "NAME")) for each in keys)
            raise ConfigError(f"data: the columns are {', '.join(table.names)}; name those to read with {flags}")
    if table.task == SEQ2SEQ and _PAIR.isdisjoint(chosen):
        _check_direction(table, found["prompt_column"], found["response_column"])
    return DetectedColumns(found, found.get(keys[0], ""), found[keys[1]])


def _check_direction(table: Table, source: str, target: str) -> None:
    """Raise ConfigError if only the name `text` makes a column the source. As a later one, it may be the target."""
    is_named = normalize_name(target) in table.spec.columns["response_column"] or contents.names_answer(target)
    if normalize_name(source) == "text" and not is_named and table.names.index(target) < table.names.index(source):
        raise ConfigError(f"data: either column could be the input; {pair_advice(table, source, target)}")


def _label_set_column(table: Table, names: Sequence[str]) -> str:
    """Return the column that lists each record's labels, or "" if each label has its own."""
    if len(indicator_columns(table.rows, names, table.labels)) > 1:
        return ""

    def num_labeled(name: str) -> int:
        reader = LabelSetReader(table.labels, table.config.model_copy(update={"label_column": name}))
        return sum(map(bool, row_fingerprints(table.rows, lambda row: len(reader.indices(row)))))

    counts = {name: num_labeled(name) for name in names}
    found = [name for name in names if 2 * counts[name] > max(counts.values())]  # a short text may be a label too
    named = [name for name in found or names if normalize_name(name) in contents.LABEL_WORDS]
    if len(found := named or found) == 1:
        return found[0]
    flags = " or ".join(setting("label_column", name) for name in found or ["NAME"])
    raise ConfigError(
        f"data: {'more than one' if found else 'no'} column lists the federation's labels "
        f"({', '.join(table.labels):.200}); the columns are {', '.join(table.names)}; use {flags}"
    )


def _number_column(table: Table, names: Sequence[str]) -> str:
    """Return the column with the target's name or a usual one. Any other number could be anything."""
    target = target_range(table.labels).name
    if name := _named_as_target(table, names):
        return name
    numeric = [n for n in names if any(readings_of(row.values[n]) for row in contents.filled_rows(table.rows, n))]
    flags = " or ".join(setting("label_column", name) for name in numeric or ["NAME"])
    raise ConfigError(f"data: no column is called {target!r}; the columns are {', '.join(table.names)}; use {flags}")


def _language_columns(table: Table, chosen: Mapping[str, str], free: Sequence[str]) -> DetectedColumns:
    config = table.config
    is_pair = config.format == PROMPT_RESPONSE or bool(_PAIR & chosen.keys())
    if not is_pair and (config.format == "text" or {"text_column", "messages_column"} & chosen.keys()):
        return DetectedColumns()
    if not is_pair and (messages := first_named(MESSAGES_NAMES, free)):
        return DetectedColumns({} if messages == config.messages_column else {"messages_column": messages})
    is_readable = table.format == PROMPT_RESPONSE if is_pair else bool(table.format)
    if (found := _prompt_and_response(table, chosen, free)).columns or is_readable:
        return found
    strings = [name for name in free if contents.holds_strings(table.rows, name)]
    texts = [name for name in strings if contents.holds_text(table.rows, name, has_classes=False)]
    if len(texts) == len(free) == 1 and not is_pair:
        return DetectedColumns({"text_column": texts[0]})
    if len(strings) == len(free) == 2 and _PAIR.isdisjoint(chosen):
        raise ConfigError(f"data: the columns are {', '.join(table.names)}; {pair_advice(table, *strings)}")
    raise ConfigError(
        f"data: the columns are {', '.join(table.names)}; name the input and the answer with "
        "--set data.prompt_column=NAME --set data.response_column=NAME, or plain text with --set data.text_column=NAME"
    )


def _image_text_columns(
    table: Table, chosen: Mapping[str, str], free: Sequence[str], *, needs_answer: bool
) -> DetectedColumns:
    """Find the images, and either the conversation or the answer and its optional question."""
    config = table.config
    is_table = config.format == PROMPT_RESPONSE or bool(_PAIR & chosen.keys())
    lists = [name for name in free if table.rows and isinstance(parse_literal(table.rows[0].values.get(name)), list)]
    usual = first_named(MESSAGES_NAMES, free) or first_named(("texts",), lists)
    messages = "" if is_table else config.messages_column if config.messages_column in table.names else usual
    columns = {"messages_column": messages} if messages else dict(_prompt_and_response(table, chosen, free).columns)
    if not columns:
        prompt = chosen.get("prompt_column") or first_named(PROMPT_NAMES, free)
        answers = (*RESPONSE_NAMES, *contents.DESCRIPTION_NAMES)
        response = chosen.get("response_column") or first_named(answers, free)
        if needs_answer and not response:
            raise ConfigError(
                f"data: the columns are {', '.join(table.names)}; name the answer with "
                f"{setting('response_column', 'NAME')}, and any question with {setting('prompt_column', 'NAME')}"
            )
        context = chosen.get("context_column") or first_named(CONTEXT_NAMES, (n for n in free if n != prompt))
        is_choice = config.choices_column in table.names and normalize_name(response) in ("answer", "label")
        key = "answer_column" if is_choice and "response_column" not in chosen else "response_column"
        columns = {"prompt_column": prompt, "context_column": context, key: response}
    image = next((name for name in image_columns(config) if name in table.names), "")
    if not image and "image_column" not in chosen:
        media = (name for name in free if name not in columns.values() and contents.holds_media(table.rows, name))
        image = columns["image_column"] = next(media, "")
    columns = {key: name for key, name in columns.items() if name}
    answer = columns.get("response_column", "")
    return DetectedColumns(columns, answer and columns.get("prompt_column", image), answer)


def _prompt_and_response(table: Table, chosen: Mapping[str, str], free: Sequence[str]) -> DetectedColumns:
    layout = layout_of(tuple(free), prompt=chosen.get("prompt_column", ""), response=chosen.get("response_column", ""))
    prompt = layout.prompt
    response = layout.response
    if not (prompt and response):
        return DetectedColumns()
    columns = {"prompt_column": prompt}
    others = [name for name in layout.contexts if contents.holds_strings(table.rows, name) or _is_empty(table, name)]
    if context := chosen.get("context_column") or (others[0] if len(others) == 1 else ""):
        columns["context_column"] = context
    is_choice = table.config.choices_column in table.names and normalize_name(response) == "answer"
    columns["answer_column" if is_choice and "response_column" not in chosen else "response_column"] = response
    return DetectedColumns(columns, prompt, response)


def _is_empty(table: Table, name: str) -> bool:
    return not contents.filled_rows(table.rows, name)


def _class_column(table: Table, names: Sequence[str]) -> str:
    """Return the column with the classes, or "" if each class has its own. Class names take precedence over indices."""
    classes = Labels(table.labels)
    by_name, by_index = (_class_candidates(table, names, by_index=by_index) for by_index in (False, True))
    label = first_named(("label",), by_index)
    indicators = indicator_columns(table.rows, names, table.labels)
    if label and (label in by_name or not by_name):
        return label
    if len(indicators) > 1 or (indicators and not by_name):
        return ""
    found = by_name or by_index
    if label and any(len({classes.named_by(row.values.get(n)) for n in (label, *found)}) > 1 for row in table.rows):
        found = [label, *found]
    if len(found) > 1:
        raise ConfigError(_ambiguity(table, found, are_indices=not by_name, has_indices=not set(found) <= set(by_name)))
    rivals = [name for name in names if normalize_name(name) in contents.LABEL_WORDS and name not in by_index]
    if not by_name:
        _check_nearest(table, [name for name in names if name not in found])
    if not found:
        raise ConfigError(
            f"data: no column contains the federation's {classes} in every record; "
            f"the columns are {', '.join(table.names)}"
        )
    if rivals and contents.LABEL_WORDS.isdisjoint(contents.name_words(found[0])) and (not by_name or "label" in rivals):
        raise ConfigError(
            f"data: column {rivals[0]!r} is named like a label, but holds values that are none of the federation's "
            f"{classes}; correct them, or if {found[0]!r} is the label: {setting('label_column', found[0])}"
        )
    return found[0]


def _ambiguity(table: Table, found: Sequence[str], *, are_indices: bool, has_indices: bool) -> str:
    """Return the message for several columns that could hold the classes."""
    listed = " and ".join(found)
    if are_indices and are_exclusive(table.rows, found):  # any one of them, read as indices, could swap the classes
        return (
            f"data: columns {listed} seem to mark one class each; give them the names of the federation's classes "
            f"({', '.join(table.labels)}) in the file's first row, or set data.label_column if one holds class indices"
        )
    meanings = [f"{number} = {label}" for number, label in enumerate(table.labels)]
    indices = f" (numbers are read as {first_few(meanings, 3)})" if has_indices else ""
    choices = " or ".join(setting("label_column", name) for name in found)
    return f"data: columns {listed} each contain classes{indices}; choose one: {choices}"


def _class_candidates(table: Table, names: Sequence[str], *, by_index: bool) -> list[str]:
    """Return the columns that have values, all of which are classes."""
    classes = Labels(table.labels)

    def holds_classes(name: str) -> bool:
        cells = [cell for row in table.rows if not is_null(cell := row.values.get(name))]
        return bool(cells) and all(classes.named_by(cell, may_be_place=by_index) is not None for cell in cells)

    return [name for name in names if holds_classes(name)]


def _check_nearest(table: Table, names: Sequence[str]) -> None:
    """Raise DataError that names the invalid record, if most values of some column are class names."""
    classes = Labels(table.labels)
    for name in names:
        cells = [row.values.get(name) for row in table.rows]
        if 2 * sum(classes.named_by(cell, may_be_place=False) is not None for cell in cells) > len(cells):
            column = LabelColumn(name, table.labels)
            for row in table.rows:
                if not is_null(row.values.get(name)):
                    column.number(row)


def _text_columns(table: Table, chosen: Mapping[str, str], names: Sequence[str]) -> dict[str, str]:
    """Return a pair of texts with well-known names, the column named "text", or the one with the longest strings."""
    if "text_column" in chosen:
        return {"text_column": chosen["text_column"]}
    for pair in contents.TEXT_PAIRS if "text_pair_column" not in chosen else ():
        first, second = (first_named((word,), names) for word in pair)
        if first and second:
            return {"text_column": first, "text_pair_column": second}
    strings = [name for name in names if contents.holds_strings(table.rows, name)]
    strings = [name for name in strings if contents.has_letters(table.rows, name)]
    texts = [name for name in strings if contents.holds_text(table.rows, name)] or strings
    if not (texts or first_named(("text",), names)):
        raise ConfigError(f"data: no column contains text; the columns are {', '.join(names)}")

    def length(name: str) -> int:
        return sum(len(str(row.values.get(name) or "")) for row in table.rows)

    return {"text_column": first_named(("text",), names) or max(texts, key=length)}
