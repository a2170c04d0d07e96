"""How a worker maps gRPC statuses to errors. The status details were recorded from gRPC 1.85."""

from pathlib import Path

import pytest

from raflora.common.errors import (
    ConfigError,
    IdentityConflict,
    ProtocolTooOld,
    RafloraError,
    TooBusy,
    Unavailable,
    WrongOffset,
)
from raflora.common.transport.channel import Tls
from raflora.common.transport.wire_errors import error_from_status
from raflora.worker.agent.transport.address import tls_of
from raflora.worker.config import CoordinatorAddress, TlsConfig

ADDRESS = "10.0.0.5:7070"


def test_a_reason_from_the_coordinator_maps_back_to_its_error_class() -> None:
    error = error_from_status(
        "ALREADY_EXISTS", "another worker is ada", {"raflora-reason": "identity_conflict"}, ADDRESS
    )
    assert (type(error), str(error)) == (IdentityConflict, "another worker is ada")


def test_a_reason_that_this_version_does_not_know_is_still_an_error() -> None:
    error = error_from_status("ABORTED", "something new", {"raflora-reason": "from_the_future"}, ADDRESS)
    assert type(error) is RafloraError


@pytest.mark.parametrize(("text", "committed_bytes"), [("4096", 4096), ("-1", 0), ("many", 0)])
def test_a_wrong_offset_error_carries_the_committed_offset(text: str, committed_bytes: int) -> None:
    trailing = {"raflora-reason": "wrong_offset", "raflora-committed-bytes": text}
    error = error_from_status("OUT_OF_RANGE", "byte 7", trailing, ADDRESS)
    assert isinstance(error, WrongOffset)
    assert error.committed_bytes == committed_bytes


@pytest.mark.parametrize(
    ("code", "details", "words"),
    [
        (
            "UNAVAILABLE",
            "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:1: "
            "Failed to connect to remote host: Connection refused",
            "connection refused",
        ),
        (
            "UNAVAILABLE",
            "errors resolving no-such-host.invalid:7070: [field:hostname lookup error:address lookup failed for "
            "no-such-host.invalid:7070: Domain name not found]",
            "name not resolved",
        ),
        ("UNAVAILABLE", "Socket closed", "connection closed"),
        ("UNAVAILABLE", "recvmsg:Connection reset by peer", "connection reset"),
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", "no answer in time"),
        ("CANCELLED", "CANCELLED", "CANCELLED"),
        (
            "INTERNAL",
            "Internal error from Core",
            "Internal error from Core",
        ),  # raised by the local gRPC library when a call is reset early
    ],
)
def test_connection_failures_are_described_in_plain_words(code: str, details: str, words: str) -> None:
    error = error_from_status(code, details, {}, ADDRESS)
    assert (type(error), str(error)) == (Unavailable, f"coordinator 10.0.0.5:7070 cannot be reached: {words}")


def test_a_failed_tls_handshake_keeps_the_cause() -> None:
    details = (
        "failed to connect to all addresses; last error: UNKNOWN: ipv4:10.0.0.5:7070: Tls handshake failed "
        "(TSI_PROTOCOL_FAILURE): SSL_ERROR_SSL: error:1000007d:SSL routines:OPENSSL_internal:CERTIFICATE_VERIFY_FAILED"
    )
    error = str(error_from_status("UNAVAILABLE", details, {}, ADDRESS))
    assert error.startswith("coordinator 10.0.0.5:7070 cannot be reached: TLS handshake failed (")
    assert error.endswith("CERTIFICATE_VERIFY_FAILED)")


@pytest.mark.parametrize("code", ["UNIMPLEMENTED", "UNKNOWN", "INTERNAL"])
def test_an_http_error_from_a_proxy_counts_as_unavailable(code: str) -> None:
    assert type(error_from_status(code, "Received http2 header with status: 404", {}, ADDRESS)) is Unavailable


def test_a_server_that_is_not_a_coordinator_is_not_retried() -> None:
    assert type(error_from_status("UNIMPLEMENTED", "Method not found!", {}, ADDRESS)) is ProtocolTooOld


def test_other_statuses_keep_their_name() -> None:
    assert type(error_from_status("RESOURCE_EXHAUSTED", "too many streams", {}, ADDRESS)) is TooBusy
    error = error_from_status("UNKNOWN", "Unexpected <class 'KeyError'>", {}, ADDRESS)
    assert (type(error), str(error)) == (
        RafloraError,
        "coordinator 10.0.0.5:7070 answered UNKNOWN: Unexpected <class 'KeyError'>",
    )


def test_tls_is_optional_only_on_loopback_or_with_the_insecure_setting() -> None:
    assert tls_of(CoordinatorAddress(address="127.0.0.1:7070")) is None
    assert tls_of(CoordinatorAddress(address=ADDRESS, insecure=True)) is None
    tls = TlsConfig(ca_file=Path("ca.pem"))
    assert tls_of(CoordinatorAddress(address=ADDRESS, tls=tls)) == Tls(ca_file=Path("ca.pem"))
    with pytest.raises(ConfigError, match=r"10\.0\.0\.5:7070 is not on this machine"):
        tls_of(CoordinatorAddress(address=ADDRESS))
