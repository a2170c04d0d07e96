"""Access to the certificate authority (CA) folder for the `init`, `site` and `access` commands."""

import os
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.common.auth.certificates import MALFORMED, digest_of_key, new_key, private_key
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import ADDRESS_FILE, AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE, IdentityFolder
from raflora.common.errors import ConfigError, NotAuthenticated
from raflora.common.settings import login_name
from raflora.common.system.durable import rename_durably
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.coordinator.actions import record_action
from raflora.coordinator.identity.authority import CERTIFICATE_FILE as AUTHORITY_CERTIFICATE
from raflora.coordinator.identity.authority import load_authority
from raflora.coordinator.identity.issuer import Issuer
from raflora.coordinator.identity.registry import Registry
from raflora.coordinator.server_config import IdentityConfig

AuthorityFolder = Annotated[
    Path, Parameter(name="--folder", help="Folder created by `raflora init`, or its `authority` subfolder.")
]
DEFAULT_FOLDER = Path("authority")
ACCESS_DAYS = 365.0
_PENDING_KEY_FILE = "key.pem.begun"  # name of a new key until it is registered


@dataclass(frozen=True)
class AuthorityAccess:
    """An open CA folder and the issuer that creates join tokens and identities from it."""

    folder: Path
    issuer: Issuer

    @property
    def address(self) -> str:
        """The coordinator's HOST:PORT addresses given to `raflora init`, separated by commas."""
        path = self.folder / ADDRESS_FILE
        return path.read_text(encoding="utf-8").strip() if path.exists() else ""

    def record(self, action: str) -> None:
        """Record an action of this machine's user in the action log."""
        record_action(self.folder, f"user {login_name()}", action)

    def write_identity(self, name: str, role: Role, days: float, out: Path, *, again: bool = False) -> None:
        """Create a person's identity folder. Raises ConfigError if `out` has an identity or the name is taken."""
        folder = IdentityFolder(out)
        if folder.is_complete and not again:
            raise ConfigError(f"{out} already holds an identity; choose another folder, or replace it with --again")
        key = b"" if folder.is_complete else self._key_begun_in(folder, name)
        if not key:
            self.issuer.registry.check_is_new(name, again=again)
            # Write the key durably before registering it, so that a rerun after a crash resumes with the same key.
            key = new_key()
            folder.write(_PENDING_KEY_FILE, key)
        certificate, _ = self.issuer.give_access(name, role, days, again=again, key=key)
        folder.write(AUTHORITY_FILE, self.issuer.authority.certificate)
        folder.write(ADDRESS_FILE, f"{self.address}\n".encode())
        if (out / _PENDING_KEY_FILE).exists():
            rename_durably(out / _PENDING_KEY_FILE, out / KEY_FILE)
        folder.write(CERTIFICATE_FILE, certificate)

    def _key_begun_in(self, folder: IdentityFolder, name: str) -> bytes:
        """Return the registered key that an interrupted attempt left in the folder, or empty bytes if there is none.

        Raises ConfigError if the folder holds any other key, because that key's owner would gain access as `name`.
        """
        person = self.issuer.registry.person(name)
        known = person.key_digest if person and not person.is_revoked else ""
        for path in (folder.path / _PENDING_KEY_FILE, folder.path / KEY_FILE):
            if _is_private(folder.path, stat.S_ISDIR) and _is_private(path, stat.S_ISREG):
                key = path.read_bytes()
                if known and _digest_of(key) == known:
                    return key
        if os.path.lexists(folder.path / KEY_FILE):
            raise ConfigError(
                f"{folder.path / KEY_FILE} exists but is not the key issued to {name}; remove it, or "
                "choose another folder"
            )
        return b""


def open_authority(folder: Path) -> AuthorityAccess:
    """Open the CA in `folder` or in its `authority` subfolder. Raises ConfigError if there is none."""
    inner = folder / "authority"
    if not (folder / AUTHORITY_CERTIFICATE).exists() and (inner / AUTHORITY_CERTIFICATE).exists():
        folder = inner
    if not folder.is_dir():
        where = folder if folder.is_absolute() else f"./{folder}"
        raise ConfigError(
            f"no certificate authority in {where}; pass --folder FOLDER, as created by `raflora init FOLDER`"
        )
    authority = load_authority(folder, time.time)
    days: float = IdentityConfig.model_fields["certificate_days"].default
    return AuthorityAccess(folder, Issuer(authority, Registry(folder), days * DAY_SECONDS))


def operator_folder(folder: Path) -> Path:
    """Return where `raflora init` puts the operator's identity. `folder` is the CA folder or its parent."""
    return (folder.resolve().parent if (folder / AUTHORITY_CERTIFICATE).exists() else folder) / "operator"


def _is_private(path: Path, is_kind: Callable[[int], bool]) -> bool:
    """Return whether the path exists, is owned by this user, and is inaccessible to other users."""
    try:
        found = path.lstat()
    except OSError:
        return False
    return is_kind(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077


def _digest_of(key: bytes) -> str:
    """Return the key's digest as the registry stores it, or an empty string if the key is invalid."""
    try:
        return digest_of_key(private_key(key).public_key())
    except (*MALFORMED, NotAuthenticated):
        return ""
