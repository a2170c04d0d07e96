"""An identity folder: the four files that a person or a worker needs to authenticate to a coordinator.

ca.pem            the certificate authority (CA) that must have issued the coordinator's certificate
certificate.pem   the client certificate
key.pem           its private key, readable by the owner only
address           the coordinator's HOST:PORT, on one line

This module does no cryptography and opens no connections.
"""

from dataclasses import dataclass
from pathlib import Path

from raflora.common.errors import ConfigError
from raflora.common.system.durable import sweep_parts, write_durably
from raflora.common.transport.channel import Tls

AUTHORITY_FILE = "ca.pem"
CERTIFICATE_FILE = "certificate.pem"
KEY_FILE = "key.pem"
ADDRESS_FILE = "address"


@dataclass(frozen=True)
class IdentityFolder:
    """The location of an identity. The folder may not exist yet."""

    path: Path

    @property
    def tls(self) -> Tls:
        """The paths of the CA, certificate and key files."""
        return Tls(self.path / AUTHORITY_FILE, self.path / CERTIFICATE_FILE, self.path / KEY_FILE)

    @property
    def is_complete(self) -> bool:
        """Whether the identity is ready to use. The certificate is the last file to be written."""
        return (self.path / CERTIFICATE_FILE).exists()

    @property
    def address(self) -> str:
        """The coordinator's address, or an empty string if the folder has no address file."""
        try:
            return (self.path / ADDRESS_FILE).read_text(encoding="utf-8").strip()
        except FileNotFoundError:
            return ""
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(f"{self.path / ADDRESS_FILE}: cannot be read: {error}") from None

    def check(self) -> None:
        """Raise ConfigError if the CA, certificate or key file is missing."""
        missing = [name for name in (AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE) if not (self.path / name).is_file()]
        if missing:
            raise ConfigError(
                f"{self.path} is not an identity folder: it lacks {', '.join(missing)} "
                "(`raflora init` and `raflora access add` create such folders)"
            )

    def write(self, name: str, content: bytes) -> None:
        """Write one of the files durably, readable by its owner only."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        sweep_parts(self.path, of=name)  # a crashed process may have left a partial file, possibly with a key
        write_durably(self.path / name, content, mode=0o600)

    def sweep(self) -> None:
        """Remove partial files left by a crashed writer. Call this only while no process writes to the folder."""
        for name in (AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE, ADDRESS_FILE):
            sweep_parts(self.path, of=name)
