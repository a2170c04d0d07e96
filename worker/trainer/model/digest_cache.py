"""The base model's digest, remembered in a file so that a worker that shares a GPU does not hash it in every turn."""

import json
from contextlib import suppress
from pathlib import Path

from raflora.worker.trainer.model.base_model import digest_of_weights, weight_files

DIGEST_FILE = "base-model-digest.json"  # in a state folder
SETTLED_SECONDS = 2.0  # file times are coarse, so a younger file could change again without getting a new time


def remembered_digest(folder: Path, cache: Path, now: float) -> str:
    """Return `digest_of_weights(folder)`, from `cache` if no weight file has changed. `now` is the Unix time."""
    stamps = _stamps_of(folder)
    with suppress(OSError, ValueError, KeyError, TypeError):
        known = json.loads(cache.read_bytes())
        if known["files"] == stamps:
            return str(known["digest"])
    digest = digest_of_weights(folder)
    if all(now - stamp["changed_ns"] / 1e9 > SETTLED_SECONDS for stamp in stamps.values()):
        with suppress(OSError):  # a missing or torn cache only costs time
            cache.write_text(json.dumps({"files": stamps, "digest": digest}), encoding="utf-8")
    return digest


def _stamps_of(folder: Path) -> dict[str, dict[str, int]]:
    # The time of the last change, unlike that of the last modification, cannot be set back by a copying tool.
    found = {str(path.absolute()): path.stat() for path in weight_files(folder)}
    return {
        name: {"size_bytes": stat.st_size, "changed_ns": stat.st_ctime_ns, "inode": stat.st_ino}
        for name, stat in found.items()
    }
