"""The commands that admit users and workers. Their output is scriptable, and they overwrite nothing."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from raflora.cli.main import main
from raflora.common.auth.certificates import new_key, read_certificate
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.auth.join_token import parse_join_token
from raflora.common.settings import load_settings
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.identity.registry import Registry
from raflora.coordinator.identity.security import security_of
from raflora.coordinator.settings_checks import check_settings
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.object_store.owner import Owner, claim_state_folder


@pytest.fixture
def folder(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    path = tmp_path / "fed"
    assert main(["init", str(path), "--name", "fl.example.org", "--federation", "intents"]) == 0
    capsys.readouterr()
    return path


def run(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> tuple[int, str, str]:
    status = main([str(argument) for argument in arguments])
    said = capsys.readouterr()
    return status, said.out, said.err


@pytest.mark.parametrize(
    ("called", "name"), [("chest x-ray", "chest-x-ray"), ("federation", "fl.example.org"), ("Ä", "federation")]
)
def test_a_federation_is_named_after_its_folder_by_default(tmp_path: Path, called: str, name: str) -> None:
    folder = tmp_path / called
    assert main(["init", str(folder), "--name", "fl.example.org"]) == 0
    assert load_settings(CoordinatorConfig, folder / "federation.toml", environ={}).name == name


def test_init_prints_only_its_privacy_note_and_three_steps_without_a_terminal(tmp_path: Path) -> None:
    (tmp_path / "vit").mkdir()
    (tmp_path / "vit/config.json").write_text('{"model_type": "vit"}')
    command = [sys.executable, "-m", "raflora.cli.main", "init", "fed", "--model", "vit", "--labels", "no,yes"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True)
    note, ranks, *steps = done.stdout.splitlines()
    assert ("--no-secure-aggregation" in note, "higher rank" in ranks) == (True, True)
    assert [line[:2] for line in steps] == ["1.", "2.", "3."]
    assert done.stderr == ""


def test_regenerated_settings_keep_the_name_of_the_existing_federation(folder: Path) -> None:
    config = load_settings(CoordinatorConfig, folder / "federation.toml", environ={})
    config.state_dir.mkdir()
    claim_state_folder(config.state_dir, Owner("federation", ""), FileBlobs(config.state_dir / "blobs"))
    (folder / "federation.toml").unlink()
    assert main(["init", str(folder), "--if-missing"]) == 0
    assert load_settings(CoordinatorConfig, folder / "federation.toml", environ={}).name == "federation"


def test_init_writes_settings_that_work_unchanged(folder: Path) -> None:
    config = load_settings(CoordinatorConfig, folder / "federation.toml", environ={})
    assert config.name == "intents"
    assert config.server.identity is not None
    assert config.server.identity.names == ("fl.example.org", "localhost", "127.0.0.1")
    assert security_of(config.server).sentence.startswith("mutual TLS")
    assert tomllib.loads((folder / "federation.toml").read_text())["server"]["listen"] == "0.0.0.0:7070"


def test_init_writes_a_federation_with_secure_aggregation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(capsys, "init", tmp_path / "fed")[0] == 0
    config = load_settings(CoordinatorConfig, tmp_path / "fed" / "federation.toml", environ={})
    check_settings(config)
    assert (config.aggregation.masked, config.aggregation.shrinkage) == (True, "sqrt-share")


@pytest.mark.parametrize("masks", [(), ("--no-secure-aggregation",)])
def test_init_writes_a_federation_without_ranks(
    masks: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(capsys, "init", tmp_path / "fed", "--method", "core", *masks)[0] == 0
    config = load_settings(CoordinatorConfig, tmp_path / "fed" / "federation.toml", environ={})
    check_settings(config)
    assert (config.aggregation.method, config.aggregation.masked) == ("core", not masks)


def test_init_says_what_to_do_next_in_commands(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = run(capsys, "init", tmp_path / "fed")
    assert status == 0
    assert [line.split(":  ")[-1].split("then: ")[-1].split()[1] for line in out.splitlines()[2:]] == [
        "coordinator",
        "site",
        "status",
    ]


def test_init_overwrites_nothing(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    key = (folder / "authority/ca.key").read_bytes()
    status, out, err = run(capsys, "init", folder)
    assert (status, out) == (2, "")
    assert "already exists and will not be overwritten" in err
    assert run(capsys, "init", folder, "--if-missing") == (0, "", "")
    assert (folder / "authority/ca.key").read_bytes() == key


def test_init_resumes_after_a_crash(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    authority = {path.name: path.read_bytes() for path in (folder / "authority").iterdir() if path.is_file()}
    (folder / "federation.toml").unlink()
    (folder / "operator").rename(folder / "operator.part")  # renaming the folder is the last step
    assert run(capsys, "init", folder)[0] == 2
    assert run(capsys, "init", folder, "--if-missing")[0] == 0
    assert not (folder / "operator.part").exists()
    assert {path.name: path.read_bytes() for path in (folder / "authority").iterdir() if path.is_file()} == authority
    digest = read_certificate((folder / "operator/certificate.pem").read_bytes()).key_digest
    person = Registry(folder / "authority").person("operator")
    assert person is not None
    assert person.key_digest == digest
    assert (folder / "federation.toml").exists()


def test_init_does_not_recreate_an_operator_identity_that_was_moved(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "operator").rename(tmp_path / "safe")
    before = Registry(folder / "authority").person("operator")
    (folder / "federation.toml").unlink()
    assert run(capsys, "init", folder, "--if-missing")[0] == 0
    assert not (folder / "operator").exists()
    assert Registry(folder / "authority").person("operator") == before


def test_keys_and_tokens_are_readable_only_by_their_owner(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run(capsys, "site", "add", "clinic-a", "--folder", folder, "--out", folder / "token")
    run(capsys, "access", "add", "eve", folder / "eve", "--role", "observer", "--folder", folder)
    private = [folder / part for part in ("authority", "operator", "eve")]
    files = [path for part in private for path in part.rglob("*") if path.is_file()]
    assert all(path.stat().st_mode & 0o077 == 0 for path in [*private, *files, folder / "token"])


def test_site_add_prints_the_token_and_nothing_else(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status, out, err = run(capsys, "site", "add", "clinic-a", "--folder", folder)
    token = parse_join_token(out)
    assert (status, token.site, token.address) == (0, "clinic-a", "fl.example.org:7070")
    assert out.count("\n") == 1
    assert "valid for 1 worker of clinic-a until" in err
    subject = read_certificate(token.certificate.encode()).subject
    assert (subject.role, subject.name) == (Role.JOIN, "clinic-a")


def test_users_get_every_coordinator_name_and_sites_get_the_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(capsys, "init", tmp_path / "fed", "--name", "a.example.org", "--name", "b.example.org")[0] == 0
    assert IdentityFolder(tmp_path / "fed/operator").address == "a.example.org:7070,b.example.org:7070"
    token = run(capsys, "site", "add", "clinic-a", "--folder", tmp_path / "fed")[1]
    assert parse_join_token(token).address == "a.example.org:7070"


def test_site_add_as_json(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--workers", "3", "--days", "1", "--coordinator", "10.0.0.7:7070", "--format", "json")
    status, out, err = run(capsys, "site", "add", "clinic-b", "--folder", folder, *flags)
    said = json.loads(out)
    assert (status, err) == (0, "")
    assert (said["site"], said["token_workers"], said["token_used"]) == ("clinic-b", 3, 0)
    assert parse_join_token(said["join_token"]).address == said["coordinator"] == "10.0.0.7:7070"


def test_a_site_is_listed_and_revoked_and_added_again(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    add = ("site", "add", "clinic-a", "--folder", folder)
    assert "no sites yet" in run(capsys, "site", "list", "--folder", folder)[1]
    assert run(capsys, *add)[0] == 0
    assert run(capsys, *add)[0] == 2
    assert run(capsys, *add, "--again")[0] == 0
    assert run(capsys, "site", "revoke", "clinic-a", "--folder", folder)[1].startswith("site clinic-a is revoked")
    assert "revoked" in run(capsys, "site", "list", "--folder", folder)[1]
    assert run(capsys, *add)[0] == 0
    listed = json.loads(run(capsys, "site", "list", "--folder", folder, "--format", "json")[1])
    assert [(site["site"], site["is_revoked"]) for site in listed["sites"]] == [("clinic-a", False)]


def test_site_add_with_if_missing_is_idempotent(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    token = folder / "token"
    add = ("site", "add", "demo", "--workers", "9", "--folder", folder, "--out", token, "--if-missing")
    assert run(capsys, *add)[:2] == (0, f"{token}\n")
    first = token.read_text()
    assert run(capsys, *add)[:2] == (0, "")
    assert token.read_text() == first
    token.unlink()
    assert run(capsys, *add)[0] == 0
    assert parse_join_token(token.read_text()).site == "demo"


def test_a_user_identity_is_added_and_revoked(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    add = ("access", "add", "eve", folder / "eve", "--role", "observer", "--folder", folder)
    assert run(capsys, *add)[:2] == (0, f"{folder / 'eve'}\n")
    before = (folder / "eve/certificate.pem").read_bytes()
    assert run(capsys, *add)[0] == 2
    assert (folder / "eve/certificate.pem").read_bytes() == before
    assert run(capsys, *add, "--again")[0] == 0
    assert run(capsys, "access", "revoke", "eve", "--folder", folder)[1] == "observer eve is revoked\n"
    listed = json.loads(run(capsys, "access", "list", "--folder", folder, "--format", "json")[1])["people"]
    assert [(p["name"], p["role"], p["is_revoked"]) for p in listed] == [
        ("eve", "observer", True),
        ("operator", "operator", False),
    ]


@pytest.mark.parametrize(
    "arguments",
    [
        ("site", "add", "a.b"),
        ("site", "add", "../a"),
        ("site", "revoke", "nobody"),
        ("access", "revoke", "nobody"),
        ("access", "add", "e ve", "out", "--role", "observer"),
        ("access", "add", "eve", "out", "--role", "worker"),
        ("site", "add", "a", "--workers", "0"),
    ],
)
def test_invalid_arguments_exit_with_code_2_and_a_message(
    folder: Path, arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    status, out, err = run(capsys, *arguments)
    assert (status, out) == (2, "")
    assert err
    assert not (folder / "out").exists()


# ---------------------------------------------------------------- existing keys in the output folder


def test_a_planted_key_gets_no_certificate(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = folder / "eve"
    out.mkdir(mode=0o700)
    planted = new_key()
    (out / "key.pem").write_bytes(planted)
    (out / "key.pem").chmod(0o600)
    add = ("access", "add", "eve", out, "--role", "observer", "--folder", folder)
    status, _, err = run(capsys, *add)
    assert (status, "key.pem exists but is not the key issued to eve" in err.replace("\n", " ")) == (2, True)
    assert json.loads(run(capsys, "access", "list", "--folder", folder, "--format", "json")[1])["people"] == [
        person
        for person in json.loads(run(capsys, "access", "list", "--folder", folder, "--format", "json")[1])["people"]
        if person["name"] != "eve"
    ]
    assert (out / "key.pem").read_bytes() == planted
