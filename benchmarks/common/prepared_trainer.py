"""A trainer process without a model: `python prepared_trainer.py`. It adds a seeded random change to its slice.

The layers' shapes are in `shapes.json` in the model folder. The changes have the sizes of Muon's steps.
"""

import json
import sys
import time
from pathlib import Path

import numpy as np

from raflora.common.lora.adapter import CORE, AdapterSpec, ModuleShape
from raflora.common.lora.codec import Layout, WireDtype, read_tensor, to_wire
from raflora.common.lora.core_matrix import slice_and_core_spec
from raflora.worker.trainer_protocol import Answer, Load, Loaded, Train, Trained, request_from_line, to_line

NUM_EXAMPLES = 3333
_LENGTHS = {"lora_A": 0.2, "lora_B": 0.03, "core": 0.015}  # of one direction's change


def main() -> None:
    """Answer the agent's requests until it closes the input."""
    for line in sys.stdin.buffer:
        request = request_from_line(line)
        if isinstance(request, Load):
            folder = Path(json.loads(request.config_json)["model"]["path"])
            modules = tuple(map(tuple, json.loads((folder / "shapes.json").read_bytes())))
            _send(Loaded("0" * 64, modules, (), NUM_EXAMPLES, "cpu", 1 << 36))
        elif isinstance(request, Train):
            _send(_train(request, AdapterSpec(tuple(ModuleShape(*each) for each in modules))))


def _train(request: Train, spec: AdapterSpec) -> Trained:
    started = time.perf_counter()
    received = Layout(spec, request.lora_rank, WireDtype(request.wire_dtype))
    layout = Layout(slice_and_core_spec(spec, request.extra_core_rank), received.rank, received.dtype)
    noise = np.random.default_rng(request.plan.seed)
    with Path(request.update_path).open("wb") as file:
        file.write(layout.header)
        for name, shape in layout.shapes.items():
            values = noise.random(shape, np.float32) - np.float32(0.5)
            values *= _LENGTHS[name.rpartition(".")[2]] * (12 / max(shape)) ** 0.5
            if not name.endswith(CORE):
                values += read_tensor(Path(request.slice_path), received, name)
            file.write(to_wire(values, layout.dtype, name))
    return Trained(NUM_EXAMPLES, seconds=time.perf_counter() - started, metrics={"train_loss": 1.0})


def _send(answer: Answer) -> None:
    sys.stdout.buffer.write(to_line(answer))
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
