"""The default on all blocks of a language model, over gRPC: `python -m benchmarks.all_blocks DATA`.

Three of MedQuAD's websites are the sites, at ranks 4, 16 and 64. Each arm is a real federation under `raflora local`,
and an evaluator measures the loss on the same test records after every round. A pooled arm is one site with all
records, plain LoRA and AdamW.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.report import print_table
from raflora.coordinator.defaults import default_settings
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.replay import replay

RANKS = {"GHR": 4, "NIDDK": 16, "CancerGov": 64}
TASK = "causal-lm"
Sections = Mapping[str, Mapping[str, Any]]


def _pooled(learning_rate: float) -> Sections:
    return {"adapter": {"global_rank": 64}, "training": {"learning_rate": learning_rate, "batch_size": 8}}


ARMS: Mapping[str, Sections] = {
    "default": default_settings(task=TASK, recipe="4"),
    **{f"pooled-{rate:g}": _pooled(rate) for rate in (3e-4, 1e-3)},
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms and print their test losses by round."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds medquad/")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M")
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--records", type=int, default=32, help="training records per site")
    parser.add_argument("--test-records", type=int, default=16, help="per site")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path("runs/all-blocks"))
    given = parser.parse_args(arguments)
    rows = [(arm, *(f"{loss:.3f}" for loss in losses_of(arm, given))) for arm in given.arms]
    print_table(("arm", *(f"round {n + 1}" for n in range(given.rounds))), rows, title=f"{given.model}: test loss")


def losses_of(arm: str, given: argparse.Namespace) -> list[float]:
    """Run one federation, and return the evaluator's loss after each round."""
    folder = given.out / arm
    folder.mkdir(parents=True, exist_ok=True)
    train = {site: _records(given.data / "medquad/train.jsonl", site, given.records) for site in RANKS}
    test = [each for site in RANKS for each in _records(given.data / "medquad/test.jsonl", site, given.test_records)]
    sites = {site.lower(): (rank, train[site]) for site, rank in RANKS.items()}
    if arm.startswith("pooled"):
        sites = {"pooled": (64, [each for records in train.values() for each in records])}
    sections = {
        **ARMS[arm],
        "model": {"base_model": given.model, "task": TASK},
        "adapter": {**ARMS[arm]["adapter"], "target_modules": ["all-linear"]},
        "rounds": {"num_rounds": given.rounds, "min_clients": len(sites), "quorum": len(sites)},
    }
    _write_toml(folder / "federation.toml", {"name": arm, "state_dir": "state"}, sections)
    workers = [_worker(folder, name, given.model, {"rank": rank}, records) for name, (rank, records) in sites.items()]
    workers.append(_worker(folder, "evaluator", given.model, {"evaluator": True}, test))
    command = [sys.executable, "-m", "raflora", "local", "federation.toml", *workers, "--logs", "logs"]
    subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
    state = replay(arm, SqlJournal(f"sqlite:///{folder / 'state/journal.sqlite'}"))[0]
    return [
        found.metrics["eval_loss"] for record in state.history for _, _, found in record.evaluations if found.is_central
    ]


def _records(file: Path, site: str, count: int) -> list[str]:
    return [line for line in file.read_text(encoding="utf-8").splitlines() if json.loads(line)["site"] == site][:count]


def _worker(folder: Path, name: str, model: str, role: Mapping[str, Any], records: Sequence[str]) -> str:
    (folder / f"{name}.jsonl").write_text("\n".join(records) + "\n", encoding="utf-8")
    data = {"test": "evaluator.jsonl", "prompt_column": "question", "response_column": "answer"}
    data |= {"prompt_template": "{prompt}\n"} | ({} if "evaluator" in role else {"train": f"{name}.jsonl"})
    policy = {"may_send_metrics": "evaluator" in role}  # the sites leave the evaluation to the evaluator
    sections: Sections = {"model": {"path": model, "dtype": "float32"}, "data": data, "policy": policy}
    _write_toml(folder / f"{name}.toml", {"name": name, "state_dir": name, "home": "off", **role}, sections)
    return f"{name}.toml"


def _write_toml(file: Path, top: Mapping[str, Any], sections: Sections) -> None:
    dotted = {f"{section}.{key}": value for section, values in sections.items() for key, value in values.items()}
    lines = (f"{key} = {json.dumps(value)}\n" for key, value in {**top, **dotted}.items())
    file.write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
