"""Command output: screens and borderless tables for people, JSON for scripts, and files."""

import json
import math
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, Self

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from rich.console import Console, RenderableType
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from raflora.cli.support.errors import Failed
from raflora.common.errors import ConfigError

Format = Literal["table", "json"]

_WIDTH_WITHOUT_TERMINAL = 120  # pipes and logs have no width; this one keeps tables readable
_SCORES = ("accuracy", "eval_loss", "train_loss")
GAP = 2  # spaces between table columns
_READ_BYTES = 4096


def stdout_console() -> Console:
    """Return the console for standard output. It prints markup and emoji codes in remote strings literally."""
    console = Console(markup=False, highlight=False, emoji=False)
    if not console.is_terminal:
        console.width = max(console.width, _WIDTH_WITHOUT_TERMINAL)
    return console


def stderr_console() -> Console:
    """Return the console for standard error, used for progress and notes alongside a result."""
    return Console(stderr=True, markup=False, highlight=False, emoji=False)


def hint(sentence: str) -> None:
    """Print a note to standard error, so that standard output stays machine-readable."""
    print(sentence, file=sys.stderr, flush=True)


def with_bar[Item](
    items: Iterable[Item], doing: str, total: int | None, *, speed_seconds: float = 30
) -> Iterator[Item]:
    """Yield the items, with a bar if standard error is a terminal. The speed is that of the last `speed_seconds`."""
    console = stderr_console()
    if not console.is_terminal:
        yield from items
        return
    columns = TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
    with Progress(*columns, console=console, transient=True, speed_estimate_period=speed_seconds) as progress:
        yield from progress.track(items, total=total, description=doing)


class LiveScreen:
    """A context manager for a live-updating region, shown only on a terminal. Restores the terminal on exit."""

    def __init__(self, console: Console, region: Live | Progress) -> None:
        self._console = console
        self._region = region

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._region.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._console.is_terminal:
            self._region.stop()


def print_screen(screen: RenderableType) -> None:
    """Print a screen to standard output."""
    stdout_console().print(screen)


def print_json(message: Message, *, indent: int | None = 2) -> None:
    """Print a message as JSON with the .proto field names. 64-bit integers are strings, as in protobuf's JSON mapping.

    With `indent=None`, the output is a single line, for streams of messages.
    """
    print(json.dumps(to_json(message), indent=indent), flush=True)


def to_json(message: Message) -> dict[str, object]:
    """Convert a message to plain values. Default-valued fields are included, so scripts need not check for keys."""
    found: dict[str, object] = MessageToDict(
        message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True
    )
    return {key: _with_nulls(value) for key, value in found.items()}


def _with_nulls(value: Any) -> Any:
    """Replace a score that was not reported, which protobuf writes as the text "NaN", with null."""
    if isinstance(value, dict):
        return {key: None if key in _SCORES and each == "NaN" else _with_nulls(each) for key, each in value.items()}
    return [_with_nulls(each) for each in value] if isinstance(value, list) else value


def open_table(*headings: str, shows_header: bool = True, below: int = 0) -> Table:
    """Return a borderless table with a dim header. `below` is the number of blank lines after each row.

    A heading that starts with ">" marks a column of numbers, which are right-aligned and never wrap.
    """
    table = Table(box=None, pad_edge=False, header_style="dim", show_header=shows_header, padding=(0, GAP, below, 0))
    for heading in headings:
        is_numeric = heading.startswith(">")
        table.add_column(heading.removeprefix(">"), justify="right" if is_numeric else "left", no_wrap=is_numeric)
    return table


def finite(value: Any) -> Any:
    """Replace NaN and infinity with None recursively, because JSON cannot represent them."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {str(key): finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [finite(inner) for inner in value]
    return value


def check_replaceable(path: Path | None, mark: str) -> None:
    """Raise ConfigError if a file has content, and lacks near its start the `mark` that this command's output has."""
    if path is None or not path.is_file():
        return
    with path.open("rb") as file:
        start = file.read(_READ_BYTES)
    if start.strip() and mark.encode() not in start:
        raise ConfigError(f"{path}: exists, and this command did not write it; delete it or choose another name")


def has_torch() -> bool:
    """Return whether torch and transformers are installed, without importing them."""
    return find_spec("torch") is not None and find_spec("transformers") is not None


def require_torch(what: str) -> None:
    """Raise Failed unless torch and PEFT are installed. `what` is the command or flag that needs them."""
    if find_spec("torch") is None or find_spec("peft") is None:
        raise Failed(f'{what} needs torch and peft; install them with: pip install "raflora[worker]"')


def load_libraries(purpose: str) -> None:
    """Say why the command is about to pause, and silence the libraries. Call this before importing them."""
    if "torch" not in sys.modules:
        hint(f"Loading torch and transformers to {purpose} ...")
    from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415 - torch is slow and optional

    silence_libraries()


def installed_version(package: str) -> str:
    """Return a package's version, or "" if it is not installed."""
    try:
        return version(package)
    except PackageNotFoundError:
        return ""
