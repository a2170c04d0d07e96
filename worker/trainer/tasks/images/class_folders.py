"""Pictures that are sorted into a folder for each class, as photo collections and many data sets come.

`photos/apple/1.jpg`, or in parts: `photos/train/apple/1.jpg` and `photos/test/apple/1.jpg`.
"""

from collections.abc import Collection
from pathlib import Path

# Also those that nobody reads here: their reader names the first, and no class gets lost in silence.
_PICTURES = (
    *(".png", ".jpg", ".jpeg", ".jfif", ".jpe", ".tif", ".tiff"),
    *(".webp", ".heic", ".heif", ".avif", ".bmp", ".gif"),
)
_OF_SYSTEMS = frozenset({"thumbs.db", "desktop.ini"})
_PARTS = frozenset({"train", "training", "test", "testing", "validation", "valid", "val", "dev"})


def holds_classes(folder: Path, *, tables: Collection[str]) -> bool:
    """Whether there are pictures in folders of this folder, and no file with one of these endings that lists them."""
    return bool(_by_folder(folder)) and not any(path.suffix.lower() in tables for path in folder.rglob("*"))


def pictures_of(folder: Path, part: str) -> list[tuple[Path, str]]:
    """Every picture with the name of its class; where there are parts, of this one.

    Raises LookupError if there are parts, but not this one.
    """
    found = _by_folder(folder)
    # Trains may be a class, too: parts have folders in them, and classes have pictures.
    if all(name.lower() in _PARTS and not any(path.parent == folder / name for path in found[name]) for name in found):
        own = next((name for name in found if name.lower() == part.lower()), None)
        if own is None:
            raise LookupError(
                f"{folder}: its pictures are in {', '.join(found)}, and there is no {part!r}; name the part with "
                "data.train_split or data.test_split"
            )
        found = _by_folder(folder / own)
    return [(path, name) for name, paths in found.items() for path in paths]


def passed_over(folder: Path) -> list[Path]:
    """The files that are no pictures by their names or lie in no class, without those that systems leave."""
    return [
        path
        for path in folder.rglob("*")
        if (path.suffix.lower() not in _PICTURES or path.parent == folder)
        and not (path.name[0] == "." or path.name.lower() in _OF_SYSTEMS or path.is_dir())
    ]


def _by_folder(folder: Path) -> dict[str, list[Path]]:
    """The pictures below each folder in this one, all in the order of their names."""
    found = {}
    for inner in sorted(path for path in folder.iterdir() if path.is_dir() and not path.name.startswith(".")):
        # Systems leave hidden files of their own beside pictures (._1.jpg), which are none.
        below = (path for path in inner.rglob("*") if path.suffix.lower() in _PICTURES and path.name[0] != ".")
        if paths := sorted(below):
            found[inner.name] = paths
    return found
