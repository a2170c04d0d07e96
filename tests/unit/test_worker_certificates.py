"""A worker's key, certificates and join token on disk: created once, stored atomically, and validated."""

import json
import stat
import time
from pathlib import Path

import pytest
from identities import Identities, request_of

from raflora.common.auth.certificates import describe, new_key, read_certificate
from raflora.common.auth.identity import Role, Subject
from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.errors import BadJoinToken, ConfigError, NotAuthenticated
from raflora.common.text.timestamps import format_timestamp
from raflora.common.transport.channel import Tls
from raflora.common.transport.reachability import host_and_port
from raflora.worker.agent.auth.certificates import (
    IssuedCertificate,
    certificate_in,
    check_files,
    expiry_error,
    identity_in,
    join_token_of,
    key_in,
    store_certificate,
)
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig


@pytest.fixture
def identities(tmp_path: Path) -> Identities:
    return Identities(tmp_path / "authority")


@pytest.fixture
def folder(tmp_path: Path) -> IdentityFolder:
    return identity_in(tmp_path / "state")


def issued_to(identities: Identities, key: bytes) -> IssuedCertificate:
    token = identities.joining("clinic-a")
    assert token.certificate is not None
    certificate, _ = identities.issuer.enrol(read_certificate(token.certificate), request_of(key), "")
    return IssuedCertificate(certificate, identities.authority.certificate)


def test_the_key_is_created_once_and_readable_only_by_its_owner(folder: IdentityFolder) -> None:
    key = key_in(folder)
    assert key_in(folder) == key
    assert stat.S_IMODE((folder.path / "key.pem").stat().st_mode) == 0o600
    assert stat.S_IMODE(folder.path.stat().st_mode) == 0o700
    assert not folder.is_complete


def test_an_invalid_key_file_is_named_and_never_replaced(folder: IdentityFolder) -> None:
    folder.write("key.pem", b"half a k")
    with pytest.raises(
        ConfigError, match=r"key\.pem: the private key is not .*; delete .*identity and start with a new"
    ):
        key_in(folder)
    assert (folder.path / "key.pem").read_bytes() == b"half a k"


def test_a_certificate_for_this_key_is_stored(identities: Identities, folder: IdentityFolder) -> None:
    key = key_in(folder)
    kept = store_certificate(folder, issued_to(identities, key), key, identities.authority.certificate)
    assert kept.subject == Subject(Role.WORKER, "clinic-a", "clinic-a")
    assert certificate_in(folder) == kept
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.path.iterdir()} == {0o600}


def test_a_certificate_for_another_key_is_not_kept(identities: Identities, folder: IdentityFolder) -> None:
    with pytest.raises(NotAuthenticated, match="for a key that is not this worker's"):
        store_certificate(folder, issued_to(identities, new_key()), key_in(folder), identities.authority.certificate)
    assert not folder.is_complete


def test_a_certificate_for_another_role_is_not_kept(identities: Identities, folder: IdentityFolder) -> None:
    pem = identities.person("eve", Role.OPERATOR)
    assert pem.certificate is not None
    assert pem.key is not None
    folder.write("key.pem", pem.key)
    with pytest.raises(NotAuthenticated, match="for operator eve, not for a worker"):
        store_certificate(
            folder, IssuedCertificate(pem.certificate, pem.authority or b""), pem.key, identities.authority.certificate
        )


def test_a_ca_other_than_the_authenticated_one_is_rejected(
    identities: Identities, folder: IdentityFolder, tmp_path: Path
) -> None:
    stranger = Identities(tmp_path / "stranger")
    key = key_in(folder)
    answer = IssuedCertificate(issued_to(identities, key).certificate, stranger.authority.certificate)
    with pytest.raises(NotAuthenticated, match="a CA other than the one"):
        store_certificate(folder, answer, key, identities.authority.certificate)
    assert not (folder.path / "ca.pem").exists()


def test_a_certificate_that_does_not_match_its_key_is_rejected(identities: Identities, folder: IdentityFolder) -> None:
    key = key_in(folder)
    store_certificate(folder, issued_to(identities, key), key, identities.authority.certificate)
    folder.write("key.pem", new_key())
    with pytest.raises(ConfigError, match="do not belong together"):
        certificate_in(folder)


@pytest.mark.parametrize("damaged", ["ca.pem", "certificate.pem", "key.pem"])
def test_a_damaged_file_is_named(identities: Identities, folder: IdentityFolder, damaged: str) -> None:
    key = key_in(folder)
    store_certificate(folder, issued_to(identities, key), key, identities.authority.certificate)
    (folder.path / damaged).write_bytes(b"-----BEGIN NONSENSE-----")
    with pytest.raises(ConfigError, match=damaged):
        certificate_in(folder)


def test_a_folder_without_a_file_says_which(identities: Identities, folder: IdentityFolder) -> None:
    key = key_in(folder)
    store_certificate(folder, issued_to(identities, key), key, identities.authority.certificate)
    (folder.path / "ca.pem").unlink()
    with pytest.raises(ConfigError, match=r"it lacks ca\.pem"):
        certificate_in(folder)


def test_an_encrypted_key_is_rejected_without_a_password_prompt(identities: Identities, tmp_path: Path) -> None:
    pem = identities.worker("clinic-a")
    (tmp_path / "certificate.pem").write_bytes(pem.certificate or b"")
    (tmp_path / "key.pem").write_text(
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n"
    )
    with pytest.raises(ConfigError, match="cannot be used"):
        check_files(Tls(None, tmp_path / "certificate.pem", tmp_path / "key.pem"))


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])  # Windows tools write the last two
def test_a_token_file_may_contain_line_breaks(identities: Identities, tmp_path: Path, encoding: str) -> None:
    token = identities.invite("clinic-a")
    file = tmp_path / "token"
    lines = "\n".join(token.text[i : i + 76] for i in range(0, len(token.text), 76)) + "\n"
    file.write_text(lines, encoding=encoding)
    assert join_token_of(CoordinatorAddress(join_token_file=file)) == token
    assert join_token_of(CoordinatorAddress(join_token=token.text)) == token
    assert join_token_of(CoordinatorAddress()) is None


@pytest.mark.parametrize("content", [b"", b"raflora-join-1.abc", b"\xff\xfe", b"raflora-join-1." + b"A" * 100_000])
def test_an_invalid_token_file_is_named_but_not_echoed(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "token").write_bytes(content)
    with pytest.raises(BadJoinToken, match=r"join_token_file: .*token") as caught:
        join_token_of(CoordinatorAddress(join_token_file=tmp_path / "token"))
    assert len(str(caught.value)) < 400


def test_setting_both_token_and_token_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="remove one"):
        join_token_of(CoordinatorAddress(join_token="raflora-join-1.x", join_token_file=tmp_path / "token"))  # noqa: S106 - no secret


def test_a_token_is_in_no_log_and_does_not_reach_the_trainer() -> None:
    config = WorkerConfig(
        rank=4,
        coordinator=CoordinatorAddress(join_token="raflora-join-1.secret"),  # noqa: S106 - no real one
        model=ModelConfig(path="m"),
        data=DataConfig(train="d"),
    )
    assert "secret" not in repr(config)
    assert "secret" not in config.model_dump_json()
    assert "join_token" not in json.loads(config.model_dump_json())["coordinator"]


def test_the_expiry_error_gives_the_operators_command(identities: Identities, folder: IdentityFolder) -> None:
    key = key_in(folder)
    certificate = store_certificate(folder, issued_to(identities, key), key, identities.authority.certificate)
    said = str(expiry_error(certificate, folder, certificate.not_after + 1))
    assert "`raflora site add clinic-a --again --folder FOLDER`" in said
    assert format_timestamp(certificate.not_after) in said


def test_any_certificate_can_be_described(identities: Identities) -> None:
    described = describe(identities.authority.certificate)
    assert described.issuer == "raflora authority of tests"
    assert described.names == ()
    assert described.not_before < time.time() < described.not_after
    with pytest.raises(ConfigError, match="not a certificate"):
        describe(b"\x30\x03")


def test_an_out_of_range_timestamp_is_still_formatted() -> None:
    assert format_timestamp(0) == "1970-01-01 00:00 UTC"
    assert format_timestamp(1e300) == "an out-of-range time"


@pytest.mark.parametrize(
    ("address", "expected"),
    [("a.example:7070", ("a.example", 7070)), ("127.0.0.1:1", ("127.0.0.1", 1)), ("[::1]:7070", ("::1", 7070))],
)
def test_an_address_is_a_host_and_a_port(address: str, expected: tuple[str, int]) -> None:
    assert host_and_port(address) == expected


@pytest.mark.parametrize("address", ["", "host", "host:", ":7070", "host:0", "host:70700", "::1:7070", "http://h:80"])
def test_another_form_of_address_is_refused(address: str) -> None:
    with pytest.raises(ConfigError, match=r"HOST:PORT|\[::1\]:7070"):
        host_and_port(address)
