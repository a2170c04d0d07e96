"""tests/tiny_trainer.py with a head of three classes. Its features depend on the name of the model folder.

A file `counts` there replaces its numbers of records by class.
Like an older worker, it trains the head even if the plan freezes it. Start it as `python tests/statistics_trainer.py`.
"""

import json
import sys
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import tiny_trainer
from trainer_fork_server import without_torch

from raflora.common.lora.adapter import Adapter, AdapterSpec, TensorShape
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.lora.core_matrix import with_zero_cores
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.reports.calibration import tempered_losses
from raflora.common.reports.counting import count_predictions, softmax
from raflora.common.reports.counts import CountLimits, encode_counts
from raflora.common.reports.data_summary import DataSummary
from raflora.worker.trainer_protocol import (
    Collect,
    Collected,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    Train,
    Trained,
    request_from_line,
    to_line,
)

LAYER = OutputLayer("classifier", 3, 4, has_bias=True)
SPEC = AdapterSpec(
    tiny_trainer.SPEC.modules, (TensorShape("classifier.bias", (3,)), TensorShape("classifier.weight", (3, 4)))
)
NUM_EXAMPLES = 40
COMMAND = without_torch("statistics_trainer")


def statistics_of(
    site: str, layer: OutputLayer = LAYER, min_records: int = 1, counts: Sequence[int] = (19, 19, 2)
) -> HeadStatistics:
    """Return the statistics of a site that has these numbers of records of the three classes."""
    labels = np.repeat(range(3), counts)
    features = np.random.default_rng(list(site.encode())).normal(labels[:, None], 1.0, (NUM_EXAMPLES, layer.width))
    is_sent = np.bincount(labels)[labels] >= min_records
    features = features[is_sent]
    members = np.eye(layer.num_classes)[labels[is_sent]]
    return HeadStatistics(members.sum(axis=0), members.T @ features, features.T @ features)


def predictions_of(site: str, number: int) -> tuple[np.ndarray, np.ndarray]:
    """Return a site's test logits after a round, which improve and are overconfident, and its labels."""
    random = np.random.default_rng(list(site.encode()))
    labels = random.choice(3, NUM_EXAMPLES, p=(0.6, 0.35, 0.05))
    return 4 * (random.normal(size=(NUM_EXAMPLES, 3)) + (1 + number / 4) * np.eye(3)[labels]), labels


def _evaluated(site: str, request: Evaluate) -> Evaluated | Failed:
    if (site, request.round) == ("eve", 2):
        return Failed("out_of_memory", "eve never evaluates round 2")
    logits, labels = predictions_of(site, request.round)
    losses = tempered_losses(logits, labels)
    counts = count_predictions(softmax(logits), labels, request.counting or CountLimits())
    metrics = {"accuracy": float(np.mean(logits.argmax(axis=1) == labels)), "eval_loss": losses[12] / NUM_EXAMPLES}
    sums = {"calibration": (float(NUM_EXAMPLES), *losses.tolist())}
    return Evaluated(NUM_EXAMPLES, metrics, counts=b64encode(encode_counts(counts)).decode(), sums=sums)


def main() -> None:
    site = ""
    counts = [19, 19, 2]
    for line in sys.stdin.buffer:
        match request := request_from_line(line):
            case Load():
                folder = Path(json.loads(request.config_json)["model"]["path"])
                site = folder.name
                counts = json.loads((folder / "counts").read_text()) if (folder / "counts").exists() else counts
                modules = tuple((m.name, m.out_features, m.in_features) for m in SPEC.modules)
                tensors = tuple((t.name, t.shape) for t in SPEC.tensors)
                loaded = Loaded(tiny_trainer.BASE_MODEL_DIGEST, modules, tensors, NUM_EXAMPLES, "cpu", 1 << 30)
                summary = DataSummary(NUM_EXAMPLES, (19, 19, 2), num_duplicates=len(site))
                answer = to_line(replace(loaded, num_test_examples=NUM_EXAMPLES, summary=summary))
            case Collect():
                statistics = statistics_of(site, min_records=request.min_records, counts=counts)
                Path(request.statistics_path).write_bytes(encode_statistics(statistics, StatisticsLayout(LAYER)))
                answer = to_line(Collected())
            case Train():
                given = decode(Path(request.slice_path).read_bytes(), Layout(SPEC, request.lora_rank), "slice")
                head = {name: tensor + 0.5 for name, tensor in given.tensors.items()}
                if request.extra_core_rank:
                    cores = with_zero_cores(Adapter(given.modules, {}), request.extra_core_rank).tensors
                    head |= {name: core + 1 for name, core in cores.items()}
                Path(request.update_path).write_bytes(encode(Adapter(tiny_trainer.trained(given).modules, head)))
                answer = to_line(Trained(NUM_EXAMPLES, 1.5, {"train_loss": 0.25}, request.privacy is not None))
            case Evaluate():
                answer = to_line(_evaluated(site, request))
            case _:
                continue
        sys.stdout.buffer.write(answer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
