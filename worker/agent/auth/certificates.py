"""The worker's credentials on disk: the join token used to enroll, and the key and certificate in state_dir/identity.

The private key is generated here and never leaves the site. Network calls are in worker/agent/enrollment.py.
"""

import ssl
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from raflora.common.auth.certificates import (
    Certificate,
    digest_of_key,
    new_key,
    private_key,
    read_certificate,
    signing_request,
)
from raflora.common.auth.identity import Role, Subject
from raflora.common.auth.identity_folder import AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE, IdentityFolder
from raflora.common.auth.join_token import JoinToken, parse_join_token
from raflora.common.errors import BadJoinToken, ConfigError, NotAuthenticated
from raflora.common.system.failpoints import reach
from raflora.common.text.text_files import encoding_of
from raflora.common.text.timestamps import format_timestamp
from raflora.common.transport.channel import Pem, Tls
from raflora.worker.config import CoordinatorAddress

_MAX_TOKEN_BYTES = 65_536


@dataclass(frozen=True)
class IssuedCertificate:
    """A certificate issued by the certificate authority (CA), with the CA's own certificate."""

    certificate: bytes  # PEM
    authority: bytes  # PEM


def identity_in(state_dir: Path) -> IdentityFolder:
    """Return the folder that holds the worker's key and certificates."""
    return IdentityFolder(state_dir / "identity")


def join_token_of(where: CoordinatorAddress) -> JoinToken | None:
    """Return the configured join token, or None. Raises ConfigError or BadJoinToken."""
    if where.join_token_file is None:
        return parse_join_token(where.join_token) if where.join_token else None
    if where.join_token:
        raise ConfigError("coordinator.join_token and coordinator.join_token_file are both set; remove one")
    path = where.join_token_file
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_TOKEN_BYTES)
        text = content.decode(encoding_of(content))
    except OSError as error:
        raise ConfigError(f"coordinator.join_token_file: {path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise BadJoinToken(f"coordinator.join_token_file: {path} holds no join token") from None
    try:
        return parse_join_token(text)
    except BadJoinToken as error:
        raise BadJoinToken(f"coordinator.join_token_file: {path}: {error}") from None


def pem_of(token: JoinToken) -> Pem:
    """Return the token's TLS credentials, which are valid only for requesting the first certificate."""
    return Pem(token.authority.encode(), token.certificate.encode(), token.key.encode())


def key_in(folder: IdentityFolder) -> bytes:
    """Return the worker's private key as PEM, creating it on first use. Raises ConfigError if the file is invalid."""
    path = folder.path / KEY_FILE
    try:
        key = path.read_bytes()
    except FileNotFoundError:
        # Persist the key before it is signed. A retry after a lost response then presents the same key, so it does
        # not count as a second use of the token.
        reach("identity.making_key")
        key = new_key()
        folder.write(KEY_FILE, key)
        reach("identity.key_made")
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None
    try:
        private_key(key)
    except NotAuthenticated as error:
        raise ConfigError(f"{path}: {error}; delete {folder.path} and start with a new join token") from None
    return key


def replace_key(folder: IdentityFolder) -> bytes:
    """Replace a revoked key with a new one. The old key's certificate is deleted first."""
    (folder.path / CERTIFICATE_FILE).unlink(missing_ok=True)
    key = new_key()
    folder.write(KEY_FILE, key)
    return key


def request_for(key: bytes, name: str) -> bytes:
    """Return a certificate signing request as PEM. The coordinator decides the final subject."""
    return signing_request(key, Subject(Role.WORKER, name, name))


def store_certificate(folder: IdentityFolder, issued: IssuedCertificate, key: bytes, trusted: bytes) -> Certificate:
    """Verify a newly issued certificate and store it durably. `trusted` is the CA that verified the connection.

    Raises NotAuthenticated if the certificate is for a different key or role, or comes from a different CA.
    """
    certificate = read_certificate(issued.certificate)
    if certificate.key_digest != digest_of_key(private_key(key).public_key()):
        raise NotAuthenticated("the coordinator issued a certificate for a key that is not this worker's")
    if certificate.subject.role is not Role.WORKER:
        raise NotAuthenticated(f"the coordinator issued a certificate for {certificate.subject}, not for a worker")
    if authority_of(issued.authority) != authority_of(trusted):
        raise NotAuthenticated("the coordinator returned a CA other than the one that it authenticated with")
    folder.write(AUTHORITY_FILE, issued.authority)
    reach("identity.certificate_writing")
    folder.write(CERTIFICATE_FILE, issued.certificate)  # written last: it marks the identity as complete
    reach("identity.certificate_written")
    return certificate


def certificate_in(folder: IdentityFolder) -> Certificate:
    """Read the stored certificate. Raises ConfigError if it is unreadable or does not match the key."""
    path = folder.path / CERTIFICATE_FILE
    folder.check()
    check_files(folder.tls)
    try:
        return read_certificate(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None
    except NotAuthenticated as error:
        raise ConfigError(f"{path}: {error}") from None


def check_files(tls: Tls) -> None:
    """Raise ConfigError unless the CA file is valid and the certificate and key are readable and match."""
    tls.read()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # a default context would first parse all of the system's CAs
    try:
        if tls.ca_file is not None:
            context.load_verify_locations(tls.ca_file)
    except ssl.SSLError, OSError:
        raise ConfigError(f"tls: {tls.ca_file} holds no certificate in PEM form") from None
    if tls.certificate_file is None:
        return
    try:
        context.load_cert_chain(tls.certificate_file, tls.key_file, password=lambda: "")
    except (ssl.SSLError, OSError) as error:
        reason = getattr(error, "reason", "") or "not in PEM form"
        problem = "do not belong together" if "MISMATCH" in reason else f"cannot be used ({reason})"
        raise ConfigError(f"tls: {tls.certificate_file} and {tls.key_file} {problem}") from None


def authority_of(pem: bytes) -> str:
    """Return the digest of a CA's key, which is the same for all of the CA's own certificates. Raises ConfigError."""
    try:
        return digest_of_key(x509.load_pem_x509_certificate(pem).public_key())
    except ValueError:
        raise ConfigError("this is not a CA certificate in PEM form") from None


def expiry_error(certificate: Certificate, folder: IdentityFolder, now: float) -> NotAuthenticated:
    """Return the error for a certificate that has expired and can no longer be renewed."""
    site = certificate.subject.organisation
    return NotAuthenticated(
        f"the certificate of {certificate.subject} expired on {format_timestamp(certificate.not_after)} "
        f"(this machine's clock: "
        f"{format_timestamp(now)}), and only a valid one can be renewed. Ask the operator for a new join token "
        f"(`raflora site add {site} --again --folder FOLDER`), put it into coordinator.join_token_file and start "
        f"again; {folder.path} may stay as it is"
    )
