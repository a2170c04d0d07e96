"""8-bit weights are rejected under policy.privacy before any privacy budget is spent, and 4-bit weights are safe."""

import json
import socket
from pathlib import Path
from typing import Any

import pytest
import torch
from coordinators import settings_of, to_toml
from own_trainer import trainer_of
from tiny_models import BERT_ORDER, save_bert
from transformers import AutoModelForSequenceClassification, BitsAndBytesConfig

from raflora.cli.main import main
from raflora.common.errors import ConfigError
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.custom.dp import check_trainer
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer_protocol import Load

bitsandbytes = pytest.importorskip("bitsandbytes")
pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(300)]

ADVICE = 'model.quantization = "4bit"'


@pytest.fixture(scope="module")
def bert(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_bert(tmp_path_factory.mktemp("bert"))


def in_8_bits(folder: Path) -> Any:
    bits = BitsAndBytesConfig(load_in_8bit=True, llm_int8_skip_modules=["classifier"])  # type: ignore[no-untyped-call]
    return AutoModelForSequenceClassification.from_pretrained(folder, quantization_config=bits, device_map="cpu")


def private_site(folder: Path, model: Path, **more: Any) -> dict[str, Any]:
    return {
        "threads": 1,
        "state_dir": str(folder / "state"),
        "model": {"path": str(model), "device": "cpu", "offline": True, **more},
        "data": {"train": str(folder / "train.jsonl"), "max_length": 8},
        "policy": {"privacy": {"epsilon": 8.0}},
    }


def write_site(file: Path, site: dict[str, Any]) -> None:
    file.write_text(to_toml({**site, "policy": {}}) + "\n[policy.privacy]\nepsilon = 8\n")


def test_another_record_changes_an_output_in_8_bits_but_not_in_4_bits() -> None:
    """In evaluation mode a CPU computes LLM.int8 as a GPU does in training."""
    torch.manual_seed(0)
    record, ordinary = torch.randn(2, 64)
    with_outliers = torch.cat([torch.full((32,), 10.0), ordinary[32:]])

    def is_independent(layer: torch.nn.Module) -> bool:
        first, second = (layer(torch.stack([record, other]))[0] for other in (ordinary, with_outliers))
        return torch.equal(first, second)

    eight = bitsandbytes.nn.Linear8bitLt(64, 64, has_fp16_weights=False, threshold=6.0)
    assert not is_independent(eight.to("cpu").eval())
    assert is_independent(bitsandbytes.nn.Linear4bit(64, 64, quant_type="nf4").to("cpu"))


def test_the_8_bit_setting_is_rejected_only_for_training_with_dp_sgd(bert: Path, tmp_path: Path) -> None:
    site = private_site(tmp_path, bert, quantization="8bit")
    with pytest.raises(ConfigError, match=ADVICE):
        with_policy_file(WorkerConfig.model_validate(site))

    evaluator = {**site, "evaluator": True, "data": {"test": "test.jsonl"}}
    for allowed in ({**site, "policy": {}}, evaluator, private_site(tmp_path, bert, quantization="4bit")):
        with_policy_file(WorkerConfig.model_validate(allowed))


def test_the_privacy_report_is_printed_with_a_caveat(
    bert: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for quantization in ("8bit", "4bit"):
        site = {**private_site(tmp_path, bert, quantization=quantization), "state_dir": str(tmp_path)}
        write_site(tmp_path / "worker.toml", site)
        assert main(["privacy", "--config", str(tmp_path / "worker.toml"), "--format", "json"]) == 0
        report = json.loads(capsys.readouterr().out)
        assert report["budget"] > 0
        assert any("8-bit weights" in caveat for caveat in report["not_covered"]) == (quantization == "8bit")


def test_doctor_rejects_an_8_bit_checkpoint(bert: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    in_8_bits(bert).save_pretrained(tmp_path / "eight")
    with socket.socket() as unanswered:
        unanswered.bind(("127.0.0.1", 0))
        coordinator = {"address": f"127.0.0.1:{unanswered.getsockname()[1]}"}
        write_site(tmp_path / "worker.toml", {**private_site(tmp_path, tmp_path / "eight"), "coordinator": coordinator})
        assert main(["doctor", "--config", str(tmp_path / "worker.toml"), "--format", "json"]) != 0
    assert "8-bit weights" in capsys.readouterr().out


async def test_the_trainer_rejects_an_8_bit_checkpoint_when_loading(bert: Path, tmp_path: Path) -> None:
    """The agent cannot inspect a checkpoint on the Hub, and it writes the ledger before a training starts."""
    in_8_bits(bert).save_pretrained(tmp_path / "eight")
    config = WorkerConfig.model_validate(private_site(tmp_path, tmp_path / "eight"))
    trainer = TrainerProcess(120)
    try:
        with pytest.raises(TaskFailed, match=ADVICE) as failure:
            await trainer.load(Load(config.model_dump_json(), BERT_ORDER))
    finally:
        await trainer.stop()
    assert failure.value.word == "not_private"


def test_a_custom_trainer_with_an_8_bit_model_is_rejected(bert: Path, tmp_path: Path) -> None:
    trainer = trainer_of(bert, tmp_path)
    trainer.model = in_8_bits(bert)
    with pytest.raises(NotPrivate, match="load_in_4bit"):
        check_trainer(trainer)


def test_the_probe_does_not_try_8_bits(bert: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    federation = tmp_path / "federation.toml"
    worker = tmp_path / "worker.toml"
    federation.write_text(to_toml(settings_of(tmp_path / "coordinator", adapter__target_modules=["query"])))
    write_site(worker, private_site(tmp_path, bert, gradient_checkpointing=False))
    nothing_fits = ["--memory-share", "0.0001", "--steps", "3", "--format", "json"]

    assert main(["probe", "--config", str(worker), "--federation", str(federation), *nothing_fits]) == 1
    assert "8bit" not in capsys.readouterr().out
    measurements = json.loads((tmp_path / "state/probe.json").read_text())["measurements"]
    assert [measurement["quantization"] for measurement in measurements] == ["none", "4bit"]
