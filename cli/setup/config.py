"""`raflora config`: the settings reference of the coordinator or the worker, as Markdown.

The reference is generated from the pydantic models, so it cannot go out of date. The same functions generate
docs/reference/configuration.md.
"""

import json
import types
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from cyclopts import App, Parameter
from pydantic.fields import FieldInfo

from raflora.cli import everyday
from raflora.common.settings import ENVIRONMENT_PREFIX, Section

_WORDS_OF_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", Path: "path"}
_LONG = 10_000  # integers from this size up are printed with digit separators
_FEW_KEYS = 3  # a table in a list with at most this many keys is described inside its cell
_TABLE_HEAD = "| Key | Type | Default | Description |\n|---|---|---|---|"
_SIGNS_OF_BOUNDS = {"ge": ">=", "gt": ">", "le": "<=", "lt": "<"}
OVERRIDES = (
    "Each key can also be set with `--set section.key=value`, which takes precedence, or with the environment\n"
    f"variable `{ENVIRONMENT_PREFIX}SECTION__KEY` (`{ENVIRONMENT_PREFIX}KEY` for top-level keys)."
)
type _Row = tuple[str, str, str, str]  # key, type, default, description
type SectionLinks = Mapping[type[Section], str]  # section -> Markdown reference to where its keys are documented
ShowsAll = Annotated[bool, Parameter(name="--all", help="Print every setting, not only the everyday ones.")]
app = App(name="config", help="Print the settings reference of the coordinator or worker.")


def reference(model: type[Section]) -> str:
    """Return one Markdown table per section, followed by a note on how to override a key."""
    return f"{tables(model)}\n{OVERRIDES}\n"


def everyday_table(model: type[Section], situations: Mapping[str, str]) -> str:
    """Return a table of the given settings, by the situation that calls for each. Raises ValueError."""
    # The key is in the second column because tests/interface.py records a first column as a released name.
    lines = ["| Situation | Setting | Type |", "|---|---|---|"]
    lines += [f"| {situation} | `{key}` | {_kind(_field_at(model, key))} |" for key, situation in situations.items()]
    return "\n".join(lines)


def _field_at(model: type[Section], key: str) -> FieldInfo:
    """Return the field that a dotted key names, also within an optional section. Raises ValueError."""
    name, _, rest = key.partition(".")
    if (field := model.model_fields.get(name)) and not rest:
        return field
    if field and (section := _section_in(field.annotation)):
        return _field_at(section, rest)
    raise ValueError(f"{model.__name__} has no setting {key}; update cli/everyday.py")


def tables(
    model: type[Section], told: SectionLinks = MappingProxyType({}), described: Mapping[str, str] = MappingProxyType({})
) -> str:
    """Return only the tables.

    Keys of the sections in `told` are replaced by a cross-reference, and those in `described` get that description.
    """
    return "\n\n".join(_tables(model, told, described, path=())) + "\n"


def _tables(
    model: type[Section], told: SectionLinks, described: Mapping[str, str], path: tuple[str, ...]
) -> Iterator[str]:
    """Yield the table of this section, then the tables of its subsections."""
    rows: list[_Row] = []
    inner = []
    elsewhere = {name: where for seen, where in told.items() if issubclass(model, seen) for name in seen.model_fields}
    for name, field in model.model_fields.items():
        section = _section_in(field.annotation)
        if name in elsewhere:
            continue
        if section is None:
            rows.append((f"`{name}`", _kind(field), _default(field), described.get(name, _sentence(field.description))))
        else:
            inner.append((name, section))
        listed = _listed_section_in(field.annotation)
        if listed is not None:
            inner.append((f"[{name}]", listed))
    dotted = ".".join(part.strip("[]") for part in path)
    header = f"[[{dotted}]]" if path and path[-1].startswith("[") else f"[{dotted}]"
    title = f"### `{header}`" if path else "### Top level"
    about = _sentence(model.__doc__)
    table = "\n".join([_TABLE_HEAD, *_lines(rows)]) if rows else ""
    yield "\n\n".join(part for part in (title, about, table, _cross_reference(elsewhere, rows)) if part)
    for name, section in inner:
        yield from _tables(section, told, described, (*path, name))


def _lines(rows: list[_Row]) -> Iterator[str]:
    """Yield the lines of a table. Keys with the same description, which refers to other settings, share a line."""
    by_description: dict[str, list[_Row]] = {}
    for row in rows:
        by_description.setdefault(row[-1], []).append(row)
    for description, same in by_description.items():
        keys, kinds, defaults, _ = zip(*same, strict=True)
        cells = (", ".join(keys), *(each[0] if len(set(each)) == 1 else "" for each in (kinds, defaults)), description)
        yield f"| {' | '.join(cell.replace('|', r'\|') for cell in cells)} |"


def _cross_reference(elsewhere: Mapping[str, str], rows: list[_Row]) -> str:
    """Return the cross-reference for keys that are documented elsewhere."""
    if not elsewhere:
        return ""
    where = next(iter(elsewhere.values()))
    names = ", ".join(f"`{name}`" for name in elsewhere)
    return f"Also accepts these keys of {where}: {names}." if rows else f"The same keys as in {where}."


def _section_in(annotation: Any) -> type[Section] | None:
    """Return the section type of a field, which may be optional, or None if the field is not a section."""
    return next((each for each in _options(annotation) if isinstance(each, type) and issubclass(each, Section)), None)


def _listed_section_in(annotation: Any) -> type[Section] | None:
    """Return the item type of a list of sections, if it has too many keys to describe in one cell."""
    listed = _section_in(get_args(annotation)[0]) if get_origin(annotation) is tuple else None
    return listed if listed is not None and len(listed.model_fields) > _FEW_KEYS else None


def _options(annotation: Any) -> tuple[Any, ...]:
    if get_origin(annotation) in (Union, types.UnionType):
        return get_args(annotation)
    return (annotation,)


def _kind(field: FieldInfo) -> str:
    bounds = [
        f"{sign} {value:_}" if isinstance(value, int) and value >= _LONG else f"{sign} {value:.10g}"
        for limit in field.metadata
        for bound, sign in _SIGNS_OF_BOUNDS.items()
        if (value := getattr(limit, bound, None)) is not None
    ]
    return ", ".join([_type_in_words(field.annotation), *bounds])


def _type_in_words(annotation: Any) -> str:
    options = [option for option in _options(annotation) if option is not type(None)]
    if len(options) > 1:
        return " or ".join(_type_in_words(option) for option in options)
    (only,) = options
    origin = get_origin(only)
    inside = get_args(only)
    if origin is Annotated:
        return _type_in_words(inside[0])
    if origin is Literal:
        return ", ".join(f"`{json.dumps(choice)}`" for choice in inside)
    if origin in (tuple, list, frozenset):
        return f"list of {_plural(_type_in_words(inside[0]))}"
    if origin is not None and len(inside) == 2:
        return "table" if inside[1] is Any else f"table of {_plural(_type_in_words(inside[1]))}"
    if isinstance(only, type) and issubclass(only, Enum):
        return ", ".join(f"`{json.dumps(member.value)}`" for member in only)
    if isinstance(only, type) and issubclass(only, Section):
        few = len(only.model_fields) <= _FEW_KEYS
        return f"table ({', '.join(only.model_fields)})" if few else "table (below)"
    return _WORDS_OF_TYPES.get(only, getattr(only, "__name__", str(only)))


def _plural(words: str) -> str:
    if words.startswith("table"):
        return words.replace("table", "tables", 1)
    return words if words.endswith("`") else f"{words}s"  # a list of literal choices has no plural


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "**required**"
    value = field.get_default(call_default_factory=True)
    return "unset" if value is None else f"`{json.dumps(value, default=str)}`"


def _sentence(text: str | None) -> str:
    return " ".join((text or "").split())


@app.command
def coordinator(*, shows_all: ShowsAll = False) -> None:
    """Print the settings of `raflora coordinator`."""
    from raflora.coordinator.config import CoordinatorConfig  # noqa: PLC0415 - import only the requested role

    _print_settings("coordinator", CoordinatorConfig, everyday.COORDINATOR_SETTINGS, shows_all=shows_all)


@app.command
def worker(*, shows_all: ShowsAll = False) -> None:
    """Print the settings of `raflora worker`."""
    from raflora.worker.config import WorkerConfig  # noqa: PLC0415 - import only the requested role

    _print_settings("worker", WorkerConfig, everyday.WORKER_SETTINGS, shows_all=shows_all)


def _print_settings(role: str, model: type[Section], situations: Mapping[str, str], *, shows_all: bool) -> None:
    if shows_all:
        print(reference(model), end="")
    else:
        print(f"{everyday_table(model, situations)}\n\n{OVERRIDES}\nAll settings: raflora config {role} --all")
