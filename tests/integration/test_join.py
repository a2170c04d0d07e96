"""Joining with a token and a data file: prompts, output, written settings and errors, with real TLS and files."""

import os
import pty
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import redirect_stdout
from pathlib import Path

import pytest
from identities import Identities, serving
from joining_sites import federation, token_at

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.support.roles import settings_of
from raflora.common.auth.join_token import JoinToken, parse_join_token
from raflora.common.errors import BadJoinToken, ConfigError
from raflora.coordinator.identity.registry import Registry
from raflora.worker.agent.enrollment import admit, handshake_by_token
from raflora.worker.agent.profiling.measurement import check_rank, read_probe
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import WorkerConfig

NOTES = "id;note;urgent\n1;Chest pain since noon;yes\n2;Asks for a copy of a letter;No\n"


@pytest.fixture
async def token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """A join token of a running federation. The working directory holds the site's notes."""
    identities = Identities(tmp_path / "authority")
    (tmp_path / "site").mkdir()
    monkeypatch.chdir(tmp_path / "site")
    write_notes(NOTES)
    config = federation(tmp_path, identities, model__labels=["no", "yes", "perhaps"])
    async with serving(config) as address:
        yield token_at(identities, address)


def write_notes(text: str, name: str = "notes.csv") -> None:
    Path(name).write_text(text)


def is_written() -> bool:
    return Path("clinic-a.toml").exists()


def joining(token: str, **changes: object) -> JoinOptions:
    given = {"join": token, "data": Path("notes.csv"), "model": "/models/tiny", "rank": 8, "yes": True}
    return JoinOptions(**given | changes)  # type: ignore[arg-type]


@pytest.mark.search
@pytest.mark.torch
async def test_a_cpu_site_measures_its_rank_and_gets_the_global_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tiny_models import save_bert  # noqa: PLC0415 - it imports torch

    monkeypatch.chdir(tmp_path)
    write_notes("note,urgent\n" + "".join(f"good film {n},yes\nbad book {n},no\n" for n in range(20)))
    identities = Identities(tmp_path / "authority")
    config = federation(tmp_path, identities, model__labels=["no", "yes"], adapter__global_rank=16)
    layers = config.adapter.model_copy(update={"target_modules": ("query",), "modules_to_save": ("classifier",)})
    async with serving(config.model_copy(update={"adapter": layers})) as address:
        options = joining(token_at(identities, address), rank=0, model=str(save_bert(tmp_path / "bert")))
        settings = settings_of(WorkerConfig, await ensure_settings(options, ("model.device=cpu",)))
    check_rank(settings)
    probe = read_probe(settings.state_dir / "probe.json")
    assert probe is not None
    assert probe.proposal is not None
    assert (settings.rank, probe.proposal.lora_rank) == (0, 16)


async def test_a_token_and_a_file_become_settings_that_are_shown_and_kept(
    token: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file = await ensure_settings(joining(token), ("policy.max_rank=16",))
    said = capsys.readouterr().out
    assert "Chest pain" not in said
    assert "sequence-classification: no, yes, perhaps" in said
    settings = settings_of(WorkerConfig, file)
    assert (settings.rank, settings.policy.max_rank, settings.model.path) == (8, 16, "/models/tiny")
    assert (settings.data.train, settings.data.text_column, settings.data.label_column) == (
        "notes.csv",
        "note",
        "urgent",
    )
    token_file = settings.coordinator.join_token_file
    assert token_file is not None
    assert token_file.stat().st_mode & 0o777 == 0o600

    assert await ensure_settings(joining(token), ()) == file
    assert "already exists; joining with the settings in that file" in capsys.readouterr().out


async def test_a_token_of_another_federation_does_not_reuse_existing_settings(tmp_path: Path, token: str) -> None:
    file = await ensure_settings(joining(token), ())
    before = {path: path.read_bytes() for path in (file, Path("clinic-a.token"))}
    others = token_at(Identities(tmp_path / "another-authority"), parse_join_token(token).address)
    with pytest.raises(ConfigError, match="belongs to a different federation than this token"):
        await ensure_settings(joining(others), ())
    assert {path: path.read_bytes() for path in before} == before


async def test_no_rank_is_written_for_the_core_method(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    identities = Identities(tmp_path / "authority")
    monkeypatch.chdir(tmp_path)
    write_notes(NOTES)
    config = federation(tmp_path, identities, model__labels=["no", "yes"], aggregation__method="core")
    async with serving(config) as address:
        file = await ensure_settings(joining(token_at(identities, address), rank=0), ())
    assert settings_of(WorkerConfig, file).rank == 0


async def test_pinned_weights_are_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    identities = Identities(tmp_path / "authority")
    monkeypatch.chdir(tmp_path)
    write_notes(NOTES)
    config = federation(tmp_path, identities, model__labels=["no", "yes"], model__base_model_digest="ab" * 32)
    async with serving(config) as address:
        await ensure_settings(joining(token_at(identities, address)), ())
    assert f"weights     {'ab' * 32} " in capsys.readouterr().out


async def test_nothing_is_written_without_confirmation(token: str) -> None:
    with pytest.raises(ConfigError, match="if the summary is correct, add --yes"):
        await ensure_settings(joining(token, yes=False), ())
    assert not is_written()


async def test_names_that_could_be_numbers_stay_names(token: str, tmp_path: Path) -> None:
    write_notes("0;1\nChest pain since noon;yes\nAsks for a copy of a letter;no\n")
    (tmp_path / "site" / "2026").mkdir()
    settings = settings_of(WorkerConfig, await ensure_settings(joining(token, model="2026"), ()))
    assert (settings.data.text_column, settings.data.label_column, settings.model.path) == ("0", "1", "2026")


async def test_a_rejected_record_needs_no_label(token: str, capsys: pytest.CaptureFixture[str]) -> None:
    write_notes("note,urgent,answer\n(unreadable scan),,ignore\nChest pain since noon,yes,accept\n")
    settings = settings_of(WorkerConfig, await ensure_settings(joining(token), ()))
    assert settings.data.label_column == "urgent"
    assert "unreadable" not in capsys.readouterr().out


def test_a_token_whose_site_is_a_path_is_damaged() -> None:
    with pytest.raises(BadJoinToken):
        parse_join_token(JoinToken("localhost:7070", "../../clinic-a", "", "", "").text)


async def test_only_a_terminal_is_shown_a_record(token: str) -> None:
    master, terminal = pty.openpty()
    with os.fdopen(master, "rb", buffering=0) as screen, os.fdopen(terminal, "w") as stdout, redirect_stdout(stdout):
        await ensure_settings(joining(token), ())
        stdout.flush()
        assert b"Chest pain since noon  ->  yes" in screen.read(4096)


@pytest.mark.parametrize(("typed", "consents"), [(b"y\ny\n", True), (b"y\n\n", False)])
async def test_a_terminal_is_asked_whether_the_operator_may_see_the_gain(token, monkeypatch, typed, consents) -> None:
    master, terminal = pty.openpty()
    with os.fdopen(master, "wb", buffering=0) as keyboard, os.fdopen(terminal) as stdin:
        keyboard.write(typed)
        monkeypatch.setattr(sys, "stdin", stdin)
        settings = settings_of(WorkerConfig, await ensure_settings(joining(token, yes=False), ()))
    assert settings.policy.may_send_gain is consents


def test_ctrl_c_at_the_prompt_exits_at_once() -> None:
    program = """
import asyncio
from raflora.cli.joining.consent import _confirm
async def ask():
    _confirm(print, yes=False)
asyncio.run(ask())
"""
    master, terminal = pty.openpty()
    with subprocess.Popen([sys.executable, "-c", program], stdin=terminal, stdout=terminal, stderr=terminal) as asking:
        said = b""
        while b"[y/N]" not in said:
            said += os.read(master, 1024)
        while Path(f"/proc/{asking.pid}/stat").read_text().rpartition(")")[2].split()[0] != "S":
            pass  # the prompt is printed, but the process is not reading yet
        asking.send_signal(signal.SIGINT)
        try:
            assert asking.wait(60) == -signal.SIGINT
        finally:
            asking.kill()
    os.close(terminal)
    os.close(master)


async def test_a_base_model_that_is_not_a_hub_id_needs_the_model_flag(token: str) -> None:
    with pytest.raises(ConfigError, match="base model 'tiny' is not a Hub ID: pass its location with --model"):
        await ensure_settings(joining(token, model=None), ())


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (".", "is a folder"),
        ("clinic.token", "is neither an existing file nor a join token"),
        ("raflora-join-1.cut", "this join token is damaged"),
    ],
)
async def test_an_invalid_token_gets_a_specific_error(given: str, says: str) -> None:
    with pytest.raises(BadJoinToken, match=says):
        await ensure_settings(joining(given), ())


async def test_a_file_without_records_costs_no_token(token: str) -> None:
    write_notes("")
    with pytest.raises(ConfigError, match=r"notes\.csv"):
        await ensure_settings(joining(token), ())
    write_notes(NOTES)
    await ensure_settings(joining(token), ())
    assert is_written()


async def test_no_settings_are_written_for_a_custom_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_notes(NOTES)
    identities = Identities(tmp_path / "authority")
    async with serving(federation(tmp_path, identities, model__task="custom", model__labels=[])) as address:
        with pytest.raises(ConfigError, match="every site needs a custom training script"):
            await ensure_settings(joining(token_at(identities, address)), ())
    assert not is_written()


@pytest.mark.parametrize("agrees", [True, False])
async def test_head_statistics_are_announced_and_the_answer_is_kept(
    agrees, tmp_path: Path, monkeypatch, capsys
) -> None:
    identities = Identities(tmp_path / "authority")
    monkeypatch.chdir(tmp_path)
    write_notes(NOTES)
    head = {"adapter__head": "closed-form", "adapter__modules_to_save": ["classifier"]}
    declined = () if agrees else ("policy.may_send_head_statistics=false",)
    async with serving(federation(tmp_path, identities, model__labels=["no", "yes"], **head)) as address:
        file = await ensure_settings(joining(token_at(identities, address)), declined)
    assert ("how many records you have of each class" in capsys.readouterr().out) == agrees
    assert settings_of(WorkerConfig, file).policy.may_send_head_statistics is agrees


async def test_declining_leaves_the_token_unused(token: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="add --yes"):
        await ensure_settings(joining(token, yes=False), ())
    (site,) = Registry(tmp_path / "authority").sites()
    assert not site.keys
    assert not site.token.keys


async def test_a_used_token_learns_nothing_about_the_federation(token: str) -> None:
    settings = settings_of(WorkerConfig, await ensure_settings(joining(token), ()))
    assert await handshake_by_token(settings, Clock()) is not None
    await admit(settings, Retrier(settings.state_dir, Clock()), Clock())
    assert await handshake_by_token(settings.model_copy(update={"state_dir": Path()}), Clock()) is None


async def test_a_second_join_uses_its_options_and_keeps_the_other_settings(token: str) -> None:
    file = await ensure_settings(joining(token), ("policy.max_rank=16", "data.max_length=64"))
    await ensure_settings(joining(token, model=None, rank=4, yes=False), ("data.max_length=32",))
    before = file.read_bytes()
    write_notes("report,flag\nChest pain since noon,yes\n", "new.csv")
    with pytest.raises(ConfigError, match="add --yes"):
        await ensure_settings(joining(token, data=Path("new.csv"), yes=False), ())
    assert file.read_bytes() == before
    found = settings_of(
        WorkerConfig, await ensure_settings(joining(token, data=Path("new.csv"), model="/m/b", rank=0), ())
    )
    assert (found.data.train, found.data.text_column, found.data.label_column) == ("new.csv", "report", "flag")
    assert (found.model.path, found.rank, found.data.max_length, found.policy.max_rank) == ("/m/b", 4, 32, 16)


async def test_patients_are_found_before_consent_but_not_for_data_that_has_joined(token: str, capsys) -> None:
    await ensure_settings(joining(token), ())
    visits = "MRN,note,urgent\n" + "".join(f"{n // 2},Chest pain since day {n},yes\n" for n in range(20))
    write_notes(visits)
    assert settings_of(WorkerConfig, await ensure_settings(joining(token, model="/m/b"), ())).data.group_column is None
    write_notes(visits, "visits.csv")
    file = await ensure_settings(joining(token, data=Path("visits.csv")), ())
    assert settings_of(WorkerConfig, file).data.group_column == "MRN"
    assert "10 groups by MRN" in capsys.readouterr().out


async def test_a_folder_is_counted_and_a_damaged_part_is_refused_before_consent(
    token: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write_notes(NOTES * 600, "blood-test.csv")
    write_notes("%PDF-", "scan.csv")
    with pytest.raises(ConfigError, match=r"scan\.csv: not text, but a PDF"):
        await ensure_settings(joining(token, data=Path()), ())
    assert not is_written()
    write_notes("", "scan.csv")
    settings = settings_of(WorkerConfig, await ensure_settings(joining(token, data=Path()), ()))
    assert settings.data.text_column == "note"
    said = capsys.readouterr().out
    assert "read: 2 part(s)" in said
    assert "1 file(s) not read, empty: scan.csv" in said
