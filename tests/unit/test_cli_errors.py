"""Exit codes, error messages and connection options of the CLI."""

import pytest

from raflora.cli.main import app
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import ExitCode, Failed, error_message, exit_code_of
from raflora.common.errors import (
    ConfigError,
    CorruptTransfer,
    NothingPublished,
    RafloraError,
    StaleRound,
    StoreAway,
    Unavailable,
)
from raflora.common.settings import coordinator_address
from raflora.common.transport.channel import Tls


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), ExitCode.USAGE),
        (Unavailable("x"), ExitCode.UNREACHABLE),
        (StoreAway("x"), ExitCode.UNREACHABLE),
        (StaleRound("x"), ExitCode.REFUSED),
        (CorruptTransfer("x"), ExitCode.FAILED),
        (Failed("x"), ExitCode.FAILED),
        (RafloraError("x"), ExitCode.FAILED),
    ],
)
def test_exit_codes_are_stable(error: RafloraError, code: ExitCode) -> None:
    assert exit_code_of(error) == code


def test_an_error_message_says_what_to_do_next() -> None:
    assert error_message(NothingPublished("no round is done")) == (
        "no round is done; `raflora status` shows what the federation is waiting for"
    )
    assert error_message(Failed("no")) == "no"
    assert "--identity FOLDER" in error_message(Unavailable("connection refused"))


def test_the_address_comes_from_the_flag_then_the_environment_then_this_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFLORA_COORDINATOR", "hub:7070")
    assert Connection(coordinator="here:1").address == "here:1"
    assert Connection().address == "hub:7070"
    assert coordinator_address({}) == "127.0.0.1:7070"


def test_an_address_without_a_port_is_refused() -> None:
    with pytest.raises(ConfigError, match="'hub': expected HOST:PORT"):
        _ = Connection(coordinator="hub").address


def test_tls_is_the_default_except_on_loopback() -> None:
    assert Connection(coordinator="127.0.0.1:1").tls is None
    assert Connection(coordinator="hub:1", insecure=True).tls is None
    assert Connection(coordinator="hub:1").tls == Tls()


def test_a_certificate_needs_its_key(tmp_path) -> None:
    with pytest.raises(ConfigError, match="belong together"):
        _ = Connection(certificate_file=tmp_path).tls
    with pytest.raises(ConfigError, match="--insecure means no TLS"):
        _ = Connection(insecure=True, ca_file=tmp_path).tls


@pytest.mark.parametrize(("flags", "seconds"), [("", 600), ("--coordinator here:1", 600), ("--timeout 10", 10)])
def test_a_rollback_waits_ten_minutes_unless_a_timeout_is_given(flags, seconds):
    _, given, _ = app.parse_args(["rollback", "2", *flags.split()])
    assert given.arguments.get("connection", Connection()).long_timeout_seconds == seconds
