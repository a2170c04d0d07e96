"""Issuance of certificates for join tokens and renewals. The registry approves each request and the CA signs it."""

from dataclasses import dataclass

from raflora.common.auth.certificates import (
    Certificate,
    digest_of_key,
    key_of_request,
    new_key,
    private_key,
    read_certificate,
)
from raflora.common.auth.identity import Role, Subject
from raflora.common.auth.join_token import JoinToken
from raflora.common.errors import NotAllowed
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.coordinator.identity.authority import Authority
from raflora.coordinator.identity.registry import (
    Organisation,
    Person,
    Registry,
    Token,
    check_name,
    check_site_name,
    serial_of,
)


@dataclass(frozen=True)
class Issuer:
    """The issuer of a federation's certificates. `enrol` and `renew` do file I/O, so call them in a thread."""

    authority: Authority
    registry: Registry
    certificate_seconds: float

    def enrol(self, token: Certificate, signing_request: bytes, worker: str) -> tuple[bytes, str]:
        """Issue a worker's first certificate, and return it (PEM) with the client ID.

        One use of the join token is consumed before the certificate is signed.

        Raises InvalidRequest, BadJoinToken, Revoked or IdentityConflict.
        """
        key = key_of_request(signing_request)
        subject = self.registry.admit(token, digest_of_key(key), worker)
        return self.authority.issue(subject, key, self.certificate_seconds), subject.name

    def renew(self, caller: Certificate, signing_request: bytes) -> bytes:
        """Issue a new PEM certificate for the caller's key. Raises InvalidRequest, NotAllowed or Revoked."""
        key = key_of_request(signing_request)
        if digest_of_key(key) != caller.key_digest:
            raise NotAllowed(f"{caller.subject} may renew the certificate of its own key only")
        self.registry.check(caller)
        return self.authority.issue(caller.subject, key, self.certificate_seconds)

    # ------------------------------------------------------------ operator commands

    def invite(
        self, site: str, *, workers: int, days: float, again: bool, address: str
    ) -> tuple[Organisation, JoinToken]:
        """Register a site with a new join token for `workers` workers. Raises ConfigError like `Registry.add_site`."""
        check_site_name(site)
        key = new_key()
        seconds = days * DAY_SECONDS
        subject = Subject(Role.JOIN, site, site)
        pem = self.authority.issue(subject, private_key(key).public_key(), seconds)
        certificate = read_certificate(pem)
        known = self.registry.site(site)
        is_alone = workers == 1 and not (known and any(client_id != site for client_id in known.keys))
        token = Token(serial_of(certificate), workers, is_alone, certificate.not_after)
        added = self.registry.add_site(site, token, again=again)
        return added, JoinToken(address, site, self.authority.certificate.decode(), pem.decode(), key.decode())

    def give_access(self, name: str, role: Role, days: float, *, again: bool, key: bytes = b"") -> tuple[bytes, bytes]:
        """Issue an observer's or operator's certificate, and return it with its key (both PEM).

        A new key is generated unless one is given. Raises ConfigError like `Registry.add_person`.
        """
        check_name(name)
        key = key or new_key()
        pem = self.authority.issue(Subject(role, name, name), private_key(key).public_key(), days * DAY_SECONDS)
        self.registry.add_person(Person(name, role, read_certificate(pem).key_digest), again=again)
        return pem, key
