"""Join tokens: one line of text that lets a worker enroll.

A token holds the coordinator's address, the CA certificate, and a certificate and key that can only be used to
request the worker's first certificate. Anyone who has the token can join as that site, so treat it as a password.

A token is a certificate because gRPC requires one from every caller of a port or from none, and because bearer tokens
leak into logs.
"""

import base64
import json
import zlib
from dataclasses import asdict, dataclass

from raflora.common.auth.identity import is_name
from raflora.common.errors import BadJoinToken

TOKEN_PREFIX = "raflora-join-1."  # noqa: S105 - not a secret
_MAX_CHARACTERS = 16_384
_MAX_BYTES = 65_536  # after decompression


@dataclass(frozen=True)
class JoinToken:
    """The decoded content of a join token."""

    address: str  # the coordinator's HOST:PORT for workers, as given by the operator; may be empty
    site: str
    authority: str  # PEM
    certificate: str  # PEM, role join
    key: str  # PEM

    @property
    def text(self) -> str:
        """The token encoded as one line of text."""
        packed = zlib.compress(json.dumps(asdict(self), separators=(",", ":")).encode(), 9)
        return TOKEN_PREFIX + base64.urlsafe_b64encode(packed).decode().rstrip("=")


def parse_join_token(text: str) -> JoinToken:
    """Decode a join token. Raises BadJoinToken if it is malformed, without quoting the input."""
    text = "".join(text.split())  # terminals and mail programs break long lines
    if not text.startswith(TOKEN_PREFIX) or len(text) > _MAX_CHARACTERS:
        raise BadJoinToken(f"this is not a join token: expected a line that begins with {TOKEN_PREFIX}")
    body = text.removeprefix(TOKEN_PREFIX)
    try:
        packed = base64.b64decode(body + "=" * (-len(body) % 4), altchars=b"-_", validate=True)
        unpack = zlib.decompressobj()
        content = unpack.decompress(packed, _MAX_BYTES)
        if not unpack.eof:
            raise ValueError("too long or truncated")
        fields = json.loads(content)
        if not isinstance(fields, dict) or not all(isinstance(value, str) for value in fields.values()):
            raise ValueError("not an object of strings")
        token = JoinToken(**fields)
        if not is_name(token.site):  # the site name is used in file names
            raise ValueError("invalid site name")
        return token
    except zlib.error, ValueError, TypeError:
        raise BadJoinToken("this join token is damaged; was the whole line copied?") from None
