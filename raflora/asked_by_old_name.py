"""Detection of whether an import of `common`, `cli`, `worker`, ... refers to raflora. Loaded only on such an import.

Any project may use these names. An import refers to raflora if it requests a submodule that raflora has, or if the
importing code also imports `raflora`. A bare `import common`, or a check whether `cli` exists, finds nothing, as if
raflora were not installed.
"""

import sys
from collections.abc import Container
from pathlib import Path
from types import FrameType

_MACHINERY = frozenset({"_frozen_importlib", "importlib._bootstrap", "importlib", "importlib.util", "runpy"})
# The local variables in which the import machinery holds the requested module's name.
_NAME_VARIABLES = ("name", "mod_name")


def refers_to_raflora(package: str, moved: Container[str]) -> bool:
    """Return whether the import in progress refers to raflora.

    Must be called from a finder. `moved` holds the old module paths.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__") not in _MACHINERY:
        frame = frame.f_back  # skip the finder's own frames
    outermost = ""
    while frame is not None and frame.f_globals.get("__name__") in _MACHINERY:
        # `import common.errors` imports `common` first; the full name is in a frame further up the stack.
        if any(_is_submodule(frame.f_locals.get(word), package, moved) for word in _NAME_VARIABLES):
            return True
        outermost = str(frame.f_globals["__name__"])
        frame = frame.f_back
    is_statement = outermost in ("_frozen_importlib", "importlib._bootstrap")
    return is_statement and frame is not None and _imports_raflora(frame, package, moved)


def _is_submodule(name: object, package: str, moved: Container[str]) -> bool:
    if not isinstance(name, str) or not name.startswith(f"{package}."):
        return False
    place = Path(__file__).parent.joinpath(*name.split("."))
    return name in moved or place.is_dir() or place.with_name(f"{place.name}.py").is_file()


def _imports_raflora(frame: FrameType, package: str, moved: Container[str]) -> bool:
    """Return whether the code containing a bare `import common` also imports raflora or one of its submodules."""
    names = frame.f_code.co_names
    if "raflora" in frame.f_globals or any(name.partition(".")[0] == "raflora" for name in names):
        return True
    parts = (f"{package}.{name}" for name in _imported_from(frame))
    return any(_is_submodule(name, package, moved) for name in (*names, *parts))


def _imported_from(frame: FrameType) -> tuple[str, ...]:
    """Return ("errors",) for `from common import errors`: the constant that is loaded just before the import."""
    from dis import get_instructions  # noqa: PLC0415

    before: object = None
    for instruction in get_instructions(frame.f_code):
        if instruction.offset >= frame.f_lasti:
            break
        if instruction.opname == "LOAD_CONST":
            before = instruction.argval
    return before if isinstance(before, tuple) else ()
