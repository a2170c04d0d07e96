"""A torch-free trainer that uses the real protocol. Training doubles lora_A and adds 1 to lora_B and any core matrix.

Faults are listed in the file `mishaps` in the model folder, one per line, and consumed from the top: crash, exit, hang,
wait_at_gate, wait_for_stop, babble, out_of_memory, secret, nan, load_fails, load_too_large, load_crashes,
by_chance (the result depends on the plan's seed), and thousandfold (lora_B is multiplied by 1000).
Start it as `python tests/tiny_trainer.py`.
"""

import json
import os
import signal
import sys
from pathlib import Path

from raflora.common.errors import RafloraError
from raflora.common.lora.adapter import CORE, Adapter, AdapterSpec, Factors, ModuleShape, TensorShape
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.lora.core_matrix import core_spec, with_zero_cores
from raflora.worker.trainer_protocol import (
    Answer,
    DryRun,
    DryRunDone,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    ProgressMade,
    Stop,
    Train,
    Trained,
    request_from_line,
    to_line,
)

SPEC = AdapterSpec((ModuleShape("q_proj", 8, 6), ModuleShape("v_proj", 4, 6)), (TensorShape("head", (3, 4)),))
BASE_MODEL_DIGEST = "ba5e" * 16
NUM_EXAMPLES = 40


def main() -> None:
    folder = Path()
    for line in sys.stdin.buffer:
        request = request_from_line(line)
        if isinstance(request, Stop):
            continue  # too late: its task was answered already
        if isinstance(request, Load):
            folder = Path(json.loads(request.config_json)["model"]["path"])
            (folder / "pid").write_text(str(os.getpid()))
            _say(_load(folder))
            continue
        if isinstance(request, DryRun):
            folder = Path(json.loads(request.config_json)["model"]["path"])
        mishap = _next_of(folder / "mishaps")
        try:
            _say(_misbehave(mishap, folder) or _work(request, mishap))
        except RafloraError as error:
            _say(Failed(error.reason, str(error)))


def _load(folder: Path) -> Answer:
    mishaps = folder / "mishaps"
    if not (mishaps.exists() and mishaps.read_text().startswith("load_")):
        return _loaded()
    match _next_of(mishaps):
        case "load_too_large":
            return Failed("out_of_memory", "the base model does not fit")
        case "load_crashes":
            sys.exit(7)
        case _:
            return Failed("data_error", "data.train: there is no such file")


def dry_run(request: DryRun) -> DryRunDone:
    """Report 1 MiB per rank, 10 MiB per example, and 100 MiB for the rest."""
    peak_bytes = (100 + 10 * request.micro_batch + request.lora_rank) << 20
    return DryRunDone(peak_bytes, 0.5, BASE_MODEL_DIGEST, SPEC.largest_rank, "cpu", 1 << 30)


def _work(request: Train | Evaluate | DryRun, mishap: str) -> Answer:
    if isinstance(request, DryRun):
        return dry_run(request)
    spec = core_spec(SPEC, request.lora_rank) if request.trains_core else SPEC
    layout = Layout(spec, request.lora_rank, WireDtype(request.wire_dtype))
    adapter = decode(Path(request.slice_path).read_bytes(), layout, "slice")
    if isinstance(request, Evaluate) and request.by_record:
        # Each additional training gets four more records right.
        right = min(NUM_EXAMPLES, 4 * round(float(adapter.modules["q_proj"].lora_B.max())))
        return Evaluated(NUM_EXAMPLES, {}, (1.0,) * right + (0.0,) * (NUM_EXAMPLES - right), num_classes=2)
    if isinstance(request, Evaluate):
        return Evaluated(num_examples=10, metrics={"accuracy": 0.5})
    _say(ProgressMade("training", 1, 1, 0.25))
    after = trained(adapter, keeps_lora_A=request.plan.freezes_lora_A)
    if mishap == "by_chance":
        noise = request.plan.seed % 997 / 1e4
        after = Adapter({name: Factors(f.lora_A, f.lora_B + noise) for name, f in after.modules.items()}, after.tensors)
    if request.extra_core_rank:
        idle = with_zero_cores(Adapter(after.modules, {}), request.extra_core_rank).tensors
        cores = {name: core + (request.privacy is None) for name, core in idle.items()}
        after = Adapter(after.modules, {**after.tensors, **cores})
    if mishap == "thousandfold":
        after = Adapter({name: Factors(f.lora_A, 1000 * f.lora_B) for name, f in after.modules.items()}, after.tensors)
    content = encode(after, layout.dtype)
    if mishap == "nan":
        content = content[: len(layout.header)] + b"\xff" * 4 + content[len(layout.header) + 4 :]
    Path(request.update_path).write_bytes(content)
    is_private = request.privacy is not None
    return Trained(NUM_EXAMPLES, seconds=1.5, metrics={"train_loss": 0.25}, is_private=is_private)


def trained(adapter: Adapter, *, keeps_lora_A: bool = False) -> Adapter:
    growth = 1 if keeps_lora_A else 2
    modules = {name: Factors(growth * f.lora_A, f.lora_B + 1) for name, f in adapter.modules.items()}
    return Adapter(modules, {name: t + name.endswith(CORE) for name, t in adapter.tensors.items()})


def _misbehave(mishap: str, folder: Path) -> Failed | None:
    match mishap:
        case "crash":
            print("the last words", file=sys.stderr, flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit":
            print("no kernel image is available", file=sys.stderr, flush=True)
            sys.exit(7)
        case "hang":
            _say(ProgressMade("training", 1, 100, 0.5))
            signal.pause()
        case "wait_at_gate":
            _say(ProgressMade("training", 1, 100, 0.5))
            (folder / "gate").read_bytes()  # a FIFO of the test's: opens when the test does
        case "wait_for_stop":
            _say(ProgressMade("training", 1, 100, 0.5))
            assert isinstance(request_from_line(sys.stdin.buffer.readline()), Stop)
            return Failed("stopped", "at step 1 of 100")
        case "secret":
            return Failed("a_new_word", "/data/patients.csv, line 7: column 'name' holds 'Jane'")
        case "babble":
            sys.stdout.write("this is no message\n")
            sys.stdout.flush()
        case "out_of_memory":
            return Failed("out_of_memory", "rank 4 does not fit")
        case "uneven_batch":
            return Failed("uneven_batch", "plan: a batch of 8 for 3 processes")
    return None


def _next_of(mishaps: Path) -> str:
    if not mishaps.exists():
        return ""
    first, _, rest = mishaps.read_text().partition("\n")
    mishaps.write_text(rest)
    return first


def _loaded() -> Loaded:
    return Loaded(
        base_model_digest=BASE_MODEL_DIGEST,
        modules=tuple((m.name, m.out_features, m.in_features) for m in SPEC.modules),
        tensors=tuple((t.name, t.shape) for t in SPEC.tensors),
        num_examples=NUM_EXAMPLES,
        device="cpu",
        memory_bytes=1 << 30,
        num_test_examples=NUM_EXAMPLES,
    )


def _say(answer: Answer) -> None:
    sys.stdout.buffer.write(to_line(answer))
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
