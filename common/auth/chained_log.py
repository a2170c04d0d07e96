"""Append-only logs of JSON lines in which each entry holds the SHA-256 of what precedes it, and may be signed.

`previous` covers the bytes from the start of the preceding chained entry, or of the file. A line that a crash has torn
and unchained entries are therefore sealed by the next entry. A signed entry carries its
certificate whenever that changes.
"""

import fcntl
import json
import mmap
import os
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

from raflora.common.auth.certificates import Certificate, check_issued, check_signed, sign_content
from raflora.common.errors import NotAuthenticated
from raflora.common.system.failpoints import reach

Signer = tuple[bytes | None, bytes | None]  # a certificate and its private key, in PEM
_BOM = b"\xef\xbb\xbf"


@dataclass(frozen=True)
class Line:
    """One line of a log, as far as it can be verified by itself and against the lines before it."""

    number: int
    entry: Mapping[str, Any]  # empty if the line cannot be read
    signer: Certificate | None = None
    problem: str = ""


def append(path: Path, entry: Mapping[str, object], signer: Signer = (None, None)) -> None:
    """Durably append an entry. It is signed if there is a P-256 key, and several processes may append at once."""
    (certificate, key) = signer
    entry = json.loads(json.dumps(entry, allow_nan=False))
    descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        before, last = _since_last_entry(descriptor)
        end = b"\n" if before and not before.endswith(b"\n") else b""  # a crash or a full disk has torn the last line
        linked = {**entry, "previous": sha256(before + end).hexdigest()}
        if certificate and key:
            signed = {**linked, "signer": sha256(certificate).hexdigest()[:16]}
            signed |= {} if last.get("signer") == signed["signer"] else {"certificate": certificate.decode()}
            with suppress(NotAuthenticated):
                linked = {**signed, "signature": b64encode(sign_content(key, _signed_content(signed))).decode()}
        reach("egress.writing")
        file.write(end + json.dumps(linked, sort_keys=True).encode() + b"\n")
        file.flush()
        reach("egress.written")
        os.fsync(descriptor)
    reach("egress.synced")


def lines_of(content: bytes, authority: bytes | None = None) -> Iterator[Line]:
    """Verify a log line by line, whatever line ends its copy has. With `authority`, that CA must vouch for signers."""
    since = sha256()
    certificate = b""
    issued = b""
    was_chained = False
    was_signed = False
    for number, raw in enumerate(content.removeprefix(_BOM).splitlines(), start=1):
        entry = _parsed(raw)
        signer = None
        problem = ""
        certificate = str(entry.get("certificate", "")).encode(errors="replace") or certificate
        if "previous" in entry and entry["previous"] != since.hexdigest():
            problem = "does not follow the line before it: an entry was removed, moved or changed there"
        elif "signature" in entry:
            try:
                if authority is not None and certificate != issued:
                    check_issued(certificate, authority)
                    issued = certificate
                signer = check_signed(certificate, b64decode(entry["signature"]), _signed_content(entry))
            except (NotAuthenticated, ValueError, TypeError) as error:
                problem = f"was changed: {error}"
        elif entry and (was_signed or (was_chained and "previous" not in entry)):
            problem = f"is not {'signed' if was_signed else 'chained'}, unlike the entries before it"
        if "previous" in entry:
            since = sha256()
            was_chained = True
            was_signed = was_signed or "signature" in entry
        since.update(raw + b"\n")
        yield Line(number, entry, signer, problem)


def _since_last_entry(descriptor: int) -> tuple[bytes, Mapping[str, Any]]:
    """Return the bytes from the start of the last chained entry and that entry, or else the whole file."""
    if not (end := os.fstat(descriptor).st_size):
        return b"", {}
    with mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ) as content:
        while end:
            start = content.rfind(b"\n", 0, end - 1) + 1
            if "previous" in (entry := _parsed(content[start:end])):
                return content[start:], entry
            end = start
        return content[:], {}


def _parsed(line: bytes) -> Mapping[str, Any]:
    with suppress(ValueError, RecursionError):
        if isinstance(entry := json.loads(line), dict):
            return entry
    return {}


def _signed_content(entry: Mapping[str, object]) -> bytes:
    fields = {name: value for name, value in entry.items() if name != "signature"}
    return b"raflora log entry " + json.dumps(fields, sort_keys=True).encode()
