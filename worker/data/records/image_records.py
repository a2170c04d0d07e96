"""Finding a record's images and their places in its text, in the formats of tables, trl, LLaVA and LLaMA-Factory.

The result is a record that the chat code reads as text, with a mark for each image. No image is opened here.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from os import PathLike, fspath
from os.path import realpath
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raflora.worker.config import DataConfig
from raflora.worker.data.records.conversations import MESSAGES, PROMPT_RESPONSE, Conversation, prompt_for, read_record
from raflora.worker.data.records.side_columns import HISTORY, history_turns, side_columns
from raflora.worker.data.records.turns import ASSISTANT, IMAGE_MARK, PART_MARK, USER, in_standard_form, turns_in
from raflora.worker.readers.rows import DataError, Row, is_null, parse_literal

if TYPE_CHECKING:
    from raflora.worker.data.images.sets import ImageCell

_PLACE = "{prompt}"
# Qwen-VL and ms-swift also write <img>path</img>. The chat template writes the line breaks that it needs.
_PLACEHOLDER = re.compile(r"(?:\r?\n)?(?:<image>|<img>([^<>\n]+)</img>)(?:\r?\n)?")
_IMAGE_PARTS = ("image", "image_url", "input_image")
_TEXT_PARTS = ("text", "input_text", "output_text")
_SOURCES = ("image", "image_url", "url", "path", "base64")  # the keys under which a part holds its image
_URL = re.compile(r"[a-z][a-z0-9+.-]+://", re.IGNORECASE)


class CallerRow(Row):
    """A record that a program or a person passed directly. Unlike one in a data file, it may name any local image."""

    __slots__ = ()


@dataclass(frozen=True)
class MarkedRecord:
    """A record whose texts hold IMAGE_MARK in place of each image."""

    row: Row
    images: tuple[ImageCell, ...]


def chat_settings(config: DataConfig) -> DataConfig:
    """Return the settings with which the chat code reads a marked record."""
    return config.model_copy(update={"chat": True, "prompt_template": _PLACE})


def image_columns(config: DataConfig) -> tuple[str, ...]:
    """Return the columns that may hold a record's images. One file may use both of the usual names."""
    names = ("image", "images") if config.image_column == "image" else (config.image_column,)
    return tuple(name for name in names if name not in config.ignore_columns)


def record_format(row: Row, config: DataConfig) -> str:
    """Return MESSAGES or PROMPT_RESPONSE. It depends on no other record."""
    if config.format != "auto":
        return config.format
    has_both = {config.messages_column, config.response_column} <= row.values.keys()
    is_table = is_null(row.values[config.messages_column]) if has_both else config.messages_column not in row.values
    return PROMPT_RESPONSE if is_table else MESSAGES


def read_conversation(row: Row, config: DataConfig) -> Conversation:
    """Return an answered record with its images. Raises DataError."""
    marked = mark_images(row, config)
    record = read_record(marked.row, chat_settings(config), record_format(row, config))
    if not isinstance(record, Conversation):
        raise DataError('data.format = "text": a vision-language model learns answers, not plain text; remove it')
    return replace(record, images=marked.images)


def mark_images(row: Row, config: DataConfig) -> MarkedRecord:
    """Find the record's images. Those without a place go before the first question. Raises DataError."""
    places = _Places(row.where)
    changed: dict[str, Any] = {}
    listed = _listed_images(row, config)
    if (column := side_columns(row, config).get(HISTORY)) and (earlier := history_turns(row.values[column])):
        changed[column] = places.in_turns(earlier)
    if record_format(row, config) == MESSAGES:
        changed[config.messages_column] = places.in_turns(_turns(row, config.messages_column))
    else:
        if not listed and is_null(row.values.get(config.prompt_column), may_lack=True):
            raise DataError(
                f"{row.where}: has neither an image nor a question; fill it, or set data.image_column and "
                f"data.prompt_column (the columns are {', '.join(row.values)})"
            )
        if not (asked := turns_in(row.values.get(config.prompt_column))):
            asked = [{"role": USER, "content": prompt_for(row, config, may_lack=True)}]
            changed |= dict.fromkeys(filter(None, (config.context_column, *config.option_columns)))  # now in the text
        changed[config.prompt_column] = places.in_turns(asked)
    first = next((turn for turns in changed.values() for turn in turns or () if turn.get("role") == USER), None)
    if listed and not places.found and first is not None:
        first["content"] = places.in_text("<image>" * len(listed)) + str(first.get("content") or "")
    if isinstance(answer := row.values.get(config.response_column), int | float) and not is_null(answer):
        changed[config.response_column] = str(answer)  # such as a count
    images = enumerate(places.filled_from(listed), start=1)
    cells = tuple((image, f"{row.where}: image {number}", partial(image_file, row)) for number, image in images)
    return MarkedRecord(replace(row, values={**row.values, **changed}), cells)


def image_names(row: Row, config: DataConfig) -> list[str]:
    """Return the record's images that are given as text. What an unusable record lacks is reported elsewhere."""
    if row.values.keys().isdisjoint((*image_columns(config), config.messages_column, config.prompt_column)):
        return []
    written = "image" if config.image_column in row.values else str(list(row.values.items()))
    if "image" not in written and "img" not in written:  # much faster than parsing the turns
        return []
    with suppress(DataError):
        return [image for image, _, _ in mark_images(row, config).images if isinstance(image, str)]
    return []


def image_file(row: Row, name: str) -> Path:
    """Resolve an image's path. Raises DataError for a URL, or a file outside the data file's folder."""
    if _URL.match(name):
        raise DataError(f"{row.where}: the image {name!r:.80} is a URL, which is never fetched; download it first")
    if "\0" in name:
        raise DataError(f"{row.where}: the image {name!r:.80} is not a path; correct it")
    path = row.file(name)
    if not isinstance(row, CallerRow) and not Path(realpath(path)).is_relative_to(realpath(row.folder)):
        raise DataError(
            f"{row.where}: the image {name!r:.200} is outside the data folder {row.folder.absolute()}, or links out of "
            "it; put the data file in a folder that contains all of its images"
        )
    return path


class _Places:
    """The writer of the marks, which remembers what each stands for."""

    def __init__(self, where: str) -> None:
        self._where = where
        self.found: list[Any] = []  # an image, its index in the image column, or None for that column's next one

    def in_turns(self, turns: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
        return [self._in_turn(dict(in_standard_form(turn))) for turn in turns]

    def in_text(self, text: str) -> str:
        self.found += [name.strip() or None for name in _PLACEHOLDER.findall(text)]
        return _PLACEHOLDER.sub(IMAGE_MARK, text)

    def filled_from(self, listed: Sequence[Any]) -> list[Any]:
        """Return the image of each place. Raises DataError unless every place and every image is used."""
        numbers = iter(range(len(self.found)))
        places = [next(numbers) if place is None else place for place in self.found]
        used = {place for place in places if isinstance(place, int)}
        is_repeated = not used and all(isinstance(each, str | bytes) and each in places for each in listed)
        if used != set(range(len(listed))) and not is_repeated:
            raise DataError(
                f"{self._where}: the text has {len(used)} place(s) for an image (<image>, or an image part without a "
                f"source), but data.image_column holds {len(listed)} image(s); give each image exactly one place"
            )
        return [listed[place] if isinstance(place, int) else place for place in places]

    def _in_turn(self, turn: dict[str, Any]) -> dict[str, Any]:
        content = turn.get("content")
        is_answer = turn.get("role") == ASSISTANT
        before = len(self.found)
        attached = [image for key in ("image", "images") for image in _images_in(turn.pop(key, None))]  # as in Ollama
        self.found += attached
        is_question = turn.get("role") == USER  # a tool's result may be any JSON
        if is_question and isinstance(content, Mapping):
            content = [content]
        if isinstance(content, list | tuple) and (is_question or all(isinstance(p, str) or _kind(p) for p in content)):
            content = ("" if is_answer else PART_MARK).join(filter(None, map(self._in_part, content)))
            content = re.sub(f"{PART_MARK}?{IMAGE_MARK}{PART_MARK}?", IMAGE_MARK, content)
        elif isinstance(content, str):
            content = self.in_text(content)
        if is_answer and self.found[before:]:
            raise DataError(f"{self._where}: an answer holds an image or <image>; move it to a question, or remove it")
        return turn | {"content": IMAGE_MARK * len(attached) + str(content or "") if attached else content}

    def _in_part(self, part: Any) -> str:
        if isinstance(part, str):
            return self.in_text(part)
        kind = _kind(part)
        if kind in _TEXT_PARTS and isinstance(part.get("text"), str):
            return self.in_text(part["text"])
        if kind not in _IMAGE_PARTS:
            raise DataError(f"{self._where}: a content part is {part!r:.80}; only a text or an image can be read")
        sources = [image for key in _SOURCES for image in _images_in(part.get(key))]
        self.found += sources or [part.get("index")]
        has_text = not part.get("type") and isinstance(part.get("text"), str)
        return IMAGE_MARK * max(1, len(sources)) + (self.in_text(part["text"]) if has_text else "")


def _kind(part: Any) -> str:
    """Return a content part's type, or "" for anything else. Parquet gives every part the keys of all others."""
    if not isinstance(part, Mapping):
        return ""
    return str(part.get("type") or next((key for key in ("image", "text") if not is_null(part.get(key))), ""))


def _turns(row: Row, column: str) -> list[Any]:
    cell = parse_literal(row[column])
    if isinstance(cell, list) and all(isinstance(pair, Mapping) and {USER, ASSISTANT} <= pair.keys() for pair in cell):
        cell = [{"role": role, "content": pair[role]} for pair in cell for role in (USER, ASSISTANT)]  # The Cauldron
    if not (turns := turns_in(cell)):
        raise DataError(
            f'{row.where}: column {column!r} holds {cell!r:.60}; a list of {{"role": ..., "content": ...}} is expected'
        )
    return turns


def _listed_images(row: Row, config: DataConfig) -> list[Any]:
    filled = [images for column in image_columns(config) if (images := _images_in(row.values.get(column)))]
    if len(filled) > 1 and filled[0] != filled[1]:
        raise DataError(f"{row.where}: columns 'image' and 'images' differ; add one of them to data.ignore_columns")
    return filled[0] if filled else []


def _images_in(cell: Any) -> list[Any]:
    """Return the images in a cell, which holds none, one or a list."""
    if isinstance(cell, Mapping) and cell.keys() & {"bytes", "path", "url"}:
        cell = cell.get("bytes") or cell.get("path") or cell.get("url")
    if isinstance(cell, str) and cell.lstrip().startswith("["):
        cell = parse_literal(cell.strip())
    if is_null(cell, may_lack=True):
        return []
    if isinstance(cell, str | PathLike):
        return [fspath(cell).strip().removeprefix("file://")]
    if not isinstance(cell, list | tuple) or _is_pixel_rows(cell):
        return [cell]
    return [image for each in cell for image in _images_in(each)]


def _is_pixel_rows(cell: Sequence[Any]) -> bool:
    return bool(cell) and isinstance(cell[0], list) and any(isinstance(value, int | float) for value in cell[0])
