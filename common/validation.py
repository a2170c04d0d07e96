"""What somebody wrote, held against a pydantic model; what is wrong with it in sentences that name the key."""

import difflib
from collections.abc import Mapping
from typing import Any, TypeVar, get_args

from pydantic import BaseModel, ValidationError

from raflora.common.errors import ConfigError

Content = TypeVar("Content", bound=BaseModel)


def validate(model: type[Content], content: object, where: str, sources: Mapping[str, str] | None = None) -> Content:
    """What was read, as its model. Raises ConfigError that names `where`, each wrong key and what was expected."""
    try:
        return model.model_validate(content)
    except ValidationError as error:
        raise ConfigError(explained(error, where, model, sources)) from None


def explained(
    error: ValidationError, where: str, model: type[BaseModel], sources: Mapping[str, str] | None = None
) -> str:
    """A line for each problem: who set the key (`where` if none of the sources), the key, what was expected."""
    lines = []
    for problem in error.errors(include_url=False):
        keys = [str(part) for part in problem["loc"]]
        said = problem["msg"].removeprefix("Value error, ").partition(" or instance of ")[0]  # a class of ours
        if problem["type"] == "extra_forbidden":
            said = f"there is no such key; {_known_keys(model, keys)}"
        elif problem["type"] == "missing":
            said = "is required and not given"
        # What concerns several keys names them itself; the section that holds them would say no more.
        is_plain = isinstance(problem["input"], str | int | float | bool | list | tuple)
        shows = is_plain and problem["type"] not in {"missing", "extra_forbidden"}
        found = f", found {problem['input']!r:.80}" if shows else ""
        source, key = _source_of(keys, sources or {}) or where, ".".join(keys)
        parts = source, "" if source.endswith(f" {key}") else key, said + found  # --set names the key itself
        lines.append(": ".join(part for part in parts if part))
    return "\n".join(lines)


def _known_keys(model: type[BaseModel], keys: list[str]) -> str:
    """What stands in the section of an unknown key, the likeliest first."""
    section: Any = model
    for key in keys[:-1]:
        if key.isdigit():  # a place in a list of sections, which is the section by now
            continue
        field = getattr(section, "model_fields", {}).get(key)
        options = [field.annotation, *get_args(field.annotation)] if field is not None else []
        section = next((o for o in options if isinstance(o, type) and issubclass(o, BaseModel)), None)
    known = sorted(field.alias or name for name, field in getattr(section, "model_fields", {}).items())
    close = difflib.get_close_matches(keys[-1], known, n=1)
    return f"did you mean {close[0]}?" if close else f"known: {', '.join(known) or 'none'}"


def _source_of(keys: list[str], sources: Mapping[str, str]) -> str:
    """Who set this key or, by setting a whole list or section, one around it; empty: the file."""
    around = (".".join(keys[:length]) for length in range(len(keys), 0, -1))
    return next((sources[key] for key in around if key in sources), "")
