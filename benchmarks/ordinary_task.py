"""One real federation on a public task, with no option: `python -m benchmarks.ordinary_task DATA`.

Three sites teach SmolLM2-135M-Instruct to describe restaurants (E2E), each those of one cuisine. The result has the
scores that the status shows. The run's files stay beside it, and a later run only reads them.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.real_federation import Site, final_status, run_federation
from benchmarks.testbed import CHAT_MODEL

_CUISINES = ("Chinese", "French", "Italian")
_RANK = 16


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the federation, and print its scores."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder of the prepared datasets")
    parser.add_argument("--records", type=int, default=130, help="of each site")
    parser.add_argument("--results", type=Path, default=Path("runs/ordinary-task.jsonl"))
    given = parser.parse_args(arguments)
    sites = _sites(given.data, given.records)
    folder = given.results.parent / f"e2e-{given.records}"
    setting = {"source": "e2e", "model": CHAT_MODEL, "records": given.records, "rank": _RANK}
    *_, row = run_missing_arms(given.results, setting, ["real"], lambda _: _run(folder, sites))
    figures = (
        (each["metric"], each["initial"]["value"], each.get("chance"), each["estimate"]["value"])
        for each in row["scores"]
    )
    table = [[name, *("-" if each is None else f"{100 * each:.0f}" for each in values)] for name, *values in figures]
    print_table(("metric", "base model", "constant answer", "global adapter"), table)


def _sites(data: Path, num_records: int) -> list[Site]:
    rows = list(map(json.loads, (data / "e2e" / "train.jsonl").read_text().splitlines()))
    sites = []
    for cuisine in _CUISINES:
        own = Random(0).sample([row for row in rows if row["site"] == cuisine], num_records)  # noqa: S311
        sites.append(Site(cuisine.lower(), [{"prompt": row["facts"], "response": row["text"]} for row in own], _RANK))
    return sites


def _run(folder: Path, sites: Sequence[Site]) -> dict[str, Any]:
    if not folder.exists():
        run_federation(folder, sites, ["--model", CHAT_MODEL])
    if not (scores := final_status(folder)["summary"]["answer_scores"]):
        raise SystemExit(f"{folder} holds an unfinished run; delete it")
    return {"scores": scores}


if __name__ == "__main__":
    main()
