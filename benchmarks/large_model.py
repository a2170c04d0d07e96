"""Measure what a rank-4 site needs for a large language model: `python -m benchmarks.large_model`.

The settings come from `raflora init`, without compressed changes and replay.
The worker's own code reads the files of a round, trains two steps in bfloat16
with gradient checkpointing, writes the update and corrects drift. The model has all its blocks, but its weights are
zeros and matrix products are skipped, so this measures sizes and counts and no times.

memory    the peak of all live tensors besides the base weights, without a GPU's context and its allocator's slack
calls     the operators of the second step, including the optimizers, without views
drift     the peak of the agent's allocations while it stores a result and computes the next drift from it
planned   the same figure from `raflora plan`, for a worker on a CPU
"""

import argparse
import io
import json
import sys
import tempfile
import tracemalloc
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.common import models
from benchmarks.common.processes import set_up
from benchmarks.common.report import print_table
from benchmarks.common.tensor_meter import TensorMeter, untouched_zeros
from raflora.cli.main import main as raflora
from raflora.cli.support.roles import settings_of
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.codec import WireDtype, encode, name_of_lora_A, name_of_lora_B
from raflora.common.lora.remainder import QuantizedAdapter, quantize_adapter
from raflora.common.privacy.queries import Query, SumRequest
from raflora.common.secure_aggregation.wide_sum import WIDE_WORD_BYTES
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import Manifest
from raflora.worker.agent.context import JoinTerms
from raflora.worker.agent.drift_store import DriftStore
from raflora.worker.agent.messages import Blob, Task, TaskKind
from raflora.worker.config import DataConfig
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.dp.per_sample_gradients import example_gradients
from raflora.worker.trainer.dp.sums import Summed, clipped_sum
from raflora.worker.trainer.dp.training import ClippedGradients, train_with_dp_sgd
from raflora.worker.trainer.model.adapter import AdaptedModel, put_lora, read_update, spec_of, write_adapter
from raflora.worker.trainer.model.task_files import read_drift, read_remainder, read_slice
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.language import passes
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import Privacy, RemainderFile, Train

RANK = 4
TASK = "causal-lm"


@dataclass(frozen=True)
class Variant:
    """A federation and a site's privacy, as options of the commands."""

    overrides: tuple[str, ...] = ()
    init: tuple[str, ...] = ()
    uses_dp_sgd: bool = False
    trains: bool = True  # False: only the download is measured


_RECIPE_4 = ("training.recipe=classifier", "training.optimizer=adamw")
VARIANTS = {
    "plain LoRA": Variant(("adapter.download=slice", "adapter.core=false", *_RECIPE_4)),
    "default": Variant(),
    "drift correction": Variant((*_RECIPE_4, "training.core_optimizer=muon", "training.drift_correction=true")),
    "fine remainder": Variant(("adapter.remainder=fine", "adapter.global_rank=128"), trains=False),
    "coarse remainder": Variant(("adapter.remainder=coarse", "adapter.global_rank=128"), trains=False),
    "DP-SGD": Variant(uses_dp_sgd=True),
    "private": Variant(("adapter.global_rank=32",), init=("--epsilon", "8")),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", choices=list(models.SHAPES), default=("llama-3.2-3b", "llama-3.1-8b"))
    parser.add_argument("--variants", nargs="+", choices=list(VARIANTS), default=list(VARIANTS))
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--tokens", type=int, default=256)
    parser.add_argument("--dtype", choices=("bfloat16", "float32"), default="bfloat16")
    parser.add_argument("--gradient-checkpointing", action=argparse.BooleanOptionalAction, default=True)
    given = parser.parse_args(arguments)
    set_up()
    silence_libraries()
    for shape in given.shapes:
        found = {}
        for name in given.variants:
            with tempfile.TemporaryDirectory() as folder:
                found[name] = measure(Path(folder), shape, VARIANTS[name], given)
        figures = dict.fromkeys(figure for each in found.values() for figure in each)
        rows = [(figure, *(_shown(figure, each.get(figure)) for each in found.values())) for figure in figures]
        print_table((shape, *found), rows, title="sizes in MB")
    return 0


def measure(folder: Path, shape: str, variant: Variant, given: argparse.Namespace) -> dict[str, int]:
    """Return a variant's measured and planned figures."""
    model = _zero_model(folder / "model", shape, given)
    _output_of(
        "init",
        "--no-secure-aggregation",
        str(folder),
        "--name",
        "localhost",
        "--model",
        str(model.folder),
        "--task",
        TASK,
        *variant.init,
    )
    overrides = (
        *variant.overrides,
        "adapter.transfer=values",
        "training.replay=false",
        f"training.batch_size={given.batch}",
    )
    config = settings_of(CoordinatorConfig, folder / "federation.toml", overrides=overrides)
    manifest = Manifest.of(config, model.spec, "")
    request = _download(folder, manifest)
    found = {}
    found["download"] = sum(path.stat().st_size for path in folder.glob("*.download"))
    if variant.trains and manifest.corrects_drift and not variant.uses_dp_sgd:
        request, drift = _correct_drift(folder, manifest, request)
        found |= drift
    found |= _train(model, request, variant, given) if variant.trains else {}
    planned = _planned(folder, variant, overrides, given)
    return {
        key: value
        for name in found
        for key, value in ((name, found[name]), (f"{name}, planned", planned.get(name)))
        if value
    }


def _zero_model(folder: Path, shape: str, given: argparse.Namespace) -> AdaptedModel:
    models.save_model(folder, "tiny", "cpu", torch.float32)  # for its tokenizer
    models.config_of(shape).save_pretrained(folder)
    with torch.device("meta"):
        base = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder), dtype=getattr(torch, given.dtype))  # type: ignore[no-untyped-call]
    for module in base.modules():
        for name, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
            zeros = untouched_zeros(tensor)
            setattr(module, name, torch.nn.Parameter(zeros) if isinstance(tensor, torch.nn.Parameter) else zeros)
    base.config.use_cache = False
    if given.gradient_checkpointing:
        base.activation_checkpointing_enable({"use_reentrant": False})
    live = put_lora(base, [name for name, _ in base.named_modules() if name.endswith("_proj")], (), RANK, "one")
    spec = spec_of(live, (), "one")
    return AdaptedModel(
        live=live,
        task=task_named(TASK),
        folder=folder,
        labels=(),
        device=torch.device("cpu"),
        base_model_digest="",
        spec=spec,
        modules_to_save=(),
        rank=RANK,
        adapter_name="one",
    )


def _download(folder: Path, manifest: Manifest) -> Train:
    """Write the files that a coordinator would send. Layers of one shape share their random factors."""
    adapter = manifest.adapter
    rank = manifest.adapter.global_rank if manifest.trains_core else RANK

    @cache
    def parts_of(out_features: int, in_features: int) -> tuple[Factors, Mapping[str, Any]]:
        normal = np.random.default_rng(0).standard_normal
        sizes = (adapter.global_rank, in_features), (out_features, adapter.global_rank)
        whole = Adapter({"layer": Factors(*(0.01 * normal(size, np.float32) for size in sizes))}, {})
        codes = quantize_adapter(whole, adapter.remainder).codes
        return manifest.slice_of(whole, rank).modules["layer"], codes

    parts = {each.name: parts_of(each.out_features, each.in_features) for each in manifest.spec.modules}
    own = Adapter({name: factors for name, (factors, _) in parts.items()}, {})
    path = folder / "slice.download"
    rest = folder / "remainder.download"
    path.write_bytes(encode(manifest.first_adapter() if manifest.trains_core else own, adapter.wire_dtype))
    # The few measured layers stand for those of all blocks, so none is frozen.
    plan = replace(manifest.plan(2, "site"), local_steps=2, local_epochs=0.0, freezes_token_layers=False)
    request = Train(str(path), str(folder / "update"), rank, manifest.scaling(rank), adapter.wire_dtype.value, plan)
    request = replace(request, trains_core=manifest.trains_core, extra_core_rank=manifest.extra_core_rank)
    if not manifest.remainder_bytes(rank):
        return request
    codes = {
        key(name): each[key("layer")] for name, (_, each) in parts.items() for key in (name_of_lora_A, name_of_lora_B)
    }
    rest.write_bytes(b"".join(QuantizedAdapter(manifest.spec, codes, adapter.remainder).remainder(rank)))
    return replace(request, remainder=RemainderFile(str(rest), adapter.global_rank))


def _correct_drift(folder: Path, manifest: Manifest, request: Train) -> tuple[Train, dict[str, int]]:
    """Store the results of two rounds as the agent does, and return the third round's request with its drift."""
    layout = manifest.update_layout(RANK)
    rank = manifest.extra_core_rank
    Path(request.update_path).write_bytes(layout.header.ljust(layout.size_bytes, b"\0"))
    terms = JoinTerms(manifest.spec, manifest.digest, layout.dtype, RANK, 1, 1, 1.0, rank, extra_core_rank=rank)
    task = Task(TaskKind.TRAIN, 1, 1, 1, RANK, request.scaling, Blob("", 0), request.plan, manifest.digest)
    stores = [DriftStore(folder, terms, replace(task, round=number)) for number in (1, 2, 3)]
    stores[0].keep(request)
    tracemalloc.start()
    stores[1].keep(request)
    request = replace(request, drift_path=stores[2].prepare(request))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    disk_bytes = sum(path.stat().st_size for path in (folder / "drift").iterdir())
    return request, {"drift, memory": peak_bytes, "drift, disk": disk_bytes}


def _train(model: AdaptedModel, request: Train, variant: Variant, given: argparse.Namespace) -> dict[str, int]:
    collator = model.task.prepare(model.folder, model.base, (), DataConfig(train="none")).collator
    examples = [{"input_ids": [3] * given.tokens, "labels": [3] * given.tokens}] * max(2, 2 * given.batch)
    frozen = [parameter for parameter in model.live.parameters() if not parameter.requires_grad]
    meter = TensorMeter(frozen, skips_products=True)
    calls = {}
    found = {}

    def report(step: int, *_: Any) -> None:
        calls.setdefault(step, meter.calls)

    how: dict[str, Any] = {"collator": collator, "report": report, "options": TrainingOptions(given.batch)}
    with meter, override_attributes(passes, {"CPU": passes.GPU}):  # a CPU would divide the micro-batch further
        meter.count(model.live.parameters())
        own, remainder, drift = (read(request, model.spec) for read in (read_slice, read_remainder, read_drift))
        has_core = bool(request.extra_core_rank) and not variant.uses_dp_sgd
        write_adapter(model, own, scaling=request.scaling, remainder=remainder, has_extra_core=has_core, drift=drift)
        if request.trains_core:
            summed = Summed(examples, [[number] for number in range(len(examples))], collator)
            values = clipped_sum(model, summed, SumRequest(Query.GRADIENTS, 1.0), given.batch, report)
            found["upload"] = WIDE_WORD_BYTES * len(values)
        elif variant.uses_dp_sgd:
            privacy = Privacy(noise=1.0, clip=1.0, sampling_rate=1.0, steps=2)
            units = [[number] for number in range(given.batch)]
            train_with_dp_sgd(model, examples, request.plan, privacy=privacy, units=units, **how)
        else:
            train(model, examples, request.plan, **how)
            found["calls"] = calls[2] - calls[1]
        found["memory"] = meter.peak_bytes
        if request.trains_core or variant.uses_dp_sgd:
            with example_gradients(model.live) as collected:
                before = meter.live_bytes
                _held = ClippedGradients(model, collator, collected, 1)._gradients(examples[:1])
                found["one example's gradients"] = meter.live_bytes - before
    update = read_update(model, extra_core_rank=request.extra_core_rank)
    return {"upload": len(encode(update, WireDtype(request.wire_dtype)))} | found


def _planned(folder: Path, variant: Variant, overrides: Sequence[str], given: argparse.Namespace) -> dict[str, int]:
    options = [f"--set={each}" for each in overrides] + ["--epsilon=8"] * variant.uses_dp_sgd
    options += [f"--model={folder / 'model'}", f"--max-length={given.tokens}", f"--dtype={given.dtype}"]
    options += ["--gradient-checkpointing"] * given.gradient_checkpointing
    (folder / "cpu.toml").write_text('[model]\npath = "model"\ndevice = "cpu"\n[data]\ntrain = "none.jsonl"\n')
    options += [f"--worker={folder / 'cpu.toml'}"]
    output = _output_of("plan", str(folder / "federation.toml"), f"--sites={RANK}x3", "--format=json", *options)
    (level,) = json.loads(output)["levels"]
    exact = level["exact"]
    estimated = level["estimated"]
    return {
        "download": exact["slice_bytes"] + exact["remainder_bytes"],
        "upload": exact["update_bytes"],
        "memory": estimated["memory_bytes"] - exact["base_bytes"] - estimated["framework_bytes"],
        "drift, disk": exact.get("drift_disk_bytes"),
    }


def _output_of(*arguments: str) -> str:
    with redirect_stdout(io.StringIO()) as output:
        if raflora(list(arguments)):
            raise SystemExit(f"raflora {arguments[0]} failed")
    return output.getvalue()


def _shown(figure: str, value: int | None) -> str:
    return "" if value is None else f"{value:,}" if figure == "calls" else f"{value / 1e6:,.1f}"


if __name__ == "__main__":
    sys.exit(main())
