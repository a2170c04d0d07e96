"""What the federations of tests/reference_runs.py end with when the release that began them also finishes them.

`python tests/reference_outcomes.py MODE` has that release write tests/stored/outcomes/MODE.json.xz.
"""

import json
import lzma
import sqlite3
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

import numpy as np
from masking_sites import RANKS
from reference_runs import PROGRAM, TRAINER, archive_of, origin_of, run, stops_of
from releases import release_of
from safetensors.numpy import load_file

from raflora.common.errors import UnknownBlob
from raflora.coordinator.stores.blobs import FileBlobs

RESULTS = ("HeadComputed", "AdapterPublished")


def stored_outcomes(mode):
    """Return the release's outcome of each stop."""
    return json.loads(lzma.decompress(_file_of(mode).read_bytes()))


def outcome_in(folder, num_stored):
    """Return the journal, the sites' logs and ledgers, and the adapters that follow the first `num_stored` events."""
    rows = journal_in(folder)
    digests = [json.loads(body)["adapter_digest"] for kind, body in rows[num_stored:] if kind in RESULTS]
    blobs = FileBlobs(folder / "coordinator/state/blobs")
    return {
        "journal": rows,
        "adapters": [_weights_in(blobs, digest) for digest in digests],
        "sites": {site: _logs_in(folder / site / "state") for site in RANKS},
    }


def journal_in(folder):
    with closing(sqlite3.connect(folder / "coordinator/state/journal.sqlite")) as journal:
        return journal.execute("SELECT kind, body FROM journal ORDER BY sequence").fetchall()


def _weights_in(blobs, digest):
    """Return the products of an adapter's factors, or all its tensors if it has none. Empty if it was not kept."""
    try:
        found = dict(sorted(load_file(blobs.open(digest)).items()))
    except UnknownBlob:
        return []
    products = [found[name.replace("lora_A", "lora_B")] @ A for name, A in found.items() if "lora_A" in name]
    return [float(f"{value:.6g}") for value in np.concatenate([each.ravel() for each in products or found.values()])]


def _logs_in(state):
    ledger = json.loads(file.read_text())["trainings"] if (file := state / "privacy.json").exists() else []
    return {
        "ledger": ledger,
        "egress": _lines_in(state / "egress.jsonl"),
        "refusals": _lines_in(state / "refusals.jsonl"),
    }


def _lines_in(file):
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def _file_of(mode):
    return PROGRAM.parent / "stored/outcomes" / f"{mode}.json.xz"


def _record(mode):
    """The release tells another version than at the stop, so that its sites join anew, as upgraded ones do."""
    with tempfile.TemporaryDirectory() as temporary:
        release = release_of(origin_of(mode)[0], Path(temporary, "release"), "99.0.0")
        folder = Path(temporary, mode)
        with tarfile.open(archive_of(mode)) as archive:
            archive.extractall(folder, filter="tar")
        num_stored = {stop: len(journal_in(folder / stop)) for stop in stops_of(mode)}
        _seed_as_today(folder / TRAINER.name)
        if "skipping" in mode:  # today, no site skips a round if `min_clients` is all five
            _replace_in(folder / PROGRAM.name, '"rounds__min_clients": 5', '"rounds__min_clients": 4')
        if mode.startswith("recipe-5") and mode.endswith("secure"):
            _round_to_nearest(release.source / "common/secure_aggregation/narrow_words.py")
        run(release, folder / PROGRAM.name, "finish", mode, folder)
        outcomes = {stop: outcome_in(folder / stop, count) for stop, count in num_stored.items()}
    _file_of(mode).write_bytes(lzma.compress(json.dumps(outcomes).encode()))


def _seed_as_today(trainer):
    """Make an archived trainer draw the same numbers as today's."""
    _replace_in(trainer, "repr(inputs)", "repr([len(x) if type(x) is bytes else x for x in inputs])")
    _replace_in(trainer, "read_bytes())\n        gradients =", "read_bytes().hex())\n        gradients =")


def _round_to_nearest(source):
    """Take chance out of the 8-bit words. Releases draw other thresholds, whose noise would hide a change."""
    _replace_in(source, "shake_128(sha256(steps.data).digest()).digest(steps.size)", "bytes([128]) * steps.size")
    _replace_in(source, "MaskStream(steps[:, :_SEED_VALUES].tobytes(), 0).add_to(drawn)", "drawn.fill(128)")


def _replace_in(file, old, new):
    file.write_text(file.read_text().replace(old, new))


if __name__ == "__main__":
    _record(sys.argv[1])
