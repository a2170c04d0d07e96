"""The preprocessing with which a site turns a record into model input. It travels with every export.

Everything here is pure, and describes settings; only a measured `image_range` and `prompt_parts` depend on the records.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace

from raflora.common.errors import InvalidRequest

CHAT = "chat"
TEMPLATE = "template"
PLAIN_TEXT = "text"
MAX_TEMPLATE_CHARACTERS = 16_384
MAX_CHAT_TEMPLATE_CHARACTERS = 65_536
# Differences between sites. Exports store them, and messages show them after "the sites differ in".
PROMPT_FORMAT = "prompt format (data.format, data.chat, data.prompt_template)"
UNREPORTED = "unknown settings (sites that did not report their preprocessing)"
CHANGED = "earlier settings (sites that changed their preprocessing after contributing)"
CHAT_DEFAULT = "what an unset data.chat may mean (model.prefer_chat)"
# The words of `Preprocessing.prompt_parts`.
SITE_MESSAGE = "site_message"  # data.system_message
SYSTEM_MESSAGE = "system_message"  # of most records
TOOLS = "tools"  # of most records
NO_PARTS = "none"
UNKNOWN_PARTS = "unknown"  # a site has not said what its records have
_PROMPT_PARTS = {SITE_MESSAGE, SYSTEM_MESSAGE, TOOLS, NO_PARTS, UNKNOWN_PARTS}
_MAX_PARTS_CHARACTERS = 64
# Exports put these options into code and into a processor's files, so only known names with numbers are accepted.
_OPTIONS = {"do_image_splitting", "image_seq_len", "max_pixels", "min_pixels", "size", "max_image_size"}
_EDGES = {"shortest_edge", "longest_edge"}
_MAX_OPTIONS_CHARACTERS = 256
_DATE = re.compile(r"([0-9]{2} \w{3,9} [0-9]{4})?")


@dataclass(frozen=True)
class Preprocessing:
    """What shaped the model's input in training and evaluation. A field that the task does not use is 0 or empty."""

    max_length: int = 0  # tokens per input; longer texts are truncated, or for NER split into chunks
    text_pair: bool = False  # a classifier reads two texts
    prompt_format: str = ""  # of a language model: CHAT, TEMPLATE or PLAIN_TEXT
    prompt_template: str = ""  # with TEMPLATE: {prompt} is replaced by the prompt
    has_context: bool = False  # a context follows the prompt after an empty line
    chat_date: str = ""  # the `date_string` of a chat template that prints a date
    strips_eos: bool = False  # the end-of-sequence token that the tokenizer appends to a prompt is removed
    image_size: int = 0  # side length in pixels; 0: the size of the base model's image processor
    image_crop: bool = False  # with `image_size`: the shorter side is resized to it, and the center is cropped
    image_mode: str = ""  # Pillow's "RGB" or "L"
    image_range: tuple[float, ...] = ()  # black and white in images of more than 8 bits; empty if there were none
    replaces_windows: bool = False  # `image_range` also applies to DICOM files that have a window
    processor_options: str = ""  # JSON: the arguments that give a vision-language model's processor `image_size`
    enable_thinking: bool = False  # the chat template's variable of this name is set
    has_options: bool = False  # a question's options follow the prompt after an empty line, one per line: "A. text"
    prompt_parts: str = ""  # which other parts prompts have, never their texts, as words with spaces; empty: unknown

    @property
    def parts(self) -> set[str]:
        """The words of `prompt_parts`, without NO_PARTS."""
        return set((self.prompt_parts or UNKNOWN_PARTS).split()) - {NO_PARTS}

    @property
    def template_variables(self) -> dict[str, str | bool]:
        """The variables with which the chat template gives the prompts of training."""
        found: dict[str, str | bool] = {"date_string": self.chat_date, "enable_thinking": self.enable_thinking}
        return {name: value for name, value in found.items() if value}


# The settings in which sites should agree. None means that a site has no value, which differs from no other.
_COMPARED: Mapping[str, Callable[[Preprocessing], object]] = {
    # Each site chooses its own at joining, and a language model's export does not truncate.
    "data.max_length": lambda each: None if each.prompt_format in (CHAT, PLAIN_TEXT) else each.max_length or None,
    "data.text_pair_column": lambda each: each.text_pair,
    "data.context_column": lambda each: each.has_context,
    PROMPT_FORMAT: lambda each: (each.prompt_format, each.prompt_template),
    "data.enable_thinking": lambda each: each.enable_thinking,
    "data.image_size": lambda each: each.image_size,
    "data.image_range": lambda each: each.image_range or None,
}


def fill_template(template: str, prompt: str) -> str:
    """Apply a `data.prompt_template`. One without {prompt} is the question of a record that has none."""
    return template.replace("{prompt}", prompt) if "{prompt}" in template else prompt or template


def with_system_message(message: str, text: str) -> str:
    """Put a `data.system_message` and an empty line before a text, unless it is there already."""
    return text if not message or f"{text}\n\n".startswith(f"{message}\n\n") else f"{message}\n\n{text}"


def preprocessing_from(message: object) -> Preprocessing:
    """Build the record from a protobuf message with its fields."""
    values = {field.name: getattr(message, field.name) for field in fields(Preprocessing)}
    return Preprocessing(**{**values, "image_range": tuple(values["image_range"])})


def check_preprocessing(found: Preprocessing) -> None:
    """Raise InvalidRequest unless every field has a value that a worker can have."""
    levels = found.image_range
    is_valid = {
        "prompt_format": found.prompt_format in ("", CHAT, TEMPLATE, PLAIN_TEXT),
        "prompt_template": len(found.prompt_template) <= MAX_TEMPLATE_CHARACTERS,
        "chat_date": _DATE.fullmatch(found.chat_date) is not None,
        "processor_options": _are_size_options(found.processor_options or "{}"),
        "prompt_parts": found.parts <= _PROMPT_PARTS and len(found.prompt_parts) <= _MAX_PARTS_CHARACTERS,
        "image_mode": found.image_mode in ("", "L", "RGB"),
        "image_range": not levels or (len(levels) == 2 and -math.inf < levels[0] < levels[1] < math.inf),
    }
    for name, holds in is_valid.items():
        if not holds:
            raise InvalidRequest(f"preprocessing: {name} {getattr(found, name)!r:.60} is invalid or too long")


def _are_size_options(text: str) -> bool:
    try:
        options = json.loads(text) if len(text) <= _MAX_OPTIONS_CHARACTERS else None
    except ValueError:
        return False
    if not isinstance(options, dict) or not options.keys() <= _OPTIONS:
        return False
    groups = (
        each.values() if isinstance(each, dict) and each.keys() <= _EDGES else [each] for each in options.values()
    )
    return all(isinstance(number, int) for group in groups for number in group)


def settings_by_site(sites: Mapping[str, Preprocessing]) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield each setting in which the sites differ, with the value of every site that has one."""
    for name, read in _COMPARED.items():
        values = {site: value for site, each in sites.items() if (value := read(each)) is not None}
        if len(set(values.values())) > 1:
            yield name, values


def has_changed(before: Preprocessing | None, now: Preprocessing | None) -> bool:
    """Return whether a site's two reports differ in a setting, or only one of them exists."""
    if before is None or now is None:
        return before != now
    return any(settings_by_site({"before": before, "now": now}))


def prevailing(weighted: Sequence[tuple[Preprocessing, int]]) -> Preprocessing | None:
    """Return the preprocessing of the most examples, given each site's with its number of examples."""
    weights = Counter[Preprocessing]()
    lengths = Counter[int]()
    ranges = Counter[tuple[float, ...]]()
    for each, num_examples in weighted:
        shared = replace(each, image_range=(), has_context=False, has_options=False, max_length=0, prompt_parts="")
        weights[shared] += num_examples
        lengths[each.max_length] += num_examples
        if each.image_range:
            ranges[each.image_range] += num_examples
    if not weights:
        return None
    return replace(
        weights.most_common(1)[0][0],
        max_length=lengths.most_common(1)[0][0],
        image_range=ranges.most_common(1)[0][0] if ranges else (),
        has_context=any(each.has_context for each, _ in weighted),
        has_options=any(each.has_options for each, _ in weighted),
        prompt_parts=prompt_parts_of({part for each, _ in weighted for part in each.parts}),
    )


def prompt_parts_of(parts: Collection[str]) -> str:
    """Return the value of `Preprocessing.prompt_parts` that has these words."""
    return "" if set(parts) == {UNKNOWN_PARTS} else " ".join(sorted(parts)) or NO_PARTS


def parts_in_words(parts: Collection[str]) -> str:
    """Name the known parts, as in "system messages and tools", or return ""."""
    has_message = SITE_MESSAGE in parts or SYSTEM_MESSAGE in parts
    return " and ".join(["system messages"] * has_message + ["tools"] * (TOOLS in parts))
