"""Image datasets with one folder per class, the usual layout of photo collections and many datasets.

The layout is `photos/apple/1.jpg`, or with splits `photos/train/apple/1.jpg` and `photos/test/apple/1.jpg`.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from raflora.worker.data.images.dicom_signature import is_dicom

# Unsupported formats are included so that the reader reports the first such file and no class is silently dropped.
_IMAGE_SUFFIXES = (
    *(".png", ".jpg", ".jpeg", ".jfif", ".jpe", ".tif", ".tiff", ".dcm", ".dicom"),
    *(".webp", ".heic", ".heif", ".avif", ".bmp", ".gif"),
)
_SYSTEM_FILES = frozenset({"thumbs.db", "desktop.ini"})
# The SOP classes of reports, presentation states, documents and radiotherapy plans, which a PACS exports with a study.
_NO_IMAGE = re.compile(rb"1\.2\.840\.10008\.5\.1\.4\.1\.1\.((9|11|88|104)\.|481\.[35](?![0-9]))")
_META_BYTES = 256  # a file's own SOP class is among the first elements of its header
_SPLITS = frozenset({"train", "training", "test", "testing", "validation", "valid", "val", "dev"})


def is_image(path: Path) -> bool:
    """Return whether a file is an image. Scanners give DICOM files any extension, such as .IMA, or none."""
    if path.name.startswith("."):  # operating systems leave hidden files such as ._1.jpg, which are not images
        return False
    with suppress(OSError):
        if path.is_file() and path.name != "DICOMDIR":  # an index of other files
            with path.open("rb") as file:
                if is_dicom(file):
                    return not _NO_IMAGE.search(file.read(_META_BYTES))
    return path.suffix.lower() in _IMAGE_SUFFIXES


def holds_classes(folder: Path, *, tables: Collection[str]) -> bool:
    """Return whether the folder has images in subfolders and no index file with one of the extensions in `tables`."""
    return bool(_by_folder(folder)) and not any(path.suffix.lower() in tables for path in folder.rglob("*"))


def images_of(folder: Path, part: str) -> list[tuple[Path, str]]:
    """Return the path and class name of every image. If the folder has splits, return only those of `part`.

    Raises LookupError if the folder has splits but `part` is not among them.
    """
    found = _by_folder(folder)
    # "train" may also be a class. A split folder contains folders, whereas a class folder contains images.
    if all(name.lower() in _SPLITS and not any(path.parent == folder / name for path in found[name]) for name in found):
        split = next((name for name in found if name.lower() == part.lower()), None)
        if split is None:
            raise LookupError(
                f"{folder}: its images are in {', '.join(found)}, and there is no {part!r}; select the split with "
                "data.train_split or data.test_split"
            )
        found = _by_folder(folder / split)
    return [(path, name) for name, paths in found.items() for path in paths]


def skipped_files(folder: Path) -> list[Path]:
    """Return the files that are not images or are outside the class folders, except for system files."""
    return [path for path in files_in(folder) if not is_image(path) or path.parent == folder]


def files_in(folder: Path, above: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the files at any depth, also in linked folders, except for hidden and system files."""
    if (real := folder.resolve()) in above:
        return
    for path in sorted(folder.iterdir()):
        if path.is_dir():
            yield from files_in(path, (*above, real))
        elif path.name[0] != "." and path.name.lower() not in _SYSTEM_FILES:
            yield path


def _by_folder(folder: Path) -> dict[str, list[Path]]:
    """Return the images under each subfolder, with both folders and images sorted by name."""
    found = {}
    for inner in sorted(path for path in folder.iterdir() if path.is_dir() and not path.name.startswith(".")):
        if paths := sorted(filter(is_image, files_in(inner))):
            found[inner.name] = paths
    return found
