"""The file of predictions: each input record with the model's output, as CSV, TSV or JSON Lines.

The file appears only when it is complete, and only its owner can read it.
"""

import csv
import json
import math
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from raflora.common.errors import ConfigError
from raflora.common.tasks import Input, Target, task_spec
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.tasks.predictions import Prediction

PAGE_SUFFIX = ".html"
_SEPARATORS = {".csv": ",", ".tsv": "\t", ".jsonl": ""}
_FORMULA = re.compile(r"[\t\r\n]|\s*[=+\-@\uff1d\uff0b\uff0d\uff20]")  # a spreadsheet evaluates a cell that starts so
_SIGNED_NUMBER = re.compile(r"-[0-9]+([.,][0-9]+)?")
_ROW = "row"
_DIGITS = 6
_for_the_owner = partial(os.open, mode=0o600)


@dataclass(frozen=True)
class OutputColumns:
    """The columns of the file."""

    task: str
    labels: Sequence[str]
    copied: Sequence[str]  # from the input
    bulky: str = ""  # an input column of images or features, which is copied only where it holds a file name
    has_reasoning: bool = False  # the chat template sets it apart from the answer

    @property
    def predicted(self) -> Sequence[str]:
        """The columns of the model's output."""
        target = task_spec(self.task).target
        if target not in (Target.CLASS, Target.LABEL_SET):
            return ("entities" if target is Target.TAGS else "prediction", *["reasoning"] * self.has_reasoning)
        confidence = ("confidence",) if target is Target.CLASS else ()
        return ("prediction", *confidence, *(f"probability_{label}" for label in self.labels))

    @property
    def marks(self) -> Mapping[str, str]:
        """The columns that say what was cut off, each with its field of a prediction. NER reads long texts whole."""
        spec = task_spec(self.task)
        cuts_input = spec.is_language_model or (not spec.reads_files and spec.input is not Input.FEATURES)
        marks = {"input_truncated": "is_input_truncated"} if cuts_input and spec.target is not Target.TAGS else {}
        return marks | ({} if spec.has_head else {"prediction_truncated": "is_text_truncated"})

    @property
    def names(self) -> Sequence[str]:
        """All columns."""
        return column_names(self.copied, (*self.predicted, *self.marks))

    def cells(self, number: int, row: Row, prediction: Prediction | None) -> list[Any]:
        """Return the values of one record. Those of the model are None if it was skipped."""
        values = row.values
        if self.bulky and not isinstance(cell := values.get(self.bulky), str):
            values = {**values, self.bulky: cell.get("path") if isinstance(cell, Mapping) else None}
        marks = (prediction and getattr(prediction, name) for name in self.marks.values())
        return [number, *map(values.get, self.copied), *self._output(prediction), *marks]

    def _output(self, prediction: Prediction | None) -> Sequence[Any]:
        if prediction is None:
            return [None] * len(self.predicted)
        if self.has_reasoning:
            return [prediction.text, prediction.reasoning]
        target = task_spec(self.task).target
        if target is Target.TAGS:
            return [[asdict(each) | {"confidence": round(each.confidence, _DIGITS)} for each in prediction.entities]]
        if target not in (Target.CLASS, Target.LABEL_SET):
            return [prediction.text if prediction.value is None else float(f"{prediction.value:.{_DIGITS + 1}g}")]
        # Significant digits keep the ranking of small probabilities, which a rare class needs.
        shares = [float(f"{share:.{_DIGITS + 2}g}") for share in prediction.probabilities.values()]
        return [prediction.label, max(shares), *shares] if target is Target.CLASS else [prediction.labels, *shares]


def column_names(inputs: Sequence[str], predicted: Sequence[str]) -> Sequence[str]:
    """Return all columns. An input column with the name of another one gets the prefix `input_`."""
    own = {_ROW, *predicted}
    copied = list[str]()
    for original in inputs:
        name = original
        while name in own or (name != original and name in inputs):
            name = f"input_{name}"
        copied.append(name)
    return (_ROW, *copied, *predicted)


def check_output(out: Path, source: Path, *, may_be_page: bool = False, overwrite: bool = False) -> None:
    """Raise ConfigError unless the predictions can be written to `out`."""
    suffixes = [*_SEPARATORS, PAGE_SUFFIX] if may_be_page else list(_SEPARATORS)
    if out.suffix.lower() not in suffixes or out.is_dir():
        raise ConfigError(f"--out {out}: expected a file that ends in {', '.join(suffixes)}")
    if not out.parent.is_dir() or not os.access(out.parent, os.W_OK):
        raise ConfigError(f"--out {out}: {out.parent} is not a folder that can be written to")
    if out.exists() and source.exists() and out.samefile(source):
        raise ConfigError(f"--out {out}: is the input file; choose another name")
    if out.exists() and not overwrite:
        raise ConfigError(f"--out {out}: exists; choose another name, or pass --overwrite")


@contextmanager
def writer_to(out: Path, names: Sequence[str]) -> Iterator[Callable[[Sequence[Any]], object]]:
    """Yield a function that writes one record. `out` is replaced only if the block succeeds."""
    separator = _SEPARATORS[out.suffix.lower()]
    part = out.with_name(f".{out.name}.{os.getpid()}.part")
    # Without a byte-order mark, Excel reads UTF-8 as a legacy encoding.
    encoding = "utf-8-sig" if separator else "utf-8"
    try:
        with open(part, "w", encoding=encoding, errors="replace", newline="", opener=_for_the_owner) as file:
            if separator:
                table = csv.writer(file, delimiter=separator, quoting=csv.QUOTE_NONNUMERIC)
                table.writerow(map(spreadsheet_cell, names))
                yield lambda cells: table.writerow(map(spreadsheet_cell, cells))
            else:
                yield lambda cells: file.write(_json(dict(zip(names, cells, strict=True))) + "\n")
        part.replace(out)
    finally:
        part.unlink(missing_ok=True)


def spreadsheet_cell(value: Any) -> str | float:
    """Return a value as a CSV cell. A text that a spreadsheet would evaluate gets a leading apostrophe."""
    if isinstance(value, int | float):
        return "" if isinstance(value, float) and math.isnan(value) else value
    if value is None or isinstance(value, bytes):
        return ""
    text = _json(value) if isinstance(value, list | tuple | Mapping) else str(value)
    return f"'{text}" if _FORMULA.match(text) and not _SIGNED_NUMBER.fullmatch(text) else text


def _json(value: Any) -> str:
    return json.dumps(_plain(value), ensure_ascii=False, default=str)


def _plain(value: Any) -> Any:
    """Replace what JSON cannot hold, bytes and numbers that are not finite, with None."""
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    return None if isinstance(value, bytes) or (isinstance(value, float) and not math.isfinite(value)) else value
