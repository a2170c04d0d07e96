"""The local checks of `raflora doctor`: certificates, disks, models, devices and a coordinator's folder."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from coordinators import settings_of
from doctors_cases import identity, listening
from huggingface_hub import constants
from identities import Identities

from raflora.cli.diagnosis.checks import Check, Verdict, warning, worst
from raflora.cli.diagnosis.coordinator import check_coordinator
from raflora.cli.diagnosis.machine import check_data, check_device, check_disk, check_group, check_model, check_private
from raflora.cli.diagnosis.network import check_certificate_files, check_identity, check_join_token
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import Tls
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.stores.lock import lock_state_folder
from raflora.worker.config import DataConfig, LaunchConfig, ModelConfig, WorkerConfig


@pytest.fixture
def identities(tmp_path: Path) -> Identities:
    return Identities(tmp_path / "authority")


# --- certificates


def test_a_certificate_is_checked_against_its_validity_period(identities: Identities, tmp_path: Path) -> None:
    folder = identity(tmp_path / "identity", identities.worker("clinic-a"))
    now = time.time()
    verdicts = [
        [check.verdict for check in check_identity(folder, now + days * DAY_SECONDS)] for days in (0, 25, 31, -1)
    ]
    assert verdicts == [[Verdict.OK], [Verdict.WARNING], [Verdict.FAILED], [Verdict.FAILED]]


def test_a_key_that_others_can_read_is_named(identities: Identities, tmp_path: Path) -> None:
    folder = identity(tmp_path / "identity", identities.worker("clinic-a"))
    (folder.path / "key.pem").chmod(0o644)
    found = list(check_identity(folder, time.time()))[-1]
    assert (found.verdict, "has mode 644" in found.found) == (Verdict.FAILED, True)
    assert found.advice == f"chmod 600 {folder.path / 'key.pem'}"


def test_a_token_is_read_without_being_used(identities: Identities) -> None:
    token = identities.invite("clinic-a")
    good = check_join_token(token, time.time())
    assert (good.verdict, good.advice) == (
        Verdict.WARNING,
        "whether it is used up can be checked only by starting the worker",
    )
    late = check_join_token(token, time.time() + 8 * DAY_SECONDS)
    assert (late.verdict, "raflora site add clinic-a --again" in late.advice) == (Verdict.FAILED, True)


def test_certificate_files_from_a_custom_ca_are_checked(identities: Identities, tmp_path: Path) -> None:
    folder = identity(tmp_path / "identity", identities.worker("clinic-a"))
    now = time.time()
    for days, verdict in ((0, Verdict.OK), (25, Verdict.WARNING), (31, Verdict.FAILED)):
        assert next(check_certificate_files(folder.tls, now + days * DAY_SECONDS)).verdict is verdict
    missing = Tls(tmp_path / "none.pem")
    assert "none.pem" in next(check_certificate_files(missing, now)).found


# --- the machine


def only(checks: Iterator[Check]) -> Check:
    (check,) = checks
    return check


def test_a_writable_folder_passes_and_is_left_unchanged(tmp_path: Path) -> None:
    assert only(check_disk("state_dir", tmp_path)).verdict in {Verdict.OK, Verdict.WARNING}
    assert only(check_disk("state_dir", tmp_path / "not" / "there")).verdict in {Verdict.OK, Verdict.WARNING}
    assert list(tmp_path.iterdir()) == []


def test_a_network_file_system_is_warned_of(tmp_path: Path) -> None:
    mounts = f"22 1 0:20 / / rw - ext4 /dev/sda1 rw\n30 22 0:40 / {tmp_path} rw - nfs4 server:/export rw\n"
    found = only(check_disk("state_dir", tmp_path, mounts))
    assert (found.verdict, "on a network file system (nfs4)" in found.found) == (Verdict.WARNING, True)


def test_a_file_in_the_place_of_a_folder(tmp_path: Path) -> None:
    (tmp_path / "state").touch()
    assert "is a file, not a folder" in only(check_disk("state_dir", tmp_path / "state" / "deeper")).found


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "small"
    folder.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(folder)], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip("may not mount a small file system")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


def test_a_disk_that_is_full(small_disk: Path) -> None:
    with pytest.raises(OSError, match="No space left"):
        (small_disk / "ballast").write_bytes(b"\0" * 100_000)
    found = only(check_disk("state_dir", small_disk))
    assert (found.verdict, found.found) == (Verdict.FAILED, f"{small_disk}: the disk is full")


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_an_unwritable_folder_is_reported(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    assert "is not writable by this user" in only(check_disk("state_dir", tmp_path / "state")).found


def test_an_incomplete_model_folder_names_the_missing_file(tmp_path: Path) -> None:
    assert "no such folder" in check_model(ModelConfig(path=str(tmp_path / "none"))).found
    (tmp_path / "config.json").write_text("{}")
    assert "model.safetensors: No such file" in check_model(ModelConfig(path=str(tmp_path))).found
    index = tmp_path / "model.safetensors.index.json"
    index.write_text("[]")
    assert check_model(ModelConfig(path=str(tmp_path))).verdict is Verdict.FAILED
    index.write_text(json.dumps({"weight_map": {"a": "model-1.safetensors"}}))
    assert "model-1.safetensors: No such file" in check_model(ModelConfig(path=str(tmp_path))).found
    (tmp_path / "model-1.safetensors").write_bytes(b"12345678")
    assert check_model(ModelConfig(path=str(tmp_path))).verdict is Verdict.OK
    assert "downloaded from the Hub" in check_model(ModelConfig(path="distilbert/distilbert-base-uncased")).found


def test_a_path_that_cannot_be_a_hub_id_is_a_missing_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for path in ("a/b/c", "./model", "/models", "~/none"):
        found = check_model(ModelConfig(path=path))
        assert (found.verdict, "there is no such folder" in found.found) == (Verdict.FAILED, True), path


def test_a_name_that_may_be_a_mistyped_path_or_a_hub_id_is_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`openai/gsm8k` is still a Hub ID when there is a local copy of `openai/gpt2`."""
    (tmp_path / "openai" / "gpt2").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    for found in (check_model(ModelConfig(path="openai/gsm8k")), only(check_data(DataConfig(train="openai/gsm8k")))):
        assert found.verdict is Verdict.WARNING
        assert f"{tmp_path}/openai/gsm8k: there is no such" in found.found
        assert "treated as a Hub" in found.found


def test_offline_a_hub_id_must_be_in_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.chdir(tmp_path)
    config = ModelConfig(path="modles/phi", offline=True)
    found = check_model(config)
    assert (found.verdict, "not in the local Hub cache" in found.found) == (Verdict.FAILED, True)
    assert f"there is no modles/phi in {tmp_path}, and a hub id is ORGANIZATION/NAME" in found.advice
    for impossible in ("models--modles--phi", "modles/phi.git"):
        assert check_model(ModelConfig(path=impossible, offline=True)).verdict is Verdict.FAILED, impossible
    repository = tmp_path / "hub" / "models--modles--phi"
    for name, content in (("refs/main", "a" * 40), (f"snapshots/{'a' * 40}/config.json", "{}")):
        (repository / name).parent.mkdir(parents=True)
        (repository / name).write_text(content)
    assert check_model(config).verdict is Verdict.OK


def test_missing_or_empty_data_is_reported(tmp_path: Path) -> None:
    train = tmp_path / "train.jsonl"
    empty = tmp_path / "test.csv"
    train.write_text("{}\n")
    empty.touch()
    good, bad = check_data(DataConfig(train=str(train), test=str(empty)))
    assert (good.verdict, bad.verdict, bad.name) == (Verdict.OK, Verdict.FAILED, "data.test")
    assert "No such file" in only(check_data(DataConfig(train=str(tmp_path / "none.jsonl")))).found
    assert "no file matches" in only(check_data(DataConfig(train=str(tmp_path / "*.parquet")))).found
    assert "a Hub dataset ID" in only(check_data(DataConfig(train="stanfordnlp/imdb"))).found
    mistyped = only(check_data(DataConfig(train=str(tmp_path / "trian"))))
    assert (mistyped.verdict, mistyped.found) == (Verdict.FAILED, f"{tmp_path}/trian: there is no such file or folder")


@pytest.mark.parametrize(
    ("header", "named", "verdict", "said"),
    [
        ("text,label", {}, Verdict.OK, "columns text, label"),
        (
            "review,stars",
            {},
            Verdict.FAILED,
            "the columns are review, stars, and none is called 'text' (data.text_column)",
        ),
        ("review,stars", {"text_column": "revue"}, Verdict.FAILED, "none is called 'revue' (data.text_column)"),
        ("review,stars", {"text_column": "review"}, Verdict.OK, "columns review, stars"),
        ("prompt,answer", {"text_column": "revue"}, Verdict.WARNING, "none is called 'revue' (data.text_column)"),
        ("text,patient", {"group_column": "subject"}, Verdict.FAILED, "none is called 'subject'"),
        ("text,patient", {"group_column": "Patient"}, Verdict.OK, "columns text, Patient"),
    ],
)
def test_a_file_without_the_named_columns_lists_those_it_has(
    header: str, named: dict[str, str], verdict: Verdict, said: str, tmp_path: Path
) -> None:
    table = tmp_path / "train.csv"
    lines = tmp_path / "train.jsonl"
    table.write_text(f"{header}\nfine,5\n")
    lines.write_text(json.dumps(dict.fromkeys(header.split(","), "x")) + "\n")
    semicolons = tmp_path / "semicolons.csv"
    semicolons.write_text(table.read_text().replace(",", ";"))
    for path in (table, lines, semicolons):
        found = only(check_data(DataConfig(train=str(path), **named)))  # type: ignore[arg-type]
        assert (found.verdict, said in found.found) == (verdict, True), found


@pytest.mark.parametrize(
    ("content", "verdict", "said"),
    [
        ('sep=;\n"id\n(ward)";Text;label\n1;fine;5\n', Verdict.OK, "columns id\n(ward), text, label"),
        ("Ward;7\ntext;label\nfine;5\n", Verdict.OK, "columns text, label"),
        ("Ward;7\nfine;5\n", Verdict.FAILED, "the columns are Ward, 7, and none is called"),
        ("PK\x03\x04", Verdict.FAILED, "an Excel workbook"),
        ('text,label\n"fine" day,5\n', Verdict.FAILED, "line 2: not CSV"),
    ],
)
def test_the_check_before_a_start_reads_as_the_trainer_does(
    tmp_path: Path, content: str, verdict: Verdict, said: str
) -> None:
    (tmp_path / "train.csv").write_text(content)
    found = only(check_data(DataConfig(train=str(tmp_path / "train.csv"))))
    assert (found.verdict, said in found.found) == (verdict, True), found


def python_that_says(folder: Path, words: str) -> str:
    program = folder / "python"
    program.write_text(f"#!/bin/sh\n{words}\n")
    program.chmod(0o755)
    return str(program)


def test_the_device_is_checked_in_a_subprocess(tmp_path: Path) -> None:
    assert check_device(ModelConfig(path="m", device="cpu")).verdict is Verdict.OK
    broken = check_device(ModelConfig(path="m"), python_that_says(tmp_path, "exit 1"))
    assert (broken.verdict, broken.found) == (Verdict.FAILED, "torch cannot be imported")
    two = python_that_says(tmp_path, "echo 2.13.0+cu130 True 2")
    assert check_device(ModelConfig(path="m"), two).verdict is Verdict.OK
    assert check_device(ModelConfig(path="m", device="cuda:2"), two).verdict is Verdict.FAILED
    none = python_that_says(tmp_path, "echo 2.13.0+cpu False 0")
    assert check_device(ModelConfig(path="m", device="cuda"), none).verdict is Verdict.FAILED


@pytest.mark.parametrize("ending", ["echo CUDA error: no kernel image is available", "kill -SEGV $$"])
def test_a_gpu_that_cannot_compute_gets_the_install_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    answers = (
        'case "$1" in *compute_cap) echo 6.1;; *driver_version) echo 580.65.06;; *) echo GTX 1080, 8192 MiB;; esac'
    )
    Path(python_that_says(tmp_path, answers)).rename(tmp_path / "nvidia-smi")
    monkeypatch.setenv("PATH", str(tmp_path))
    found = check_device(
        ModelConfig(path="m"), python_that_says(tmp_path, f"echo 2.13.0+cu130 True 1; echo cuda; {ending}")
    )
    assert (found.verdict, "GTX 1080" in found.found) == (Verdict.FAILED, True)
    assert found.advice.endswith("--index-url https://download.pytorch.org/whl/cu126")


def test_a_jetson_with_an_old_jetpack_is_named(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/nv_tegra_release").write_text("# R36 (release), REVISION: 4.3, BOARD: generic, EABI: aarch64\n")
    found = check_device(ModelConfig(path="m"), python_that_says(tmp_path, "echo 2.13.0+cu130 False 0"), tmp_path)
    assert (found.verdict, "JetPack 7.2" in found.advice) == (Verdict.FAILED, True)


def test_multi_gpu_launch_settings_are_checked(tmp_path: Path) -> None:
    site = WorkerConfig(model=ModelConfig(path="m", dtype="float32"), data=DataConfig(train="t"))

    def launched(**launch: object) -> Check:
        return check_group(site.model_copy(update={"launch": LaunchConfig.model_validate(launch)}))

    assert launched(processes=2).verdict is Verdict.OK
    assert "sharded" in launched(processes=2, shard_base=True).found
    found = launched(accelerate_config=tmp_path / "none.yaml")
    assert (found.verdict, "there is no such file" in found.found) == (Verdict.FAILED, True)
    file = tmp_path / "accelerate.yaml"
    file.write_text("distributed_type: FSDP\nmixed_precision: bf16\n")
    found = launched(accelerate_config=file)
    assert (found.verdict, 'model.dtype is "float32"' in found.found) == (Verdict.FAILED, True)
    file.write_text("distributed_type: DEEPSPEED\n")  # accelerate's own default is stage 2
    found = launched(accelerate_config=file)
    assert (found.verdict, "the full base model in each process (DeepSpeed stage 2)" in found.found) == (
        Verdict.OK,
        True,
    )
    file.write_text("distributed_type: FSDP\nfsdp_config: {fsdp_wrap_polcy: NO_WRAP}\n")
    found = launched(accelerate_config=file)
    assert (found.verdict, "unknown keys: fsdp_wrap_polcy" in found.found) == (Verdict.WARNING, True)


def test_a_secret_that_others_can_read_is_reported(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (found,) = check_private("authority", {"it": tmp_path, "what is not there": tmp_path / "none"}, warning)
    assert (found.verdict, found.advice) == (Verdict.WARNING, f"chmod 700 {tmp_path}")


# --- a coordinator's machine


def coordinator_checks(folder: Path, **changes: Any) -> dict[str, Check]:
    config = CoordinatorConfig.model_validate(settings_of(folder / "federation", **changes))
    return {check.name: check for check in check_coordinator(config, time.time())}


def test_a_coordinator_that_could_start(identities: Identities, tmp_path: Path) -> None:
    checks = coordinator_checks(tmp_path, server__identity=identities.settings())
    assert worst(checks.values()) in {Verdict.OK, Verdict.WARNING}
    assert checks["authority"].found.startswith("raflora authority of tests, valid until ")
    assert not (tmp_path / "federation" / "state").exists()


@pytest.mark.parametrize(("sites", "verdict"), [(2, Verdict.WARNING), (3, Verdict.OK)])
def test_too_few_sites_for_a_round_or_for_secure_aggregation_are_reported(
    identities: Identities, tmp_path: Path, sites: int, verdict: Verdict
) -> None:
    for number in range(sites):
        identities.joining(f"clinic-{number}")
    settings = identities.settings()
    changes = {"aggregation__method": "raflora-factors", "aggregation__masked": True, "rounds__min_clients": 3}
    checks = coordinator_checks(tmp_path, server__identity=settings, **changes)
    assert (checks["sites"].verdict, checks["masked sums"].verdict) == (verdict, verdict)
    assert checks["sites"].found.startswith(f"{sites} sites with {sites} workers admitted")
    (Path(settings["folder"]) / "sites" / "clinic-0.json").write_text("{broken")
    assert coordinator_checks(tmp_path, server__identity=settings)["sites"].verdict is Verdict.FAILED


def test_a_port_that_is_taken_by_another_program(tmp_path: Path) -> None:
    with listening(b"") as address:
        found = coordinator_checks(tmp_path, server__listen=address)["port"]
        assert found.verdict is Verdict.FAILED
        with lock_state_folder(tmp_path / "federation" / "state"):
            checks = coordinator_checks(tmp_path, server__listen=address)
    assert checks["port"].found == f"{address} is in use by the running coordinator"
    assert checks["lock"].found == f"a coordinator is running on this state_dir (process {os.getpid()})"


def test_the_spec_is_read_before_a_start_needs_it(tmp_path: Path) -> None:
    spec = tmp_path / "spec.json"
    spec.write_text("{")
    found = coordinator_checks(tmp_path, adapter__spec=str(spec))["adapter.spec"]
    assert (found.verdict, "is not a file written by `raflora spec`" in found.found) == (Verdict.FAILED, True)
    modules = [{"name": "query", "out_features": 16, "in_features": 12}]
    spec.write_text(json.dumps({"base_model_digest": "a" * 64, "modules": modules, "tensors": []}))
    assert coordinator_checks(tmp_path, adapter__spec=str(spec))["adapter.spec"].verdict is Verdict.OK
    narrow = coordinator_checks(tmp_path, adapter__spec=str(spec), adapter__global_rank=13)["adapter.spec"]
    assert "at most rank 12 fits" in narrow.found
    spec.unlink()
    state = tmp_path / "federation" / "state"
    state.mkdir(parents=True)
    (state / "journal.sqlite").touch()
    gone = coordinator_checks(tmp_path, adapter__spec=str(spec))["adapter.spec"]
    assert (gone.verdict, str(spec) in gone.found) == (Verdict.WARNING, True), "not needed after initialization"


def test_a_damaged_journal_is_named(tmp_path: Path) -> None:
    state = tmp_path / "federation" / "state"
    state.mkdir(parents=True)
    (state / "journal.sqlite").write_bytes(b"this is no database" * 100)
    assert coordinator_checks(tmp_path)["journal"].verdict is Verdict.FAILED


def test_a_ca_folder_that_is_exposed_or_missing_is_reported(identities: Identities, tmp_path: Path) -> None:
    identities.folder.chmod(0o755)
    assert coordinator_checks(tmp_path, server__identity=identities.settings())["authority"].verdict is Verdict.FAILED
    missing = coordinator_checks(tmp_path, server__identity={"folder": str(tmp_path / "none")})
    assert "raflora init" in missing["security"].found


def test_listening_publicly_without_tls_is_reported(tmp_path: Path) -> None:
    assert coordinator_checks(tmp_path, server__listen="0.0.0.0:0")["security"].verdict is Verdict.FAILED
    warned = coordinator_checks(tmp_path, server__listen="0.0.0.0:0", server__insecure=True)["security"]
    assert warned.verdict is Verdict.WARNING
