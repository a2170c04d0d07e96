"""A benchmark's arms, whose results are appended to a JSON Lines file so that a later run can omit them."""

import json
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any


def run_missing_arms(
    results: Path, setting: Mapping[str, Any], arms: Iterable[str], run: Callable[[str], Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Run the arms that the file lacks for this setting, and return all of its rows."""
    results.parent.mkdir(parents=True, exist_ok=True)
    results.touch()
    rows = [json.loads(line) for line in results.read_text().splitlines()]
    for arm in arms:
        key = {**setting, "arm": arm}
        if any(key.items() <= row.items() for row in rows):
            continue
        started = time.process_time()
        found = run(arm)
        rows.append({**key, "cpu_seconds": round(time.process_time() - started), **found})
        with results.open("a") as file:
            print(json.dumps(rows[-1]), file=file)
    return rows
