"""How the journal and a task refer to replicas and patches (replica.py)."""

from dataclasses import dataclass

MAX_PATCHES = 4  # are kept for sites that have missed rounds; more are larger than the replica


@dataclass(frozen=True)
class Patch:
    """The digests of a patch and of the replica to which it applies."""

    base_digest: str
    digest: str


@dataclass(frozen=True)
class ChangeTransfer:
    """What a task says about the transfer of changes. The fields mirror raflora.v1.ChangeTransfer."""

    replica_digest: str
    patches: tuple[Patch, ...] = ()
    accepted_digest: str = ""
    change_bounds: tuple[float, ...] = ()
