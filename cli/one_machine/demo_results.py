"""The demo's machine-readable output: results.json, with the metrics of every round.

`python -m benchmarks.collapse_picture` plots this file.
"""

import json
import platform
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any

from raflora.cli.one_machine.demo_setting import DemoSetup
from raflora.cli.one_machine.federation import RunRecord
from raflora.cli.support.output import finite, installed_version
from raflora.v1 import status_pb2

_LIBRARIES = ("raflora", "torch", "transformers", "peft", "grpcio", "numpy", "scikit-learn")


@dataclass(frozen=True)
class ExportCheck:
    """The result of loading the exported adapter with plain PEFT, in a process independent of the federation."""

    reported_accuracy: float  # reported in the last round by the worker that trains the global rank
    loaded_accuracy: float
    base_accuracy: float  # of the base model without an adapter, on the same examples
    num_examples: int
    load: tuple[str, ...]  # the Python lines that load the adapter

    @property
    def agrees(self) -> bool:
        """Whether the reported and loaded accuracies match, up to floating-point error."""
        return abs(self.reported_accuracy - self.loaded_accuracy) * self.num_examples < 0.01


def write_results(setting: DemoSetup, stories: Sequence[RunRecord], check: ExportCheck) -> None:
    """Write all measurements as indented JSON."""
    results = {
        "made": datetime.now(UTC).isoformat(timespec="seconds"),
        "versions": {"python": platform.python_version(), **{name: installed_version(name) for name in _LIBRARIES}},
        "rounds": setting.rounds,
        "seed": setting.seed,
        "sites": [asdict(site) for site in setting.sites],
        "adapter": str(setting.adapter),
        "check": {**asdict(check), "agrees": check.agrees},
        "federations": [_federation(story) for story in stories],
    }
    setting.results.write_text(json.dumps(results, indent=1, allow_nan=False) + "\n", encoding="utf-8")


def _federation(story: RunRecord) -> dict[str, Any]:
    return {
        "method": story.method,
        "start_seconds": round(story.start_seconds, 1),
        "total_seconds": round(story.total_seconds, 1),
        "forecast": {
            "sentence": story.forecast.sentence,
            "factor": story.forecast.factor,
            "half_life_rounds": story.forecast.half_life_rounds,
        },
        "clients": [
            {
                "name": client.client_id,
                "rank": client.lora_rank,
                "num_examples": client.num_examples,
                "adapter_bytes": client.slice_bytes,
            }
            for client in sorted(story.clients, key=lambda client: client.client_id)
        ],
        "rounds": [_round(summary) for summary in story.rounds],
        "gains": {name: gain.as_json() for name, gain in sorted(story.gains.items())},
    }


def _round(summary: status_pb2.RoundSummary) -> dict[str, Any]:
    return {
        "round": summary.round,
        "updates": len(summary.contributions),
        "accuracy": finite(summary.accuracy),
        "accuracies": {e.client_id: e.metrics["accuracy"] for e in summary.evaluations},
        "eval_loss": finite(summary.eval_loss),
        "train_loss": finite(summary.train_loss),
        "learning_rate": summary.learning_rate,
        "partitions": [
            {"low": p.low, "high": p.high, "energy_share": p.energy_share, "contributors": p.contributors}
            for p in summary.partitions
        ],
        "rho": summary.rho,
        "effective_rank": summary.effective_rank,
        "rank_99": summary.rank_99,
        "energy": summary.energy,
        "bytes_up": summary.bytes_received,
        "bytes_down": summary.bytes_sent,
        "training_seconds": round(summary.training_seconds, 3),
        "aggregation_seconds": round(summary.aggregation_seconds, 3),
        "evaluation_seconds": round(summary.evaluation_seconds, 3),
        "adapter_digest": summary.adapter_digest,
    }
