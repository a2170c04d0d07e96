"""The coordinator's authentication mode, built from its settings: no TLS, the built-in CA, or an external CA."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from raflora.common.errors import ConfigError
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import Tls, is_loopback
from raflora.coordinator.identity.authority import load_authority
from raflora.coordinator.identity.gate import Gate
from raflora.coordinator.identity.issuer import Issuer
from raflora.coordinator.identity.registry import Registry
from raflora.coordinator.identity.server_certificates import CertificateSource, IssuedCertificates, WatchedCertificates
from raflora.coordinator.server_config import IdentityConfig, ServerConfig, TlsConfig

_PRIVATE_FOLDER = 0o077  # the group and other permission bits, which must be clear


@dataclass(frozen=True)
class Security:
    """The TLS and authentication setup of a coordinator."""

    sentence: str  # a description for the status
    tls_credentials: CertificateSource | None = None  # supplies the server certificate; None: no TLS
    gate: Gate | None = None  # None: every caller has every role
    issuer: Issuer | None = None  # None: the coordinator issues no certificates
    asks_for_certificates: bool = False
    registry: Registry | None = None  # only with the built-in CA

    def organisation_of(self, client_id: str) -> str:
        """Return the client's organization. Without certificates, each client is its own organization."""
        return self.gate.organisation_of(client_id) if self.gate else client_id


def security_of(server: ServerConfig, now: Callable[[], float] = time.time) -> Security:
    """Build the setup from `[server]`. Raises ConfigError if it would admit unknown callers without an opt-in."""
    if server.identity is not None and server.tls is not None:
        raise ConfigError("[server.identity] and [server.tls] are mutually exclusive; remove one of them")
    if server.identity is not None:
        if server.insecure:
            raise ConfigError("server.insecure contradicts [server.identity]; remove one of them")
        return _own_authority(server.identity, now)
    if server.tls is not None and server.tls.ca_file is not None:
        if server.insecure:
            raise ConfigError("server.insecure contradicts server.tls.ca_file; remove one of them")
        return _external_authority(server.tls, now)
    return _unauthenticated(server)


def _own_authority(identity: IdentityConfig, now: Callable[[], float]) -> Security:
    authority = load_authority(identity.folder, now)
    if identity.folder.stat().st_mode & _PRIVATE_FOLDER:
        raise ConfigError(
            f"server.identity.folder: other users on this machine can access {identity.folder}, "
            f"which holds the CA's private key; run chmod 700 {identity.folder}"
        )
    registry = Registry(identity.folder)
    seconds = identity.certificate_days * DAY_SECONDS
    return Security(
        "mutual TLS: every caller presents a certificate from this federation's own CA",
        IssuedCertificates(authority, identity.names, seconds),
        Gate(registry, now),
        Issuer(authority, registry, seconds),
        asks_for_certificates=True,
        registry=registry,
    )


def _external_authority(tls: TlsConfig, now: Callable[[], float]) -> Security:
    return Security(
        f"mutual TLS: every caller presents a certificate from the CA in {tls.ca_file}",
        WatchedCertificates(Tls(tls.ca_file, tls.certificate_file, tls.key_file)),
        Gate(None, now),
        asks_for_certificates=True,
    )


def _unauthenticated(server: ServerConfig) -> Security:
    is_local = is_loopback(server.listen)
    if not is_local and not server.insecure:
        found = "has no ca_file, so clients are not authenticated" if server.tls else "is not set"
        raise ConfigError(
            f"server.listen: {server.listen} can be reached from other machines, but [server.tls] {found}. "
            "Run `raflora init FOLDER` to create a certificate authority and settings for mutual TLS, or set "
            "server.insecure = true if a private network or a tunnel protects it"
        )
    warning = "" if is_local else "INSECURE: "
    whom = "anyone on this machine" if is_local else "ANYONE WHO CAN REACH THIS ADDRESS"
    if server.tls is None:
        return Security(f"{warning}no TLS: {whom} has full access")
    tls_credentials = WatchedCertificates(Tls(None, server.tls.certificate_file, server.tls.key_file))
    return Security(f"{warning}TLS without client certificates: {whom} has full access", tls_credentials)
