"""What a column holds, judged by its name and a sample of its cells. All functions are pure."""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from raflora.worker.readers.decoding import decoded
from raflora.worker.readers.layouts import CONTEXT_NAMES, PROMPT_NAMES, RESPONSE_NAMES
from raflora.worker.readers.names import normalize_name
from raflora.worker.readers.person_ids import subject_of
from raflora.worker.readers.review_status import is_review_status
from raflora.worker.readers.rows import Row, is_null, unwrapped

DESCRIPTION_NAMES = ("caption", "report", "findings", "impression", "description", "label", "text")  # of an image
TEXT_PAIRS = (
    *(("text", "text_pair"), ("premise", "hypothesis"), ("text_a", "text_b"), ("question", "sentence")),
    *((f"{word}1", f"{word}2") for word in ("sentence", "question", "text")),
)
LABEL_WORDS = frozenset({"label", "labels", "class", "category", "target"})
# Any value in a column with such a name is meant for the model.
_INPUT_NAMES = frozenset(
    {*PROMPT_NAMES, *CONTEXT_NAMES, *RESPONSE_NAMES, *(name for pair in TEXT_PAIRS for name in pair)} - {"target"}
    | {"title", "subject", "headline", "body", "content", "aspect", "system", "history"}
    | {"system_prompt", "system_message"}
)
_METADATA_WORDS = frozenset(
    {"id", "uuid", "url", "path", "file", "filename", "name", "author", "annotator", "date", "time", "timestamp", "at"}
    | {"license", "meta", "metadata"}
)
_MEDIA_WORDS = frozenset({"image", "images", "img", "picture", "pictures", "video", "videos", "audio", "audios"})
_MEDIA_FILE = re.compile(
    r"\.(png|jpe?g|tiff?|bmp|gif|webp|dcm|dicom|ima|wav|mp3|flac|og[ga]|opus|aiff?|sph|m4a|mp4|avi)\s*$|^data:image/",
    re.IGNORECASE,
)
_WORD = re.compile(r"(?<!\S)\W?[^\W\d_]{2,}|[\u0e00-\u0e7f\u3040-\u9fff]{2}")  # two characters in unspaced scripts
_DATE_URL_OR_BROWSER = re.compile(
    r"[0-9]{1,4}([-./])[0-9]{1,2}\1[0-9]{1,4}([ T][0-9:.+Z -]+)?|https?://\S+|Mozilla/[0-9].*"
)
_REASONING_WORDS = frozenset(
    {"reasoning", "rationale", "explanation", "solution", "cot", "thought", "thoughts", "thinking", "think", "exp"}
)
_ANSWER_WORDS = frozenset(
    {*RESPONSE_NAMES, "answers", "responses", "outputs", "reply", "assistant", "chosen", "rejected"}
    | {"gold", "expected", "ideal", "truth", "prediction"}
)
_MIN_WORDS = 3  # the mean per cell from which a column is free text
_SAMPLE = 200  # filled cells per column
_MIN_PER_CATEGORY = 5  # the mean number of cells with one value
_CATEGORY = re.compile(r".{0,59}[^.?!\u3002\uff1f]")  # short, and not a sentence
_LOOKED_AT = 400  # characters per cell
_EMPTY_LISTS = ("[]", "{}")


def column_names(rows: Sequence[Row]) -> tuple[str, ...]:
    """Return the columns of all records, because a JSON record may lack a key."""
    return tuple(dict.fromkeys(name for row in rows for name in row.values))


def name_words(name: str) -> frozenset[str]:
    """Return the words in a column's name."""
    return frozenset(re.split(r"[\W_]+", normalize_name(name)))


def filled_rows(rows: Sequence[Row], name: str) -> list[Row]:
    """Return the first records that have a value in the column."""
    return list(islice((row for row in rows if is_filled(row.values.get(name))), _SAMPLE))


def holds_media(rows: Sequence[Row], name: str) -> bool:
    """Return whether a column holds images, sound or video, or the names of such files."""
    is_named = normalize_name(name) in _MEDIA_WORDS
    cells = [row.values[name] for row in filled_rows(rows, name)]
    num_media = sum(is_media(decoded(cell)) or (is_named and not isinstance(cell, int | float)) for cell in cells)
    return 2 * num_media > len(cells)


def holds_input(rows: Sequence[Row], name: str, *, has_classes: bool) -> bool:
    """Return whether a column looks like model input: free text, or any value under a name for input."""
    if normalize_name(name) in _INPUT_NAMES:
        return any(not is_review_status(row, name) for row in filled_rows(rows, name))
    return holds_text(rows, name, has_classes=has_classes)


def holds_text(rows: Sequence[Row], name: str, *, has_classes: bool = True) -> bool:
    """Return whether a column holds free text, as opposed to identifiers, dates, categories or numbers."""
    filled = [row for row in filled_rows(rows, name) if not is_review_status(row, name)]
    texts = [" ".join(strings_in(decoded(row.values[name])))[:_LOOKED_AT] for row in filled]
    num_words = sum(len(_WORD.findall(text)) for text in texts)
    if normalize_name(name) in _INPUT_NAMES:
        return num_words > 0
    words = name_words(name)
    if (_names_metadata(name) or (has_classes and words & LABEL_WORDS)) and "text" not in words:
        return False
    is_constant = len(texts) > 1 and len(set(texts)) == 1
    return bool(texts) and not is_constant and num_words >= _MIN_WORDS * len(texts)


def holds_categories(rows: Sequence[Row], name: str) -> bool:
    """Return whether a few phrases repeat, such as reviewers or departments, unless the column is named as input."""
    texts = [str(row.values[name]).strip() for row in filled_rows(rows, name)]
    are_few = _MIN_PER_CATEGORY * len(set(texts)) <= len(texts)
    return are_few and all(map(_CATEGORY.fullmatch, texts)) and normalize_name(name) not in _INPUT_NAMES


def quotes(text: str, value: str) -> bool:
    """Return whether a text holds the value, other than inside a longer word or number."""
    text = text.casefold()
    value = value.casefold()
    return value in text and re.search(rf"(?<![a-z0-9]){re.escape(value)}(?![a-z0-9])", text) is not None


def is_metadata(name: str, cells: Sequence[Any]) -> bool:
    """Return whether the cells are dates, links, browsers, row numbers or IDs. No name makes a phrase metadata."""
    if any(isinstance(cell, list | bytes) for cell in cells):
        return False
    texts = [str(cell).strip() for cell in cells]
    if all(_DATE_URL_OR_BROWSER.fullmatch(text) and not is_media(text) for text in texts):
        return True
    if any(texts == [str(first + n) for n in range(len(texts))] for first in (0, 1)) and texts[2:]:
        return True
    are_codes = all(re.fullmatch(r"[!-~]*", text) and re.search("[0-9]", text) for text in texts)
    return are_codes and (_names_metadata(name) or subject_of(name) is not None)


def lists_option(question: str, option: str) -> bool:
    """Return whether a question has the option behind a label, as in "B) rash"."""
    return option in question and re.search(rf"\b\w[).:\]-]+\s*{re.escape(option)}", question) is not None


def names_reasoning(name: str) -> bool:
    """Return whether a column's name says that it leads to the answer, so that it belongs in no prompt."""
    return not name_words(name).isdisjoint(_REASONING_WORDS)


def names_answer(name: str) -> bool:
    """Return whether a column's name says that it holds an answer, so that it belongs in no prompt."""
    return not name_words(name).isdisjoint(_ANSWER_WORDS) or normalize_name(name) == "reference"


def holds_strings(rows: Sequence[Row], name: str) -> bool:
    """Return whether a column has values and most of them are strings."""
    cells = [unwrapped(row.values[name]) for row in filled_rows(rows, name)]
    return 2 * sum(isinstance(cell, str) for cell in cells) > len(cells)


def has_letters(rows: Sequence[Row], name: str) -> bool:
    """Return whether a column holds any letter. In a CSV file, numbers are strings too."""
    return any(char.isalpha() for row in filled_rows(rows, name) for char in str(row.values[name]))


def strings_in(cell: Any, depth: int = 3) -> Iterator[str]:
    """Yield the strings in a cell, including those inside lists and objects."""
    if isinstance(cell, str):
        yield cell
    elif depth and isinstance(cell, list | tuple | Mapping):
        for inner in islice(cell.values() if isinstance(cell, Mapping) else cell, _SAMPLE):
            yield from strings_in(inner, depth - 1)


def _names_metadata(name: str) -> bool:
    """Return whether the last word marks metadata. In "file_name" and "product_name", the word before decides."""
    words = re.findall(r"[^\W_]+", normalize_name(name))
    if len(words) > 1 and words[-1] == "name":
        words.pop()
    return bool(words) and words[-1] in _METADATA_WORDS


def is_filled(cell: Any) -> bool:
    """Return whether a cell has a value other than an empty list or object."""
    if isinstance(cell, list | tuple | Mapping):
        return bool(cell)
    return not is_null(cell, may_lack=True) and not (isinstance(cell, str) and cell in _EMPTY_LISTS)


def is_media(cell: Any) -> bool:
    """Return whether a cell holds a file's bytes, or the name of an image, a recording or a video."""
    if isinstance(cell, bytes) or (isinstance(cell, Mapping) and "bytes" in cell):
        return True
    return any(
        len(text.split(maxsplit=_MIN_WORDS)) <= _MIN_WORDS and _MEDIA_FILE.search(text) for text in strings_in(cell)
    )
