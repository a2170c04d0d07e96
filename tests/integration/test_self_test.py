"""`raflora doctor --self-test` passes on a working machine, and fails on planted faults."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn import functional

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.self_test import checks_in
from raflora.cli.main import main
from raflora.worker.trainer.optim.muon import orthogonalized
from raflora.worker.trainer.self_test.cases import cases_for, run_case
from raflora.worker.trainer.self_test.models import save_models

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(300)]

CASES = {case.name: case for case in cases_for(torch.device("cpu"))}
# A broken bfloat16 kernel, for every process that starts with this file on its path. The forward pass stays correct.
WRONG_KERNEL = """
from torch import bfloat16, nn
silu = nn.functional.silu
def wrong(given, *more, **named):
    found = silu(given, *more, **named)
    return 2 * found - found.detach() if given.dtype == bfloat16 else found
nn.functional.silu = wrong
"""


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("self-test")
    save_models(folder)
    return folder


def test_a_wrong_gradient_fails_its_case(models: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_case(CASES["bfloat16"], models, "cpu").is_ok
    silu = functional.silu

    def without_gradient(given: torch.Tensor, **named: Any) -> torch.Tensor:
        return silu(given.detach() if given.dtype == torch.bfloat16 else given, **named)

    monkeypatch.setattr(functional, "silu", without_gradient)
    found = run_case(CASES["bfloat16"], models, "cpu")
    assert (found.is_ok, "gradient error" in found.found) == (False, True)


@pytest.mark.parametrize(
    ("name", "target", "fault"),
    [
        ("DP classifier", "dp.clipped_gradients.clip_factors", lambda norms, _: torch.ones_like(norms)),
        ("DP noise", "dp.dp_sgd.normal", lambda count, _: torch.zeros(count).double().numpy()),
        ("Muon", "optim.muon.orthogonalized.__defaults__", (2,)),
        ("recipe 5 in float32", "optim.adapter_muon.orthogonalized", lambda each, _: orthogonalized(each, 2)),
        ("recipe 5 in bfloat16", "optim.weight_scale.exp", lambda _: 1.0),
        ("drift correction", "optim.step.core_drifts", lambda _: []),
        ("drift correction", "optim.drift_correction.DriftCorrection.undo", lambda _: None),
        ("offloading in float32", "model.streamed_blocks._StreamedProduct.backward", lambda *_: (None, None, None)),
        ("recipe 5 offloaded", "model.host_factors.HostFactor._copy_on", lambda self, *_: self.weight * 0),
        ("private step", "dp.per_sample_gradients.DenseGradient.dense", lambda self: self.values.mT),
        ("out of memory", "out_of_memory._OUT_OF_MEMORY_TEXTS", ()),
    ],
)
def test_a_planted_bug_fails_its_case(
    models: Path, monkeypatch: pytest.MonkeyPatch, name: str, target: str, fault: Any
) -> None:
    assert run_case(CASES[name], models, "cpu").is_ok
    monkeypatch.setattr(f"raflora.worker.trainer.{target}", fault)
    assert not run_case(CASES[name], models, "cpu").is_ok


def test_a_crash_is_reported_for_the_case_that_was_running() -> None:
    output = b'{"name": "float32"}\n{"name": "float32", "is_ok": true, "found": ""}\nnoise\n{"name": "4bit"}\n'
    found = [(check.name, check.verdict) for check in checks_in(output, "ended with status -11")]
    assert found == [("float32", Verdict.OK), ("4bit", Verdict.FAILED)]


@pytest.mark.nightly
def test_the_command_fails_only_the_path_with_a_broken_kernel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "sitecustomize.py").write_text(WRONG_KERNEL)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    assert main(["doctor", "--self-test", "--device", "cpu", "--format", "json"]) == 1
    verdicts = {check["name"]: check["verdict"] for check in json.loads(capsys.readouterr().out)["checks"]}
    assert verdicts["bfloat16"] == "failed"
    # Quantized models compute in bfloat16 on the CPUs that support it.
    assert {verdicts[name] for name in CASES if not name.endswith(("bfloat16", "4bit", "8bit"))} == {"ok"}
