"""Decisions about GPUs, and the parts of GPU training that also run on a CPU."""

import os
import re
import threading
import time
from collections import Counter
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs
from tiny_models import LLAMA_ORDER, PLAN, tiny_llama

from raflora.worker.config import ModelConfig
from raflora.worker.data.loading import LazyExamples
from raflora.worker.device.hardware import (
    CUDA_12_TORCH_VERSION,
    TORCH_VERSION,
    GpuSystem,
    automatic_dtype,
    available_bytes_in,
    has_flash_attention,
    install_advice,
    shared_memory_limit,
)
from raflora.worker.trainer.accelerator import num_devices, warn_about_device
from raflora.worker.trainer.batches import Batches, prepare_ahead
from raflora.worker.trainer.dp.dp_sgd import BLOCK_SAMPLES, NormalStream
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.model.base_model import device_of, digest_of_weights, remembered_digest
from raflora.worker.trainer.model.precision import overflows
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.tasks.task import ModelError, subset_of

pytestmark = pytest.mark.torch

GIB = 1 << 30


@pytest.mark.parametrize(
    ("system", "start", "end"),
    [
        (GpuSystem((6, 1), 580), "pip", "cu126"),
        (GpuSystem((7, 0), 470), "upgrade the NVIDIA driver to 525", "cu126"),
        (GpuSystem((7, 5), 580), "pip", "cu132"),
        (GpuSystem((8, 6), 535), "pip", "cu126"),
        (GpuSystem((12, 0), 570), "upgrade the NVIDIA driver to 580", "cu132"),
        (GpuSystem((3, 7), 470), "no build", '"cpu"'),
        (GpuSystem(l4t=36), "this Jetson", "not supported"),
        (GpuSystem(l4t=38), "pip", "cu132"),
        (GpuSystem(is_amd=True), "install the ROCm build", "--index-url"),
    ],
)
def test_the_advice_names_the_build_for_the_gpu_and_its_driver(system: GpuSystem, start: str, end: str) -> None:
    advice = install_advice(system)
    assert advice.startswith(start)
    assert advice.endswith(end)


def test_an_old_gpu_is_advised_the_last_torch_that_has_its_build() -> None:
    assert "torch==2.14.1 " in install_advice(GpuSystem((6, 1), 580))
    assert f"torch=={TORCH_VERSION} " in install_advice(GpuSystem((7, 5), 580))


def test_every_install_line_names_a_tested_torch() -> None:
    root = Path(__file__).parents[2]
    files = ("constraints.txt", "Dockerfile", "README.md", "docker-compose*.yml", "docs/**/*.md", "examples/**/*.md")
    lines = [line for pattern in files for path in root.glob(pattern) for line in path.read_text().splitlines()]
    named = {("cu126" in line, version) for line in lines for version in re.findall(r"\btorch==([\d.]*\d)", line)}
    assert named == {(False, TORCH_VERSION), (True, CUDA_12_TORCH_VERSION)}


def test_a_gpu_avoids_emulated_bfloat16_and_private_float16() -> None:
    assert automatic_dtype("bfloat16", has_bfloat16=True, is_private=True) == "bfloat16"
    assert automatic_dtype("bfloat16", has_bfloat16=False, is_private=False) == "float16"
    assert automatic_dtype("bfloat16", has_bfloat16=False, is_private=True) == "float32"
    assert automatic_dtype("float16", has_bfloat16=True, is_private=True) == "float32"
    assert automatic_dtype("float32", has_bfloat16=False, is_private=False) == "float32"


def test_flash_attention_needs_ampere_and_half_precision() -> None:
    assert has_flash_attention((8, 0), is_half_precision=True)
    assert not has_flash_attention((8, 0), is_half_precision=False)
    assert not has_flash_attention((7, 5), is_half_precision=True)


def test_an_integrated_gpu_leaves_memory_to_the_host() -> None:
    available = available_bytes_in("MemTotal: 8388608 kB\nMemFree: 1 kB\nMemAvailable:    5242880 kB\n")
    assert shared_memory_limit(available_bytes=available, reserved_bytes=GIB) == 4.5 * GIB
    assert shared_memory_limit(available_bytes=GIB, reserved_bytes=0) == GIB / 2


def test_the_allocator_failure_of_a_jetson_is_out_of_memory() -> None:
    assert is_out_of_memory(RuntimeError('NVML_SUCCESS == r INTERNAL ASSERT FAILED at "CUDACachingAllocator.cpp":995'))


@pytest.mark.parametrize("device", ["mps", "xpu", "xpu:1"])
def test_an_apple_or_intel_gpu_can_be_chosen_and_must_exist(device: str) -> None:
    if num_devices(device.partition(":")[0]):
        pytest.skip("this machine has one")
    with pytest.raises(ModelError, match="torch sees 0 GPU"):
        device_of(ModelConfig(path="m", device=device))


def test_a_gpu_that_is_unusable_or_untested_gets_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raflora.worker.device.hardware._GPU_DEVICES", (str(tmp_path),))
    with capture_logs() as log:
        for wanted, device in (("cpu", "cpu"), ("auto", "cuda"), ("auto", "cpu"), ("auto", "mps")):
            warn_about_device(wanted, torch.device(device))
    unusable, untested = log
    assert "whl/cu126" in unusable["advice"]
    assert untested["device"] == "mps"


def test_an_output_that_is_not_finite_is_an_overflow(tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu"), LLAMA_ORDER)
    assert not overflows(model.live, model.device)
    model.base.model.layers[0].mlp.down_proj.weight[0, 0] = torch.inf
    assert overflows(model.live, model.device)


def test_a_digest_is_remembered_until_the_weights_change(tmp_path: Path) -> None:
    weights = tmp_path / "model.safetensors"
    cache = tmp_path / "digest.json"
    later = time.time() + 3600
    weights.write_bytes(b"first")
    first = remembered_digest(tmp_path, cache, now=weights.stat().st_ctime)
    assert not cache.exists(), "the file is too new"
    assert remembered_digest(tmp_path, cache, later) == first == digest_of_weights(tmp_path)
    cache.write_text(cache.read_text().replace(first, "remembered"))
    assert remembered_digest(tmp_path, cache, later) == "remembered"
    (tmp_path / "new").write_bytes(b"other")
    os.utime(tmp_path / "new", ns=(0, weights.stat().st_mtime_ns))
    (tmp_path / "new").replace(weights)
    assert remembered_digest(tmp_path, cache, later) == digest_of_weights(tmp_path) != first


def test_noise_that_is_drawn_ahead_is_normal_and_never_repeats() -> None:
    stream = NormalStream(os.urandom)
    stream.draw_ahead(BLOCK_SAMPLES)
    drawn = np.concatenate([stream.take(count) for count in (3, BLOCK_SAMPLES, 0, 2 * BLOCK_SAMPLES + 1, 5)])
    assert len(np.unique(drawn)) >= len(drawn) - 1 == 3 * BLOCK_SAMPLES + 8
    assert (drawn.mean(), drawn.std()) == pytest.approx((0, 1), abs=0.01)


def test_prefetching_gives_the_same_batches_and_prepares_them_in_threads() -> None:
    threads: list[str] = []

    def prepare(row: Any) -> dict[str, Any]:
        threads.append(threading.current_thread().name.partition("_")[0])
        return {"labels": torch.tensor(row)}

    def two_epochs(device: str) -> list[int]:
        rows: Any = range(101)
        examples = subset_of(LazyExamples(rows, check=lambda _: None, prepare=prepare, keep_bytes=0), range(1, 101))
        found = []
        for batch, _ in islice(Batches(replace(PLAN, batch_size=10), len(examples), None), 20):
            prepare_ahead(examples, batch, torch.device(device))
            found += [int(examples[number]["labels"]) for number in batch]
        return found

    assert two_epochs("cuda") == two_epochs("cpu")
    assert Counter(threads) == {"prefetch": 200, "MainThread": 200}


@pytest.mark.parametrize("kind", ["mps", "xpu"])
def test_auto_never_chooses_an_untested_gpu(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device(kind))
    assert device_of(ModelConfig(path="m")).type == "cpu"
