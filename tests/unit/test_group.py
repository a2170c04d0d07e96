"""Launching a process group, and the environment that its processes receive."""

from pathlib import Path

import pytest
from pydantic import ValidationError

from raflora.common.errors import ConfigError
from raflora.common.settings import environment_without_launcher, take_launch
from raflora.worker.config import LaunchConfig, WorkerConfig
from raflora.worker.distributed.launch import check_launch, group_command, group_environment


def test_a_single_process_cannot_shard_the_base_model() -> None:
    with pytest.raises(ConfigError, match=r"launch\.shard_base: sharding the base model needs more than one process"):
        check_launch(LaunchConfig(shard_base=True))
    check_launch(LaunchConfig(processes=2, shard_base=True))


def test_a_quantized_base_model_cannot_be_sharded() -> None:
    settings = {"model": {"path": "m", "quantization": "4bit"}, "data": {"train": "t"}}
    with pytest.raises(ValidationError, match="quantized weights cannot be sharded"):
        WorkerConfig.model_validate({**settings, "launch": {"processes": 2, "shard_base": True}})


def test_two_ways_to_launch_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"launch\.processes and launch\.command are both set"):
        check_launch(LaunchConfig(processes=2, command=("srun",)))


def test_a_missing_launcher_is_refused() -> None:
    with pytest.raises(ConfigError, match="no program 'no-such-launcher' is found on PATH"):
        check_launch(LaunchConfig(command=("no-such-launcher", "-n", "2")))


def test_a_custom_launcher_precedes_the_trainer_command() -> None:
    command = group_command(
        LaunchConfig(command=("env", "A=1")), ("python", "-m", "raflora.worker.trainer"), Path("/tmp/x")
    )
    assert command == ("env", "A=1", "python", "-m", "raflora.worker.trainer", "--socket", "/tmp/x")


def test_processes_on_one_machine_use_loopback_and_inherit_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFLORA__COORDINATOR__JOIN_TOKEN", "secret")
    monkeypatch.setenv("WORLD_SIZE", "8")
    environment = group_environment(LaunchConfig(processes=2))
    assert (environment["GLOO_SOCKET_IFNAME"], environment["NCCL_SOCKET_IFNAME"]) == ("lo", "lo")
    assert "RAFLORA__COORDINATOR__JOIN_TOKEN" not in environment
    assert "WORLD_SIZE" not in environment


def test_a_single_trainer_does_not_inherit_launcher_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "TORCHELASTIC_RUN_ID", "ACCELERATE_USE_FSDP"):
        monkeypatch.setenv(name, "1")
    monkeypatch.setenv("RANKED", "1")
    alone = environment_without_launcher()
    assert "RANKED" in alone
    assert not {"RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "TORCHELASTIC_RUN_ID", "ACCELERATE_USE_FSDP"} & {
        *alone
    }


@pytest.mark.parametrize(
    "said",
    [
        {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "1"},
        {"SLURM_PROCID": "3", "SLURM_NTASKS": "9", "SLURM_STEP_NUM_TASKS": "4", "SLURM_LOCALID": "1"},
        {"OMPI_COMM_WORLD_RANK": "3", "OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_RANK": "1"},
    ],
)
def test_the_variables_of_torchrun_srun_and_mpirun_are_read(said: dict[str, str]) -> None:
    environment = {**said, "MASTER_ADDR": "node-1", "MASTER_PORT": "29500", "HOME": "/home/ada"}
    launched = take_launch(environment)
    assert (launched.rank, launched.size, launched.local_rank) == (3, 4, 1)
    assert (launched.host, launched.port, launched.has_store) == ("node-1", 29500, False)
    assert not {"RANK", "WORLD_SIZE", "MASTER_ADDR", "OMPI_COMM_WORLD_RANK"} & {*environment}
    assert "HOME" in environment


@pytest.mark.parametrize(
    ("said", "is_sharded", "is_foreign"),
    [
        ({}, False, False),
        ({"ACCELERATE_USE_FSDP": "true", "FSDP_VERSION": "2"}, True, False),
        ({"ACCELERATE_USE_DEEPSPEED": "true"}, False, True),
    ],
)
def test_accelerate_variables_are_read_and_hidden_from_the_libraries(
    said: dict[str, str], is_sharded: bool, is_foreign: bool
) -> None:
    environment = {**said, "RANK": "0", "WORLD_SIZE": "2", "LOCAL_RANK": "0", "MASTER_ADDR": "x", "MASTER_PORT": "1"}
    launched = take_launch(environment)
    assert (launched.is_sharded, launched.is_foreign) == (is_sharded, is_foreign)
    assert not environment


def test_missing_or_invalid_launcher_variables_are_reported() -> None:
    with pytest.raises(ConfigError, match=r"none of the variables MASTER_ADDR is set.*export MASTER_ADDR"):
        take_launch({"RANK": "0", "WORLD_SIZE": "2", "LOCAL_RANK": "0"})
    with pytest.raises(ConfigError, match=r"not a number: .*'two'"):
        take_launch({"RANK": "0", "WORLD_SIZE": "two", "LOCAL_RANK": "0"})
