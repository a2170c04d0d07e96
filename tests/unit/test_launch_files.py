"""Accelerate and DeepSpeed config files: which settings are applied, ignored or rejected."""

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import yaml

from raflora.common.errors import ConfigError
from raflora.worker.agent.run import work
from raflora.worker.config import LaunchConfig, WorkerConfig
from raflora.worker.distributed.accelerate_file import apply_launch_options, read_launch_options
from raflora.worker.distributed.launch import check_launch, group_command
from raflora.worker.distributed.options import FullyShard, LaunchOptions, WrapPolicy, Zero3

SHARDED = {"distributed_type": "FSDP"}
DEEPSPEED = {"distributed_type": "DEEPSPEED"}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "accelerate.yaml"


def launched(path: Path, content: dict[str, Any], **more: Any) -> LaunchConfig:
    path.write_text(yaml.safe_dump(content))
    return LaunchConfig(accelerate_config=path, **more)


def asked(path: Path, content: dict[str, Any], **more: Any) -> LaunchOptions:
    return read_launch_options(launched(path, content, **more))


def fsdp(**said: Any) -> dict[str, Any]:
    return {**SHARDED, "fsdp_config": {f"fsdp_{key}": value for key, value in said.items()}}


def deepspeed(path: Path, own: dict[str, Any], **block: Any) -> dict[str, Any]:
    """Return an accelerate config that points to a DeepSpeed file with the content `own`."""
    file = path.with_suffix(".json")
    file.write_text(json.dumps(own))
    return {**DEEPSPEED, "deepspeed_config": {"deepspeed_config_file": str(file), **block}}


@pytest.mark.parametrize(
    ("said", "sharding"),
    [
        ({}, FullyShard()),
        ({"version": 2, "reshard_after_forward": True}, FullyShard()),
        ({"version": 2, "reshard_after_forward": "false"}, FullyShard(reshards=False)),
        ({"version": 1, "reshard_after_forward": "FULL_SHARD", "sharding_strategy": 1}, FullyShard()),
        ({"sharding_strategy": "SHARD_GRAD_OP"}, FullyShard(reshards=False)),
        ({"sharding_strategy": "NO_SHARD"}, None),
        ({"offload_params": True}, FullyShard(offloads=True)),
        ({"offload_params": "yes"}, FullyShard(offloads=True)),
        ({"offload_params": 0, "activation_checkpointing_offload": False}, FullyShard()),
        ({"ignored_modules": "model.norm"}, FullyShard(kept_whole="model.norm")),
        ({"auto_wrap_policy": "NO_WRAP"}, FullyShard(WrapPolicy("whole"))),
        (
            {"auto_wrap_policy": "SIZE_BASED_WRAP", "min_num_params": 9},
            FullyShard(WrapPolicy("size", min_num_params=9)),
        ),
        ({"auto_wrap_policy": "SIZE_BASED_WRAP", "min_num_params": "1e3"}, FullyShard(WrapPolicy("size", (), 1000))),
        ({"auto_wrap_policy": "TRANSFORMER_BASED_WRAP"}, FullyShard(WrapPolicy("classes"))),
        (
            {"auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "transformer_layer_cls_to_wrap": "A, B"},
            FullyShard(WrapPolicy("classes", classes=("A", "B"))),
        ),
    ],
)
def test_fsdp_settings_are_parsed(path: Path, said: dict[str, Any], sharding: FullyShard | None) -> None:
    assert asked(path, fsdp(**said)).sharding == sharding


@pytest.mark.parametrize(("strategy", "reshards"), [("HYBRID_SHARD", True), ("HYBRID_SHARD_ZERO2", False), (5, False)])
def test_hybrid_sharding_replicates_the_base_model_on_each_machine(
    path: Path, strategy: object, reshards: bool
) -> None:
    content = {**fsdp(sharding_strategy=strategy), "num_machines": 2, "num_processes": 8}
    assert asked(path, content).sharding == FullyShard(reshards=reshards, machines=2)


def test_unused_and_unknown_keys_are_reported_separately(path: Path) -> None:
    found = asked(path, fsdp(state_dict_type="SHARDED_STATE_DICT", use_orig_params=True, ofload_params=True))
    assert found.unused == ("fsdp_state_dict_type", "fsdp_use_orig_params")
    assert found.unknown == ("fsdp_ofload_params",)


def test_null_values_are_treated_as_unset(path: Path) -> None:
    null = {"fsdp_offload_params": None, "fsdp_state_dict_type": None}
    assert asked(path, {**SHARDED, "num_machines": None, "fsdp_config": null}) == LaunchOptions(FullyShard())
    own = {"bf16": None, "bfloat16": {"enabled": True}, "gradient_clipping": None, "zero_optimization": {"stage": None}}
    assert asked(path, deepspeed(path, own)) == LaunchOptions(dtype="bfloat16")


def test_newer_accelerate_sections_are_accepted_if_they_change_nothing(path: Path) -> None:
    sizes = {"parallelism_config_tp_size": 1, "parallelism_config_dp_shard_size": 8, "parallelism_config_cp_size": 1}
    found = asked(path, {**SHARDED, "parallelism_config": sizes, "dynamo_config": {"dynamo_backend": "INDUCTOR"}})
    assert found == LaunchOptions(FullyShard(), unused=("dynamo_config",))
    assert asked(path, {**SHARDED, "parallelism_config": {}, "dynamo_config": {}}) == LaunchOptions(FullyShard())


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ({"distributed_type": "MEGATRON_LM"}, "'MULTI_GPU', 'FSDP' or 'DEEPSPEED', found 'MEGATRON_LM'"),
        ({"distributed_type": "NO"}, "asks for one process"),
        ({"distributed_type": False}, "asks for one process"),  # YAML parses an unquoted NO as false
        (
            {**SHARDED, "parallelism_config": {"parallelism_config_tp_size": 2}},
            "config sets .*tp_size; only",
        ),
        (
            {**SHARDED, "parallelism_config": {"parallelism_config_dp_replicate_size": 2}},
            "replicate_size; .* HYBRID",
        ),
        ({**SHARDED, "mixed_precision": "fp8"}, "mixed_precision: .* 'no', 'bf16' or 'fp16', found 'fp8'"),
        ({**SHARDED, "num_processes": "two"}, "num_processes: .* valid integer, found 'two'"),
        (
            {"distributed_type": "MULTI_GPU", "num_processes": 0},
            "num_processes: .* greater than or equal to 1, found 0",
        ),
        (fsdp(offload_params="yes please"), "fsdp_offload_params: .* valid boolean, .*found 'yes please'"),
        (fsdp(sharding_strategy="SOME"), "fsdp_sharding_strategy: .* 'FULL_SHARD', .*, found 'SOME'"),
        (fsdp(sharding_strategy="FULL_SHARD", reshard_after_forward=False), "contradict each other"),
        (fsdp(sharding_strategy="NO_SHARD", offload_params=True), "NO_SHARD does not shard the model"),
        (fsdp(activation_checkpointing_offload=True), "fsdp_activation_checkpointing_offload is true"),
        (fsdp(activation_checkpointing_offload="on"), "fsdp_activation_checkpointing_offload is true"),
        (fsdp(auto_wrap_policy="SIZE_BASED_WRAP"), "SIZE_BASED_WRAP needs fsdp_min_num_params"),
        (fsdp(auto_wrap_policy="BY_HAND"), "fsdp_auto_wrap_policy: .* 'SIZE_BASED_WRAP', .*, found 'BY_HAND'"),
        (
            {**fsdp(sharding_strategy="HYBRID_SHARD"), "num_machines": 2, "num_processes": 3},
            "the same number of processes on each machine",
        ),
        ({**DEEPSPEED, "num_machines": 2, "deepspeed_config": {"deepspeed_multinode_launcher": "pdsh"}}, "launch.comm"),
        ({**DEEPSPEED, "deepspeed_config": {"zero_stag": 3}}, r"yaml: zero_stag: .* did you mean zero_stage\?"),
        (
            {**DEEPSPEED, "deepspeed_config": {"zero_stage": 4}},
            "zero_optimization.stage: .* less than or equal to 3, found 4",
        ),
        ({**DEEPSPEED, "deepspeed_config": {"zero_stage": 2, "offload_param_device": "cpu"}}, "only stage 3 offloads"),
        ([1], "contains no accelerate settings"),
    ],
)
def test_invalid_settings_are_rejected_with_advice(path: Path, content: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        asked(path, content)


def test_a_missing_or_malformed_file_is_rejected(path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no such file; `accelerate config --config_file"):
        read_launch_options(LaunchConfig(accelerate_config=path))
    path.write_text("a: [")
    with pytest.raises(ConfigError, match="cannot be read"):
        check_launch(LaunchConfig(accelerate_config=path))


def test_shard_base_conflicts_with_no_shard(path: Path) -> None:
    assert asked(path, {"distributed_type": "MULTI_GPU"}, shard_base=True).sharding == FullyShard()
    with pytest.raises(ConfigError, match=r"does not shard the base model.* launch\.shard_base"):
        asked(path, fsdp(sharding_strategy="NO_SHARD"), shard_base=True)


def test_accelerate_is_only_used_to_start_processes(path: Path) -> None:
    command = group_command(launched(path, {**SHARDED, "num_processes": 2}), ("python",), Path("/tmp/x"))
    assert command[4:] == ("--config_file", str(path), "--multi_gpu", "--no_python", "python", "--socket", "/tmp/x")


def test_a_tilde_in_the_config_path_is_expanded_for_accelerate(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(path.parent))
    launched(path, {"distributed_type": "MULTI_GPU"})
    command = group_command(LaunchConfig(accelerate_config=Path("~") / path.name), ("python",), Path("/tmp/x"))
    assert command[5] == str(path)


def test_both_ways_to_write_stage_3_mean_the_same(path: Path) -> None:
    block = {
        "zero_stage": 3,
        "offload_param_device": "nvme",
        "offload_param_nvme_path": "/fast",
        "offload_optimizer_device": "cpu",
        "gradient_clipping": 0.5,
        "zero3_init_flag": True,
    }
    own = {
        "zero_optimization": {
            "stage": 3,
            "offload_param": {"device": "nvme", "nvme_path": "/fast"},
            "offload_optimizer": {"device": "cpu"},
        },
        "gradient_clipping": 0.5,
    }
    short = asked(path, {**DEEPSPEED, "deepspeed_config": block})
    assert short == asked(path, deepspeed(path, own, zero3_init_flag=True))
    assert short.sharding == Zero3({"offload_param": {"device": "nvme", "nvme_path": "/fast"}})
    assert (short.zero_stage, short.offloads_optimizer, short.federations) == (3, True, {"gradient_clipping": 0.5})


def test_a_block_without_a_stage_uses_the_accelerate_default(path: Path) -> None:
    found = asked(path, {**DEEPSPEED, "deepspeed_config": {"gradient_clipping": 1.0}})
    assert (found.zero_stage, found.sharding) == (2, None)


@pytest.mark.skipif(find_spec("deepspeed") is not None, reason="DeepSpeed is installed")
def test_stage_3_needs_deepspeed(path: Path) -> None:
    launch = launched(path, {**DEEPSPEED, "deepspeed_config": {"zero_stage": 3}})
    with pytest.raises(ConfigError, match=r"it is not installed: pip install .raflora\[deepspeed\]"):
        check_launch(launch)
    check_launch(launched(path, {**DEEPSPEED, "deepspeed_config": {"zero_stage": 2}}))


def test_auto_values_are_left_unset_and_the_federation_controls_training_settings(path: Path) -> None:
    own = {
        "zero_optimization": {"stage": 1, "reduce_bucket_size": "auto"},
        "bf16": {"enabled": "auto"},
        "optimizer": {"type": "AdamW", "params": {"lr": "auto"}},
        "scheduler": {"type": "WarmupDecayLR", "params": {"warmup_num_steps": "auto"}},
        "train_batch_size": "auto",
        "gradient_accumulation_steps": 4,
        "steps_per_print": 10,
        "novelty": {},
    }
    found = asked(path, deepspeed(path, own))
    assert (found.sharding, found.zero_stage, found.dtype, found.batch_size) == (None, 1, "", None)
    assert found.federations == {"gradient_accumulation_steps": 4, "scheduler": own["scheduler"]}
    assert found.unused == ("steps_per_print", "zero_optimization.reduce_bucket_size")
    assert found.unknown == ("novelty",)


@pytest.mark.parametrize(
    ("own", "said"),
    [
        ({"zero_optimisation": {}}, r"json: zero_optimisation: there is no such key; did you mean zero_optimization\?"),
        ({"data_efficiency": {"seed": 1}}, "data_efficiency: training would differ"),
        ({"compression_training": {"weight_quantization": {}}}, "compression_training: training would differ"),
        (
            {"zero_optimization": {"stage": 3, "mics_shard_size": 4}},
            "mics_shard_size: only plain ZeRO stage 3 sharding",
        ),
        ({"bf16": {"enabled": True}, "fp16": {"enabled": True}}, "bf16 and fp16 are both enabled"),
        (
            {"zero_optimization": 3},
            r"accelerate\.json: zero_optimization: .* a valid dictionary, found 3",
        ),  # the error names the DeepSpeed file
        ({"zero_optimization": {"stage": "3"}}, "zero_optimization.stage: .* valid integer, found '3'"),
        (
            {"train_micro_batch_size_per_gpu": 0},
            "train_micro_batch_size_per_gpu: .* greater than or equal to 1, found 0",
        ),
    ],
)
def test_invalid_or_unsupported_deepspeed_settings_are_rejected(path: Path, own: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        asked(path, deepspeed(path, own))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_both_files_are_read_in_windows_encodings(path: Path, encoding: str) -> None:
    launch = launched(path, deepspeed(path, {"zero_optimization": {"stage": 2}}))
    before = read_launch_options(launch)
    for file in (path, path.with_suffix(".json")):
        file.write_text(file.read_text(), encoding=encoding)
    assert read_launch_options(launch) == before


def test_a_deepspeed_file_cannot_be_combined_with_inline_settings(path: Path) -> None:
    content = deepspeed(path, {"zero_optimization": {"stage": 2}}, zero_stage=3)
    with pytest.raises(ConfigError, match="names a DeepSpeed file and also sets zero_stage"):
        asked(path, content)


def worker(path: Path, content: dict[str, Any], *, batch_size: int | None = None, **model: Any) -> WorkerConfig:
    settings = {"model": {"path": "m", **model}, "data": {"train": "t"}, "batch_size": batch_size, "rank": 4}
    return WorkerConfig.model_validate({**settings, "launch": launched(path, content)})


def test_a_launch_file_fills_in_settings_that_worker_toml_leaves_unset(path: Path) -> None:
    content = {**fsdp(activation_checkpointing=True), "mixed_precision": "bf16"}
    config, _ = apply_launch_options(worker(path, content))
    assert (config.model.dtype, config.model.gradient_checkpointing) == ("bfloat16", True)
    content = deepspeed(path, {"fp16": {"enabled": True}, "train_micro_batch_size_per_gpu": 2})
    config, _ = apply_launch_options(worker(path, content, dtype="float16"))
    assert (config.model.dtype, config.batch_size) == ("float16", 2)
    config, _ = apply_launch_options(worker(path, {**SHARDED, "mixed_precision": "fp16"}, gradient_checkpointing=True))
    assert (config.model.dtype, config.model.gradient_checkpointing) == ("float16", True)


def test_settings_that_neither_file_sets_are_left_to_the_probe(path: Path) -> None:
    config, found = apply_launch_options(worker(path, {"distributed_type": "MULTI_GPU", "num_processes": 4}))
    assert (config.model.model_fields_set, found.processes) == ({"path"}, 4)


def test_a_contradiction_names_both_values(path: Path) -> None:
    with pytest.raises(ConfigError, match=r'model.dtype is "float32", but .* asks for bfloat16'):
        apply_launch_options(worker(path, {**SHARDED, "mixed_precision": "bf16"}, dtype="float32"))
    with pytest.raises(ConfigError, match=r"batch_size is 3, but .* has train_micro_batch_size_per_gpu 2"):
        apply_launch_options(worker(path, deepspeed(path, {"train_micro_batch_size_per_gpu": 2}), batch_size=3))
    with pytest.raises(ConfigError, match='quantization = "4bit": quantized weights cannot be sharded'):
        apply_launch_options(worker(path, SHARDED, quantization="4bit"))
    with pytest.raises(ConfigError, match="mixed_precision is fp16, but its DeepSpeed settings ask for bfloat16"):
        apply_launch_options(worker(path, {**deepspeed(path, {"bf16": {"enabled": True}}), "mixed_precision": "fp16"}))


@pytest.mark.timeout(60)  # without the check, the worker would wait for a coordinator
async def test_a_worker_rejects_a_contradiction_before_it_connects(path: Path) -> None:
    config = worker(path, {**SHARDED, "mixed_precision": "bf16"}, dtype="float32")
    with pytest.raises(ConfigError, match="asks for bfloat16"):
        await work(config.model_copy(update={"state_dir": path.parent / "state"}))
