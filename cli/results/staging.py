"""The folder of an export: its files are written beside it, and moved into place once they are complete."""

import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raflora.cli.results.card import CARD_FILE, CURVE_FILES
from raflora.cli.results.llama_cpp.commands import ADAPTER_FILE, MERGED_FILE, MODELFILE
from raflora.common.errors import ConfigError
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.adapter_files.peft_format import CHAT_TEMPLATE_FILE, CONFIG_FILE, WEIGHTS_FILE

# Files from an earlier export that must be deleted: transformers would load a leftover adapter next to a model, and
# would prefer a leftover single weights file to new shards.
_EXPORT_FILE_PATTERNS = (
    *(CONFIG_FILE, WEIGHTS_FILE, CARD_FILE, RECORD_FILE, CHAT_TEMPLATE_FILE, *CURVE_FILES),
    *("config.json", "generation_config.json", "model*.safetensors", "model.safetensors.index.json"),
)


def prepare_destination(folder: Path, *, overwrite: bool) -> Path:
    """Create the folder's parent and return the folder's absolute path.

    Raises ConfigError if the path is a file, or if the folder is not empty and `overwrite` is false.
    """
    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"{folder}: is a file; expected a folder")
    if folder.is_dir() and not overwrite and any(folder.iterdir()):
        raise ConfigError(f"{folder}: is not empty; choose another folder or pass --overwrite")
    folder = folder.absolute()
    folder.parent.mkdir(parents=True, exist_ok=True)
    return folder


@contextmanager
def staged(folder: Path) -> Iterator[Path]:
    """Yield an empty staging folder next to `folder`. Its contents are moved there on success, otherwise deleted."""
    staging = folder.with_name(f".{folder.name}.{secrets.token_hex(4)}")
    staging.mkdir(mode=0o700)
    try:
        yield staging
        for name in files_in(staging):
            (staging / name).chmod(0o600)
        _put_in_place(staging, folder)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def files_in(folder: Path) -> list[str]:
    """Return the sorted relative POSIX paths of all files in the folder."""
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def _put_in_place(staging: Path, folder: Path) -> None:
    if not folder.exists():
        staging.rename(folder)
        return
    has_gguf = (folder / ADAPTER_FILE).exists() and (folder / MODELFILE).exists()
    stale = (ADAPTER_FILE, MERGED_FILE) if has_gguf else ()  # a server would go on using the earlier adapter
    for pattern in (*_EXPORT_FILE_PATTERNS, *stale):
        for path in folder.glob(pattern):
            path.unlink()
    for name in files_in(staging):
        target = folder / name
        target.parent.mkdir(parents=True, exist_ok=True)
        os.replace(staging / name, target)
