"""The identity in a certificate: a role, a name and an organization, encoded as one URI.

    raflora:worker:clinic-a.gpu1:clinic-a

The URI is a subject alternative name, so any certificate authority (CA) can issue it. This module does no
cryptography.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from raflora.common.errors import NotAuthenticated

_SCHEME = "raflora"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


class Role(StrEnum):
    """The role of a certificate's holder, which determines the calls that it may make."""

    WORKER = "worker"  # FederationService for its own client id
    OBSERVER = "observer"  # StatusService
    OPERATOR = "operator"  # StatusService and AdminService
    JOIN = "join"  # may only request a worker's first certificate
    COORDINATOR = "coordinator"  # the server


@dataclass(frozen=True)
class Subject:
    """The holder of a certificate."""

    role: Role
    name: str  # for a worker, its client id
    organisation: str  # used for quotas; equals the name if a worker is the only one in its organization

    @property
    def uri(self) -> str:
        """The URI that represents this subject in a certificate."""
        return f"{_SCHEME}:{self.role}:{self.name}:{self.organisation}"

    def __str__(self) -> str:
        return f"{self.role} {self.name}"


def is_name(text: str) -> bool:
    """Return whether `text` is a valid client, site or organization name.

    A name has at most 100 letters, digits, dots, dashes and underscores, and starts with a letter or digit.
    """
    return _NAME.fullmatch(text) is not None


def subject_of(uris: Iterable[str]) -> Subject:
    """Parse the subject from a certificate's URIs.

    Raises NotAuthenticated unless there is exactly one raFLoRA URI and it is well formed.
    """
    ours = [uri for uri in uris if uri.startswith(f"{_SCHEME}:")]
    if len(ours) != 1:
        raise NotAuthenticated(
            f"the certificate names {len(ours)} subjects; exactly one URI {_SCHEME}:ROLE:NAME:ORGANIZATION is expected"
        )
    parts = ours[0].split(":")
    if len(parts) != 4 or parts[1] not in set(Role) or not is_name(parts[2]) or not is_name(parts[3]):
        raise NotAuthenticated(f"the certificate's subject {ours[0][:300]!r} is not {_SCHEME}:ROLE:NAME:ORGANIZATION")
    return Subject(Role(parts[1]), parts[2], parts[3])
