"""Selecting an identity folder with a flag or an environment variable, and the errors for unauthorized callers."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from coordinators import settings_of
from identities import Identities, serving

from raflora.cli.main import main
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.transport.channel import Pem
from raflora.coordinator.config import CoordinatorConfig


@pytest.fixture
def identities(tmp_path: Path) -> Identities:
    return Identities(tmp_path / "authority")


@pytest.fixture
async def address(tmp_path: Path, identities: Identities) -> AsyncIterator[str]:
    settings = settings_of(tmp_path / "federation", server__identity=identities.settings())
    async with serving(CoordinatorConfig.model_validate(settings)) as address:
        yield address


def folder_of(path: Path, pem: Pem, address: str = "") -> Path:
    folder = IdentityFolder(path)
    content = {"ca.pem": pem.authority, "key.pem": pem.key, "certificate.pem": pem.certificate, "address": b"x"}
    for name, text in content.items():
        folder.write(name, f"{address}\n".encode() if name == "address" else text or b"")
    return path


async def raflora(*arguments: str) -> int:
    return await asyncio.to_thread(main, list(arguments))


async def test_the_environment_variable_is_enough_to_connect(
    identities: Identities,
    address: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    folder = folder_of(tmp_path / "eve", identities.person("eve", Role.OBSERVER), address)
    monkeypatch.setenv("RAFLORA_IDENTITY", str(folder))
    assert await raflora("status") == 0
    assert "digits" in capsys.readouterr().out
    assert await raflora("pause") == 3
    assert "observer eve may not call Pause" in capsys.readouterr().err


async def test_the_flag_overrides_the_variable_and_an_explicit_address_overrides_the_folder(
    identities: Identities, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = folder_of(tmp_path / "eve", identities.person("eve", Role.OPERATOR), "127.0.0.1:1")
    monkeypatch.setenv("RAFLORA_IDENTITY", str(tmp_path / "none"))
    assert await raflora("status", "--identity", str(folder)) == 4
    assert await raflora("status", "--identity", str(folder), "--coordinator", address) == 0
    monkeypatch.setenv("RAFLORA_COORDINATOR", address)
    assert await raflora("clients", "--identity", str(folder)) == 0


async def test_of_several_addresses_in_the_folder_one_that_serves_is_enough(
    identities: Identities, address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = folder_of(tmp_path / "eve", identities.person("eve", Role.OPERATOR), f"127.0.0.1:1,{address}")
    for verb in ("status", "doctor"):
        assert await raflora(verb, "--identity", str(folder)) == 0
    assert "nothing listens on this port" in capsys.readouterr().out


async def test_a_worker_identity_cannot_query_the_status_and_the_error_names_the_roles_that_can(
    identities: Identities, address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder_of(tmp_path / "state" / "identity", identities.worker("clinic-a"), address)
    assert await raflora("status", "--identity", str(tmp_path / "state")) == 3
    assert capsys.readouterr().err.endswith(
        "worker clinic-a may not call GetStatus: it is allowed for observer or operator; create an authorized "
        "identity with `raflora access add` and pass --identity FOLDER\n"
    )


@pytest.mark.parametrize("contradiction", [["--insecure"], ["--ca-file", "ca.pem"], ["--key-file", "key.pem"]])
async def test_identity_conflicts_with_the_other_tls_flags(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], contradiction: list[str]
) -> None:
    assert await raflora("status", "--identity", str(tmp_path), *contradiction) == 2
    assert "--identity already includes the TLS certificates" in capsys.readouterr().err


async def test_a_folder_that_is_not_an_identity_lists_the_missing_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await raflora("status", "--identity", str(tmp_path)) == 2
    assert "it lacks ca.pem, certificate.pem, key.pem" in capsys.readouterr().err


async def test_connecting_without_tls_to_a_coordinator_with_tls_is_explained(
    address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await raflora("status", "--coordinator", address) == 4
    said = capsys.readouterr().err
    assert "it uses TLS, but this side does not" in said
    assert "is the coordinator running there?" not in said  # the coordinator has just responded
