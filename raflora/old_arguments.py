"""The keyword arguments of earlier releases, mapped to the current ones. `old_names.py` applies this table.

A function in the table is wrapped when its module is imported, so that its own code knows only the current names.
`tests/unit/test_old_signatures.py` makes the old calls.
"""

from collections.abc import Callable, Mapping
from copy import copy
from functools import wraps
from operator import attrgetter
from types import ModuleType
from typing import Any, TypeAlias

Keywords: TypeAlias = dict[str, Any]
# The current keyword; None if the argument has no effect now; or a function from the old value to current keywords.
Replacement: TypeAlias = str | Callable[[Any], Keywords] | None


def _update_options(masked: bool) -> Keywords:
    from raflora.cli.setup.init import UpdateOptions  # noqa: PLC0415 - that module is in the table

    return {"updates": UpdateOptions(masked=masked)}


# Current module, without `raflora.`: {function, class or method: {old keyword: replacement}}.
ARGUMENTS: Mapping[str, Mapping[str, Mapping[str, Replacement]]] = {
    "cli.setup.init": {"init": {"masked": _update_options}},
    "cli.setup.init_model": {"model_settings": {"asks": "ask"}},
    "common.lora.tensor_file": {"check_header": {"layout": "expected"}},
    "coordinator.aggregation.method": {"Method": {"merge_taught": "merge_with_core"}},
    "coordinator.aggregation.stacking": {name: {"taught": "core_change"} for name in ("combine", "truncated_stack")},
    "coordinator.federation.transitions.operating": {name: {"_now": "now"} for name in ("evict", "revoke", "withdraw")},
    "coordinator.federation.rounds": {"Tally": {"updates": "done"}},
    "coordinator.membership.loading": {"PendingJoins.beside": {"tells_reasons": lambda tells: {"to_sites": not tells}}},
    "coordinator.service": {"Counters": {"refusals": None}},
    "simulation.engine.federation": {name: {"standing": "checkpoint"} for name in ("CheckpointUpdate", "publish_next")},
    "simulation.engine.personalization": {"FinishedFederation": {"standing": "checkpoint"}},
    "worker.messages": {"HandshakeResult": {"hands_out_remainder": "gives_whole_adapter"}},
}


def accept_old_arguments(module: ModuleType) -> None:
    """Wrap the module's functions that are in the table. A class also gets its renamed fields as properties."""
    for path, replacements in ARGUMENTS[module.__name__.removeprefix("raflora.")].items():
        parent, _, name = path.rpartition(".")
        owner = getattr(module, parent) if parent else module
        if isinstance(found := getattr(owner, name), type):
            owner, name = found, "__init__"
            for old, new in replacements.items():
                if isinstance(new, str):
                    setattr(owner, old, property(attrgetter(new)))
        setattr(owner, name, _translating(getattr(owner, name), replacements))


def plan_of(plan: object) -> object:
    """Return a copy of a round's plan, which is already the plan that a worker reads."""
    return copy(plan)


def _translating(function: Callable[..., Any], replacements: Mapping[str, Replacement]) -> Callable[..., Any]:
    @wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if keywords and not replacements.keys().isdisjoint(keywords):
            keywords = _current_keywords(keywords, replacements)
        return function(*arguments, **keywords)

    return call


def _current_keywords(keywords: Keywords, replacements: Mapping[str, Replacement]) -> Keywords:
    """Translate the keywords of a call. Raises TypeError if an argument is given under both of its names."""
    current = {name: value for name, value in keywords.items() if name not in replacements}
    for old in replacements.keys() & keywords.keys():
        new = replacements[old]
        translated = {} if new is None else {new: keywords[old]} if isinstance(new, str) else new(keywords[old])
        if twice := translated.keys() & current.keys():
            raise TypeError(f"got both {old!r} and {min(twice)!r}, which replaces it")
        current |= translated
    return current
