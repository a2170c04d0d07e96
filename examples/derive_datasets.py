"""Derive data for multi-label classification, regression, seq2seq, speech to text and DPO from SNIPS.

    python examples/prepare_datasets.py snips nlu-benchmark --out data
    python examples/derive_datasets.py data/snips --out data
    raflora compare pooled --data data

The speech is synthesized with espeak-ng, which must be installed (apt-get install espeak-ng). The script downloads
nothing and needs only the standard library.
"""

import argparse
import json
import random
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

VOICES = ("en-us", "en-gb-scotland", "en-029", "en-us+f3")
RECORDINGS = {"train": 160, "test": 40}
_CREDIT = """\
# Tasks derived from SNIPS

The requests are from SNIPS (Coucke et al. 2018, arXiv 1805.10190; github.com/sonos/nlu-benchmark; CC0 1.0).
examples/derive_datasets.py derived these columns from their marked values:

- `slot_types`: the types of the values (multi-label classification); `labels.json` lists all of them
- `num_slots`: their number (regression)
- `summary`: all values with their types (seq2seq)
- `chosen` and `rejected`: one value with its type, and with a random other type (preference tuning)
- `audio`, in `speech-*.jsonl`: the request, synthesized by espeak-ng in the given `voice`; no person speaks
"""


def derived(record: Mapping[str, Any], types: Sequence[str], generator: random.Random) -> dict[str, Any]:
    """Return a request with the target of each task."""
    slots = record["slots"]
    described = [f"{kind.replace('_', ' ')}: {value}" for kind, value in slots.items()]
    place = generator.randrange(len(slots))
    wrong = generator.choice([kind for kind in types if kind not in slots])
    return {
        "text": record["text"],
        "intent": record["intent"],
        "slot_types": sorted(slots),
        "num_slots": len(slots),
        "summary": "; ".join(described),
        "chosen": described[place],
        "rejected": f"{wrong.replace('_', ' ')}: {list(slots.values())[place]}",
    }


def spoken(record: Mapping[str, Any], voice: str, folder: Path, name: str) -> dict[str, Any]:
    """Synthesize a request, and return its record."""
    command = ["espeak-ng", "-v", voice, "-w", str(folder / name), "--stdin"]
    subprocess.run(command, input=record["text"], encoding="utf-8", check=True, timeout=60)
    return {"audio": name, "text": record["text"], "intent": record["intent"], "voice": voice}


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the folder snips-tasks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("snips", type=Path, help="the folder that prepare_datasets.py wrote for SNIPS")
    parser.add_argument("--out", type=Path, required=True, help="the folder in which to create snips-tasks")
    given = parser.parse_args(arguments)
    try:
        splits = {split: _read(given.snips / f"{split}.jsonl") for split in RECORDINGS}
    except (OSError, ValueError, KeyError) as error:
        parser.error(f"{given.snips} is not SNIPS as prepare_datasets.py writes it: {error}")
    folder, generator = given.out / "snips-tasks", random.Random(0)  # noqa: S311 - a reproducible choice
    (folder / "audio").mkdir(parents=True, exist_ok=True)
    types = sorted({kind for records in splits.values() for record in records for kind in record["slots"]})
    (folder / "labels.json").write_text(json.dumps(types), encoding="utf-8")
    (folder / "README.md").write_text(_CREDIT, encoding="utf-8")
    for split, records in splits.items():
        _write(folder / f"{split}.jsonl", [derived(record, types, generator) for record in records])
    if not shutil.which("espeak-ng"):
        print(f"wrote {folder} without speech, because espeak-ng is not installed", file=sys.stderr)
        return 1
    for split, count in RECORDINGS.items():
        chosen = enumerate(splits[split][:count])
        records = [spoken(each, VOICES[n % len(VOICES)], folder, f"audio/{split}-{n}.wav") for n, each in chosen]
        _write(folder / f"speech-{split}.jsonl", records)
    print(f"wrote {folder}")
    return 0


def _read(path: Path) -> list[dict[str, Any]]:
    return [record for record in map(json.loads, path.read_bytes().splitlines()) if record["slots"]]


def _write(path: Path, records: Sequence[Mapping[str, Any]]) -> None:
    path.write_text("".join(json.dumps(record) + "\n" for record in records), encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())
