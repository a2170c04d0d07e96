"""Translation of a gRPC status into an exception from raflora.common.errors, with a readable message."""

import re
from collections.abc import Mapping

from raflora.common.errors import ProtocolTooOld, RafloraError, TooBusy, Unavailable, WrongOffset, by_reason
from raflora.common.text.formatting import plain
from raflora.common.transport.channel import COMMITTED_BYTES_KEY, REASON_KEY, host_of, proxy_for

_OFFSET = re.compile(r"[0-9]{1,19}")
_NO_RESPONSE = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"})
OWN_ERROR = "Internal error from Core"  # reported by the local gRPC library when a call ends during a write
# Text that proxies and broken connections leave in the details, with any status code.
_BROKEN_OFF = ("RST_STREAM", "Stream removed", "Received http2 header", OWN_ERROR)
_PLAIN_WORDS = (
    ("certificate has expired", "the coordinator's certificate has expired, or this machine's clock is wrong"),
    ("certificate is not yet valid", "the coordinator's certificate is not valid yet: one of the two clocks is wrong"),
    ("local issuer", "the coordinator's certificate was issued by an untrusted CA"),
    ("self signed", "the coordinator's certificate was issued by an untrusted CA"),
    ("self-signed", "the coordinator's certificate was issued by an untrusted CA"),
    ("hostname verification", "the coordinator's certificate is not valid for this address"),
    ("wrong_version_number", "the server at this address does not use TLS"),
    ("handshake failed", "TLS handshake failed"),
    ("connection refused", "connection refused"),
    ("no route to host", "no route to host"),
    ("network is unreachable", "network is unreachable"),
    ("resolv", "name not resolved"),
    ("name not found", "name not resolved"),
    ("timed out", "connection timed out"),
    ("timeout", "connection timed out"),
    ("connection reset", "connection reset"),
    ("socket closed", "connection closed"),
    ("goaway", "connection closed"),
)
_LONGEST_QUOTE = 200
_LONGEST_SENTENCE = 1000


def error_from_status(code: str, details: str, trailing: Mapping[str, str], address: str) -> RafloraError:
    """Return the error for a gRPC status name (such as "UNAVAILABLE"), its details and its trailing metadata.

    A status with a reason comes from the coordinator. A status without one comes from gRPC, a proxy or a crash.
    """
    reason = trailing.get(REASON_KEY)
    details = plain(details, _LONGEST_SENTENCE)  # untrusted text
    if reason is None:
        return _without_reason(code, details, address)
    kind = by_reason(reason)
    if issubclass(kind, WrongOffset):
        committed = trailing.get(COMMITTED_BYTES_KEY, "")
        return kind(details, committed_bytes=int(committed) if _OFFSET.fullmatch(committed) else 0)
    return kind(details)


def _without_reason(code: str, details: str, address: str) -> RafloraError:
    if code in _NO_RESPONSE or any(sign in details for sign in _BROKEN_OFF):
        return Unavailable(
            f"coordinator {address} cannot be reached{_through(address)}: {_in_plain_words(code, details)}"
        )
    if code == "UNIMPLEMENTED":
        return ProtocolTooOld(f"{address} answers, but does not support this version of raflora.v1: {details}")
    if code == "RESOURCE_EXHAUSTED":
        return TooBusy(f"coordinator {address}: {details}")
    return RafloraError(f"coordinator {address} answered {code}: {details}")


def _through(address: str) -> str:
    """Return a clause that names the proxy, if any, because its errors look like the coordinator's."""
    variable = proxy_for(address)
    if not variable:
        return ""
    return f" through the proxy in {variable} (no_proxy={host_of(address)} bypasses it)"


def _in_plain_words(code: str, details: str) -> str:
    lowered = details.lower()
    for sign, words in _PLAIN_WORDS:
        if sign in lowered:
            # TLS handshakes fail in many ways, and only gRPC's own text distinguishes them.
            return f"{words} ({details[-_LONGEST_QUOTE:]})" if words.startswith("TLS") else words
    if code == "DEADLINE_EXCEEDED":
        return "no answer in time"
    return details[:_LONGEST_QUOTE]
