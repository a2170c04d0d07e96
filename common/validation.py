"""Validation of user input against a pydantic model, with error messages that name the offending key."""

import difflib
from collections.abc import Mapping
from typing import get_args

from pydantic import BaseModel, ValidationError

from raflora.common.errors import ConfigError


def validate[Content: BaseModel](
    model: type[Content], content: object, where: str, sources: Mapping[str, str] | None = None
) -> Content:
    """Parse `content` into `model`. Raises ConfigError naming `where`, each invalid key and what was expected."""
    try:
        return model.model_validate(content)
    except ValidationError as error:
        raise ConfigError(format_errors(error, where, model, sources)) from None


def format_errors(
    error: ValidationError, where: str, model: type[BaseModel], sources: Mapping[str, str] | None = None
) -> str:
    """Format one line per problem: the key's source (`where` unless it is in `sources`), the key and the error."""
    lines = []
    for problem in error.errors(include_url=False):
        keys = [str(part) for part in problem["loc"]]
        # Drop " or instance of ...", which names an internal class.
        message = problem["msg"].removeprefix("Value error, ").partition(" or instance of ")[0]
        if problem["type"] == "extra_forbidden":
            message = f"there is no such key; {_known_keys(model, keys)}"
        elif problem["type"] == "missing":
            message = "is required and not given"
        # An error about several keys names them itself, so printing their entire section would add nothing.
        is_plain = isinstance(problem["input"], str | int | float | bool | list | tuple)
        shows_input = is_plain and problem["type"] not in {"missing", "extra_forbidden"}
        found = f", found {problem['input']!r:.80}" if shows_input else ""
        source = _source_of(keys, sources or {}) or where
        key = ".".join(keys)
        parts = source, "" if source.endswith(f" {key}") else key, message + found  # --set names the key itself
        lines.append(": ".join(part for part in parts if part))
    return "\n".join(lines)


def _known_keys(model: type[BaseModel], keys: list[str]) -> str:
    """Suggest the subsections that have an unknown key and its closest match, or list the keys of its section."""
    section: type[BaseModel] | None = model
    for key in keys[:-1]:
        if key.isdigit():  # an index into a list of sections; `section` is already the item type
            continue
        section = _subsection(section, key)
    known = _keys_of(section)
    nested = [f"{name}.{keys[-1]}" for name in known if keys[-1] in _keys_of(_subsection(section, name))]
    close = nested + difflib.get_close_matches(keys[-1], known, n=1)
    return f"did you mean {' or '.join(close)}?" if close else f"known: {', '.join(known) or 'none'}"


def _subsection(section: type[BaseModel] | None, key: str) -> type[BaseModel] | None:
    field = section.model_fields.get(key) if section else None
    options = [field.annotation, *get_args(field.annotation)] if field is not None else []
    return next((o for o in options if isinstance(o, type) and issubclass(o, BaseModel)), None)


def _keys_of(section: type[BaseModel] | None) -> list[str]:
    return sorted(field.alias or name for name, field in section.model_fields.items()) if section else []


def _source_of(keys: list[str], sources: Mapping[str, str]) -> str:
    """Return the source that set this key or an enclosing list or section. An empty string means the file."""
    prefixes = (".".join(keys[:length]) for length in range(len(keys), 0, -1))
    return next((sources[key] for key in prefixes if key in sources), "")
