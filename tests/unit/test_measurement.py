"""The probe file: its linear memory fit, and whether it applies to the worker that reads it."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from raflora.common.errors import ConfigError
from raflora.worker.agent.messages import HandshakeResult, MemoryMeasurement, ModelRequest
from raflora.worker.agent.profiling.measurement import (
    FILE_NAME,
    Measurement,
    MemoryFit,
    Probe,
    Proposal,
    ResolvedConfig,
    apply_probe,
    check_rank,
    fit_memory,
    read_probe,
    write_probe,
)
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.trainer_protocol import Loaded

MIB = 1 << 20
DIGEST = "ab" * 32


def taken(rank: int, peak_bytes: int, *, micro_batch: int = 4, seconds: float = 0.5) -> Measurement:
    return Measurement(lora_rank=rank, micro_batch=micro_batch, peak_bytes=peak_bytes, seconds_per_step=seconds)


MEASURED = (taken(8, 108 * MIB, seconds=0.5), taken(16, 116 * MIB, seconds=1.0), taken(32, 132 * MIB, seconds=2.0))
PROPOSAL = Proposal(lora_rank=32, micro_batch=4, examples_per_second=2.0, line=fit_memory(MEASURED))
PROBE = Probe(
    base_model_digest=DIGEST,
    task="causal-lm",
    target_modules=("q_proj",),
    modules_to_save=(),
    lora_dropout=0.0,
    batch_size=16,
    max_length=256,
    dtype="auto",
    memory_batch=None,
    device="cuda:0",
    memory_bytes=1000 * MIB,
    memory_share=0.9,
    measurements=MEASURED,
    proposal=PROPOSAL,
)
MODEL = ModelRequest("tiny", DIGEST, "causal-lm", (), ("q_proj",), (), global_rank=64, seed=1)
HANDSHAKE = HandshakeResult(1, "federation", MODEL, batch_size=16)


def worker(folder: Path, **changes: Any) -> WorkerConfig:
    settings: dict[str, Any] = {"model": ModelConfig(path="base"), "data": DataConfig(train="train.jsonl"), **changes}
    return WorkerConfig(state_dir=folder, **settings)


def loaded(**changes: Any) -> Loaded:
    found: dict[str, Any] = {"base_model_digest": DIGEST, "device": "cuda:0", "memory_bytes": 1000 * MIB, **changes}
    return Loaded(modules=(), tensors=(), num_examples=10, **found)


def probed(folder: Path, **changes: Any) -> Path:
    write_probe(folder, PROBE.model_copy(update=changes))
    return folder


def test_two_ranks_define_the_fit_and_a_third_gives_its_deviation() -> None:
    assert fit_memory(MEASURED) == MemoryFit(base_bytes=100 * MIB, bytes_per_rank=MIB, deviation=0.0)
    bent = (MEASURED[0], taken(16, 120 * MIB), MEASURED[2])
    line = fit_memory(bent)
    assert (line.base_bytes, line.bytes_per_rank, line.peak_bytes(64)) == (100 * MIB, MIB, 164 * MIB)
    assert line.deviation == pytest.approx(4 / 120)


def test_a_negative_slope_gives_a_flat_fit_at_the_larger_value() -> None:
    assert fit_memory([taken(8, 110), taken(16, 100)]) == MemoryFit(base_bytes=110, bytes_per_rank=0, deviation=0.0)


def test_a_flat_line_lies_above_both_ends() -> None:
    # A slope of 3/8 byte per rank rounds to zero.
    assert fit_memory([taken(8, 100), taken(16, 103)]) == MemoryFit(base_bytes=103, bytes_per_rank=0, deviation=0.0)


def test_one_rank_gives_no_line() -> None:
    with pytest.raises(ValueError, match="two ranks"):
        fit_memory([taken(8, 100), taken(8, 110)])


def test_a_probe_file_round_trips(tmp_path: Path) -> None:
    assert read_probe(tmp_path / FILE_NAME) is None
    assert write_probe(tmp_path / "new", PROBE) == tmp_path / "new" / FILE_NAME
    assert read_probe(tmp_path / "new" / FILE_NAME) == PROBE


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        ("{", "cannot be read"),
        ("[]", "schema_version None, expected 1"),
        ('{"schema_version": 2}', "schema_version 2, expected 1"),
        ('{"schema_version": 1, "proposal": null}', "base_model_digest: is required"),
        (json.dumps({**PROBE.model_dump(mode="json"), "memory_bytes": -1}), "memory_bytes"),
    ],
)
def test_an_unusable_file_is_reported_with_its_path_and_advice(tmp_path: Path, content: str, complaint: str) -> None:
    (tmp_path / FILE_NAME).write_text(content)
    with pytest.raises(ConfigError, match="run `raflora probe") as caught:
        read_probe(tmp_path / FILE_NAME)
    assert complaint in str(caught.value)
    assert str(tmp_path / FILE_NAME) in str(caught.value)


def test_speed_is_that_of_the_next_larger_measured_rank() -> None:
    speeds = [PROBE.examples_per_second(rank) for rank in (4, 8, 9, 32, 64)]
    assert speeds == [8.0, 8.0, 4.0, 2.0, 2.0]


def test_measurements_with_other_settings_do_not_affect_the_speed() -> None:
    small = taken(64, 1, micro_batch=1, seconds=1e-3)
    assert PROBE.model_copy(update={"measurements": (*MEASURED, small)}).examples_per_second(64) == 2.0


def test_rank_0_and_an_unset_micro_batch_use_the_proposal(tmp_path: Path) -> None:
    settled = apply_probe(worker(probed(tmp_path)), HANDSHAKE)
    assert (settled.config.rank, settled.config.batch_size) == (32, 4)
    assert settled.measured == MemoryMeasurement(100 * MIB, MIB, 4, "none")
    assert settled.examples_per_second == 2.0


def test_core_training_uses_the_global_rank_and_needs_a_probe_of_core_matrices(tmp_path: Path) -> None:
    cores = replace(HANDSHAKE, trains_core=True)
    without = apply_probe(worker(tmp_path), cores)
    assert (without.config.rank, without.config.batch_size, without.measured) == (64, None, None)
    assert apply_probe(worker(probed(tmp_path)), cores).measured is None, "LoRA factors were measured"
    found = apply_probe(worker(probed(tmp_path, trains_core=True)), cores)
    assert (found.config.rank, found.config.batch_size) == (64, 4)
    with pytest.raises(ConfigError, match="trains_core = True, and the federation says False"):
        apply_probe(worker(tmp_path), HANDSHAKE)


def test_an_explicit_rank_is_kept_and_the_measurements_are_still_sent(tmp_path: Path) -> None:
    settled = apply_probe(worker(probed(tmp_path), rank=8, batch_size=4), HANDSHAKE)
    assert (settled.config.rank, settled.config.batch_size) == (8, 4)
    assert settled.measured is not None
    assert settled.examples_per_second == 8.0


def test_the_micro_batch_never_exceeds_the_proposal(tmp_path: Path) -> None:
    settled = apply_probe(worker(probed(tmp_path, memory_batch=6), batch_size=6), HANDSHAKE)
    assert settled.config.batch_size == 4


def test_max_rank_overrides_the_proposal(tmp_path: Path) -> None:
    assert apply_probe(worker(probed(tmp_path), policy=SitePolicy(max_rank=4)), HANDSHAKE).config.rank == 4


def test_without_a_probe_a_rank_is_needed(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"no .*probe\.json; run `raflora probe --config \.\.\.` or set rank"):
        check_rank(worker(tmp_path))
    config = worker(tmp_path, rank=8)
    assert apply_probe(config, HANDSHAKE) == ResolvedConfig(config, None)


@pytest.mark.parametrize(("is_private", "warnings"), [(True, 0), (False, 1)])
def test_a_site_with_a_privacy_budget_is_warned_if_the_probe_ran_without_dp_sgd(
    tmp_path: Path, is_private: bool, warnings: int
) -> None:
    config = worker(probed(tmp_path, is_private=is_private), policy=SitePolicy(privacy=PrivacyPolicy(epsilon=8)))
    with capture_logs() as logs:
        assert apply_probe(config, HANDSHAKE).config.rank == PROPOSAL.lora_rank
    assert len(logs) == warnings


def test_an_evaluator_needs_no_probe_and_sends_no_measurements(tmp_path: Path) -> None:
    config = worker(probed(tmp_path), evaluator=True, data=DataConfig(test="test.jsonl"))
    assert apply_probe(config, HANDSHAKE) == ResolvedConfig(config, None)


_OTHER_SETTINGS: list[tuple[dict[str, Any], str]] = [
    ({"model": ModelConfig(path="base", quantization="4bit")}, "quantization = none, and the settings say 4bit"),
    ({"model": ModelConfig(path="base", gradient_checkpointing=True)}, "gradient_checkpointing = False"),
    ({"model": ModelConfig(path="base", dtype="bfloat16")}, "dtype = auto, and the settings say bfloat16"),
    ({"model": ModelConfig(path="base", device="cpu")}, "device = cuda:0, and the settings say cpu"),
    ({"data": DataConfig(train="a.jsonl", max_length=512)}, "max_length = 256, and the settings say 512"),
    ({"batch_size": 8}, "batch_size = 4, and the settings say 8"),
]


@pytest.mark.parametrize(("changes", "complaint"), _OTHER_SETTINGS)
def test_a_probe_of_other_settings_gives_no_rank_and_is_not_sent(
    tmp_path: Path, changes: dict[str, Any], complaint: str
) -> None:
    probed(tmp_path)
    with pytest.raises(ConfigError, match="or set rank") as caught:
        check_rank(worker(tmp_path, **changes))
    assert complaint in str(caught.value)
    with capture_logs() as logs:
        settled = apply_probe(worker(tmp_path, rank=8, **changes), HANDSHAKE)
    assert (settled.measured, settled.examples_per_second) == (None, 0.0)
    assert [complaint in entry["why"] for entry in logs] == [True]


def test_a_batch_size_that_was_set_during_the_probe_still_matches(tmp_path: Path) -> None:
    check_rank(worker(probed(tmp_path, memory_batch=6), batch_size=6))


@pytest.mark.parametrize(
    ("asked", "complaint"),
    [
        ({"target_modules": ("q_proj", "v_proj")}, "target_modules = ['q_proj'], and the federation says"),
        ({"modules_to_save": ("score",)}, "modules_to_save"),
        ({"task": "sequence-classification"}, "task = causal-lm"),
        ({"base_model_digest": "cd" * 32}, "base model = abababababab, and the federation says cdcdcdcdcdcd"),
    ],
)
def test_a_probe_for_another_federation_gives_no_rank(tmp_path: Path, asked: dict[str, Any], complaint: str) -> None:
    handshake = HandshakeResult(1, "other", ModelRequest(**{**vars(MODEL), **asked}), batch_size=16)
    probed(tmp_path)
    with pytest.raises(ConfigError) as caught:
        apply_probe(worker(tmp_path), handshake)
    assert complaint in str(caught.value)
    assert apply_probe(worker(tmp_path, rank=8), handshake).measured is None


def test_a_probe_with_less_dropout_than_the_federation_is_rejected(tmp_path: Path) -> None:
    handshake = HandshakeResult(1, "other", MODEL, batch_size=16, lora_dropout=0.1)
    with pytest.raises(ConfigError, match=r"lora_dropout = 0\.0, and the federation says 0\.1"):
        apply_probe(worker(probed(tmp_path)), handshake)


def test_a_probe_that_found_nothing_gives_no_rank(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="the last probe found nothing that fits"):
        check_rank(worker(probed(tmp_path, proposal=None)))
    assert apply_probe(worker(tmp_path, rank=8), HANDSHAKE).measured is None


_OTHER_MACHINES: list[tuple[dict[str, Any], str]] = [
    ({"base_model_digest": "cd" * 32}, "base model = abababababab, and this worker has loaded cdcdcdcdcdcd"),
    ({"device": "cpu"}, "device = cuda:0, and this worker runs on cpu"),
    ({"memory_bytes": 2000 * MIB}, "memory_bytes"),
]


@pytest.mark.parametrize(("changes", "complaint"), _OTHER_MACHINES)
def test_a_probe_of_another_base_model_or_device_is_not_sent(
    tmp_path: Path, changes: dict[str, Any], complaint: str
) -> None:
    probed(tmp_path)
    with pytest.raises(ConfigError) as caught:
        apply_probe(worker(tmp_path), HANDSHAKE).on(loaded(**changes))
    assert complaint in str(caught.value)
    own_rank = apply_probe(worker(tmp_path, rank=8), HANDSHAKE)
    with capture_logs() as logs:
        assert own_rank.on(loaded(**changes)).measured is None
    assert [complaint in entry["why"] for entry in logs] == [True]


def test_slightly_less_available_memory_counts_as_the_same_device(tmp_path: Path) -> None:
    settled = apply_probe(worker(probed(tmp_path)), HANDSHAKE)
    assert settled.on(loaded(device="cuda:1", memory_bytes=995 * MIB)) == settled


def test_a_rank_that_fits_with_muon_is_not_used_with_adamw(tmp_path: Path) -> None:
    muon = replace(HANDSHAKE, uses_adapter_muon=True)
    config = worker(probed(tmp_path), home="off")
    probe = apply_probe(config, muon).probe
    assert probe is not None
    write_probe(config.state_dir, probe.model_copy(update={"uses_adapter_muon": True}))
    assert apply_probe(config, muon).takes_proposal
    with pytest.raises(ConfigError, match=r"optimizer.*raflora probe"):
        apply_probe(config, HANDSHAKE)
    assert apply_probe(worker(tmp_path), muon).takes_proposal, "the local pass keeps Muon"
    write_probe(config.state_dir, probe.model_copy(update={"uses_adapter_muon": True, "task": "dpo"}))
    with pytest.raises(ConfigError, match=r"home.*raflora probe"):
        apply_probe(worker(tmp_path), replace(muon, model=replace(MODEL, task="dpo")))


def test_a_worker_takes_what_its_settings_leave_to_the_probe(tmp_path: Path) -> None:
    chosen = {"quantization": "4bit", "gradient_checkpointing": True, "offload": "blocks"}
    probed(tmp_path, proposal=PROPOSAL.model_copy(update=chosen))
    assert apply_probe(worker(tmp_path), HANDSHAKE).config.model.model_dump(include=set(chosen)) == chosen
    assert apply_probe(worker(tmp_path, rank=8), HANDSHAKE).config.model == ModelConfig(path="base")
    quantized = ModelConfig(path="base", quantization="4bit", gradient_checkpointing=True)
    assert apply_probe(worker(tmp_path, rank=8, model=quantized), HANDSHAKE).config.model.offload == "blocks"
    with pytest.raises(ConfigError, match="offload = blocks, and the settings say none"):
        check_rank(worker(tmp_path, model=ModelConfig(path="base", offload="none")))
