"""An import hook that keeps the module paths and names of earlier releases working.

It serves modules and names that have moved (`old_name_tables.py`), and the top-level packages of 0.1.0, such as
`coordinator.engine`. `raflora.pth` installs the hook at interpreter startup. Another package with one of these
top-level names takes precedence, and a program that does not ask for one of our modules (`asked_by_old_name.py`) does
not find them. The hook also makes functions accept their renamed keyword arguments (`old_arguments.py`).
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # avoids importing typing: every interpreter in the environment loads this file
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType
    from typing import Any

_PACKAGES = frozenset({"common", "coordinator", "worker", "simulation", "cli"})
_TABLES = "raflora.old_name_tables"
_ARGUMENTS = "raflora.old_arguments"


class _Alias:
    """A loader that returns the module imported under its current name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def create_module(self, _: ModuleSpec) -> ModuleType:
        from importlib import import_module  # noqa: PLC0415

        module = import_module(self._name)
        self._spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec  # the import system has just replaced it with the alias's spec

    def get_code(self, _: str) -> CodeType | None:
        """Return the module's code, for `python -m`."""
        found = _find(self._name)
        return found.loader.get_code(self._name) if found and found.loader else None  # type: ignore[attr-defined]


class _OldNames:
    """A finder that must come first, or Python would load a package's files a second time under the old name."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        package, _, rest = name.partition(".")
        if package == "raflora" and rest and name not in (_TABLES, _ARGUMENTS):
            if _current_path(rest) != rest:
                return _spec_of(rest, name)
            return _with_old_names(self._found_by_others(name, path, target), rest)
        if package not in _PACKAGES:
            return None
        if rest:
            is_ours = getattr(sys.modules.get(package), "__name__", None) == f"raflora.{package}"
        else:
            is_ours = _is_ours(self._found_by_others(name, path, target), package)
        return _spec_of(name, name) if is_ours else None

    def _found_by_others(self, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        return next((spec for spec in others if spec), None)


def _is_ours(found: ModuleSpec | None, package: str) -> bool:
    """Return whether the program means our package and no other package has this name.

    In a checkout on `sys.path` the folder is also found under this name, and must not be loaded as a second copy.
    """
    from pathlib import Path  # noqa: PLC0415

    from raflora.asked_by_old_name import refers_to_raflora  # noqa: PLC0415

    here = Path(__file__).with_name(package).resolve()
    places = [Path(place) for place in (found and found.submodule_search_locations) or ()]
    if here in [place.resolve() for place in places]:
        return True
    if not refers_to_raflora(package, _tables().MOVED):
        return False
    if found is None:
        return True
    # Python treats any folder as a namespace package. Ignore one without modules, such as a state folder coordinator/.
    is_data = found.origin is None and not any(module for place in places for module in place.rglob("*.py"))
    return is_data


def _tables() -> ModuleType:
    """Import the tables on first use, so that programs that never import raflora do not pay for them."""
    from importlib import import_module  # noqa: PLC0415

    return import_module(_TABLES)


def _current_path(module: str) -> str:
    """Resolve a module path one component at a time, so that a moved package takes its contents along."""
    parent, _, last = module.rpartition(".")
    path = f"{_current_path(parent)}.{last}" if parent else module
    current: str = _tables().MOVED.get(path, path)
    return current


def _spec_of(old: str, imported_as: str) -> ModuleSpec | None:
    from importlib.machinery import ModuleSpec  # noqa: PLC0415

    name = f"raflora.{_current_path(old)}"
    found = _find(name)
    if found is None:
        return None
    alias: Any = _Alias(name)
    return ModuleSpec(imported_as, alias, is_package=found.submodule_search_locations is not None)


def _with_old_names(found: ModuleSpec | None, module: str) -> ModuleSpec | None:
    """Give the module a `__getattr__` that resolves its old names, and its functions their old arguments."""
    from raflora.old_arguments import ARGUMENTS, MEMBERS, accept_old_arguments  # noqa: PLC0415

    if found is None or found.loader is None:
        return found
    loader: Any = found.loader

    def create_module(spec: ModuleSpec) -> ModuleType:
        created = type(sys)(spec.name)
        namespace = vars(created)
        namespace["__getattr__"] = lambda name: _resolve_old_name(module, name, namespace)
        return created

    def exec_module(created: ModuleType) -> None:
        type(loader).exec_module(loader, created)
        accept_old_arguments(created)

    loader.create_module = create_module
    if module in ARGUMENTS or module in MEMBERS:
        loader.exec_module = exec_module
    return found


def _resolve_old_name(module: str, name: str, namespace: dict[str, Any]) -> object:
    """Return the object that `module` once had under `name`, or raise AttributeError."""
    from importlib import import_module  # noqa: PLC0415

    if name == "__path__":  # every `from module import ...` asks for it
        raise AttributeError(f"module 'raflora.{module}' has no attribute {name!r}")
    tables = _tables()
    if name == "__all__" and (module in tables.RENAMED or module in tables.SPLIT):  # for `from module import *`
        homes = (module, *tables.SPLIT.get(module, ()))
        defined = [vars(import_module(f"raflora.{home}")) for home in homes]
        old = [tables.RENAMED.get(home, {}) for home in homes]
        return [each for names in (*defined, *old) for each in names if not each.startswith("_")]
    if current := tables.RENAMED.get(module, {}).get(name):
        home, _, current = current.rpartition(".")
        return getattr(import_module(home or f"raflora.{module}"), current)
    # The module may have imported the name from elsewhere, and now imports it under its new name.
    for home, names in tables.RENAMED.items():
        new = names.get(name)
        if new and new in namespace and namespace[new] is getattr(sys.modules.get(f"raflora.{home}"), new, None):
            return namespace[new]
    is_package = "__path__" in namespace
    if not name.startswith("_") and not (is_package and _find(f"raflora.{module}.{name}")):
        for home in tables.SPLIT.get(module, ()):
            if hasattr(known := import_module(f"raflora.{home}"), name):
                return getattr(known, name)
    raise AttributeError(f"module 'raflora.{module}' has no attribute {name!r}")


def _find(name: str) -> ModuleSpec | None:
    from importlib.util import find_spec  # noqa: PLC0415

    return find_spec(name)


sys.meta_path.insert(0, _OldNames())
