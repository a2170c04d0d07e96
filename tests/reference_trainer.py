"""The torch-free trainer of tests/reference_runs.py. It does every kind of task, and adds no randomness of its own.

Its results depend on the site and on what it is given, so a wrong slice or plan changes the federation's result.
Except for gradients, only the sizes of files seed it, because their bytes depend on rounding.
The site's name is that of its model folder. If `hang` there holds N, the Nth task that is no evaluation hangs.
A file `records` there holds another number of training records.
"""

import json
import signal
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
from statistics_trainer import LAYER, NUM_EXAMPLES, SPEC, _evaluated, predictions_of, statistics_of
from tiny_trainer import BASE_MODEL_DIGEST

from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.lora.core_matrix import with_zero_cores
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.privacy.head_sums import HeadSum, Whitening, target_rows
from raflora.common.privacy.queries import SLOPE_WEIGHT, Query, gradient_size
from raflora.common.recipe.cursor import round_blocks
from raflora.common.reports.data_summary import DataSummary
from raflora.worker.trainer_protocol import (
    Collect,
    Collected,
    Evaluate,
    Evaluated,
    Load,
    Loaded,
    Train,
    Trained,
    request_from_line,
    to_line,
)


def main():
    folder = Path()
    spec = SPEC
    num_tasks = 0
    for line in sys.stdin.buffer:
        request = request_from_line(line)
        if isinstance(request, Train) or (isinstance(request, Collect) and request.query != Query.TEST):
            num_tasks += 1
            if (folder / "hang").exists() and int((folder / "hang").read_text()) == num_tasks:
                signal.pause()
        match request:
            case Load():
                folder = Path(json.loads(request.config_json)["model"]["path"])
                spec = SPEC if request.order.labels else AdapterSpec(SPEC.modules)
                answer = _loaded(folder, spec)
            case Train():
                answer = _train(folder, spec, request)
            case Collect():
                Path(request.statistics_path).write_bytes(_collect(folder.name, request))
                answer = Collected()
            case Evaluate():
                answer = _evaluated(folder.name, request) if spec.tensors else _evaluated_texts(folder.name, request)
            case _ if type(request).__name__ == "AskIdentifiers":  # which earlier releases cannot import
                Path(request.result_path).write_text("{}")
                answer = Collected()
            case _:
                continue
        sys.stdout.buffer.write(to_line(answer))
        sys.stdout.buffer.flush()


def _num_records(folder):
    return int(file.read_text()) if (file := folder / "records").exists() else NUM_EXAMPLES


def _loaded(folder, spec):
    records = _num_records(folder)
    modules = tuple((module.name, module.out_features, module.in_features) for module in SPEC.modules)
    tensors = tuple((tensor.name, tensor.shape) for tensor in spec.tensors)
    summary = DataSummary(records, (19, 19, 2) if spec.tensors else (), num_duplicates=len(folder.name))
    return Loaded(BASE_MODEL_DIGEST, modules, tensors, records, "cpu", 1 << 30, NUM_EXAMPLES, summary=summary)


def _train(folder, spec, request):
    layout = Layout(spec, request.lora_rank, WireDtype(request.wire_dtype))
    given = decode(Path(request.slice_path).read_bytes(), layout, "slice")
    files = (request.remainder and request.remainder.path, request.drift_path)
    random = _generator(folder.name, request.plan.seed, *(Path(file).read_bytes() for file in files if file))

    def moved(array):
        return array + random.normal(0.0, request.plan.learning_rate, array.shape).astype(np.float32)

    modules = {name: Factors(moved(f.lora_A), moved(f.lora_B)) for name, f in given.modules.items()}
    cores = with_zero_cores(Adapter(given.modules, {}), request.extra_core_rank).tensors
    if request.privacy is None:  # DP-SGD leaves the core matrices at zero
        cores = {name: moved(core) for name, core in cores.items()}
    tensors = {**given.tensors, **cores}
    Path(request.update_path).write_bytes(encode(Adapter(modules, tensors), layout.dtype))
    trained = Trained(_num_records(folder), 1.5, {"train_loss": random.uniform()}, request.privacy is not None)
    if request.cursor is None:
        return trained
    return replace(trained, position=round_blocks(request.cursor, request.plan, _num_records(folder)).end)


def _evaluated_texts(site, request):
    random = _generator(site, Path(request.slice_path).read_bytes())
    return Evaluated(NUM_EXAMPLES, {"eval_loss": 3 - request.round / 2 + random.uniform(0, 0.1)})


def _collect(site, request):
    logits, labels = predictions_of(site, 0)
    if not request.query:
        return encode_statistics(statistics_of(site, min_records=request.min_records), StatisticsLayout(LAYER))
    if request.query == "leakage":
        return _measurements(_generator(site, Path(request.given.slice_path).read_bytes()))
    if request.query == Query.TEST:
        is_right = logits.argmax(axis=1) == labels
        return (np.eye(3)[labels].T @ np.stack([is_right, ~is_right], axis=1)).tobytes()
    if request.query == Query.GRADIENTS:  # by content, since a site refuses to add the same gradients to two sums
        random = _generator(site, Path(request.given.slice_path).read_bytes().hex())
        gradients = random.normal(size=gradient_size(SPEC, request.given.lora_rank) - 2)
        return np.append(gradients, [0.0, SLOPE_WEIGHT * NUM_EXAMPLES]).tobytes()
    whitening = Whitening.from_bytes(Path(request.statistics_path).with_suffix(".whitening").read_bytes(), LAYER.width)
    total = HeadSum(Query(request.query), LAYER, whitening)
    for features, label in zip(np.pad(logits, ((0, 0), (0, 1))), labels, strict=True):
        total.add(features[None], target_rows(label[None], LAYER, of_labels=False))
    return total.values().tobytes()


def _measurements(random):
    def split(mean):
        confidences = enumerate(random.normal(mean, 1.0, NUM_EXAMPLES))
        return [{"where": f"row {n}", "person": n, "confidence": one, "base_confidence": 0.0} for n, one in confidences]

    return json.dumps({"train": split(1.0), "test": split(0.0), "has_persons": False, "has_texts": False}).encode()


def _generator(*inputs):
    return np.random.default_rng(list(repr([len(x) if type(x) is bytes else x for x in inputs]).encode()))


if __name__ == "__main__":
    main()
