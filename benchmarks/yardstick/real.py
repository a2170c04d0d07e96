"""One run of the yardstick as its users make it: `raflora init`, a coordinator and workers, on the published model."""

import json
import resource
from collections.abc import Mapping, Sequence
from itertools import cycle
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.real_federation import RAFLORA, Site, run, run_federation, write_records
from benchmarks.real_sources import Record
from benchmarks.testbed_runs import fedavg_settings
from benchmarks.yardstick.arms import Figures, Layout
from benchmarks.yardstick.tasks import Draw

# FedAvg's sites only train, as those of other systems do.
_ONLY_TRAINING = ("home=off", "compared_prompts=0", "data.replace_identifiers=false")


def run_real_arm(drawn: Draw, layout: Layout, folder: Path, model: str, arm: str) -> Figures:
    """Return the right answers of the first site's model, and the CPU `seconds` of all processes until they end."""
    sections: Mapping[str, Mapping[str, Any]] = {}
    settings: Sequence[str] = ()
    match arm.split():
        case ["real"]:
            pass
        case ["real-fedavg", rate, passes]:
            sections = fedavg_settings(min(layout.ranks), float(rate))
            sections |= {"rounds": {"passes": int(passes), "min_clients": layout.num_sites}, "evaluation": {}}
            settings = _ONLY_TRAINING
        case _:
            raise SystemExit(f"{arm!r} is no arm; see --help")
    ranks = dict(zip(drawn.held, cycle(layout.ranks)))
    sites = [Site(name, _rows(records), ranks[name], settings) for name, records in drawn.held.items()]
    before = _seconds_of_children()
    run_federation(folder, sites, ["--model", model], sections)
    seconds = round(_seconds_of_children() - before, 1)
    return {"seconds": seconds, "right": _right_answers(folder, sites[0].name, drawn.scored)}


def _rows(records: Sequence[Record]) -> list[dict[str, str]]:
    return [{"prompt": each.prompt, "response": each.response.strip()} for each in records]


def _seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _right_answers(folder: Path, site: str, scored: Mapping[str, Sequence[Record]]) -> dict[str, float]:
    """The generated answers stay in answers.jsonl."""
    rows = ({"topic": topic, **row} for topic, records in scored.items() for row in _rows(records))
    write_records(folder / "asked.jsonl", rows)
    run(folder, "predict", [*RAFLORA, "predict", site, "asked.jsonl", "--out", "answers.jsonl"])
    answers = list(map(json.loads, (folder / "answers.jsonl").read_text(encoding="utf-8").splitlines()))
    return {
        topic: round(fmean(row["prediction"] == row["response"] for row in answers if row["topic"] == topic), 3)
        for topic in scored
    }
