"""Enrollment and renewal: the worker obtains its first certificate with a join token and renews it automatically.

Requests are idempotent, because the key is stored durably before the first request.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from functools import partial

import structlog

from raflora.common.auth.certificates import Certificate, read_certificate
from raflora.common.auth.identity_folder import ADDRESS_FILE, IdentityFolder
from raflora.common.auth.join_token import JoinToken
from raflora.common.errors import (
    BadJoinToken,
    ConfigError,
    NotAllowed,
    NotAuthenticated,
    ProtocolTooOld,
    RafloraError,
    Revoked,
    StorageFailed,
)
from raflora.common.text.timestamps import format_timestamp
from raflora.common.transport.channel import Tls
from raflora.common.version import software_version
from raflora.worker.agent.auth import certificates
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.retry import Clock, Retrier, pause_seconds
from raflora.worker.config import CoordinatorAddress, TlsConfig, WorkerConfig, client_id_of

LONGEST_SLEEP_SECONDS = 3600.0  # wake up regularly, so that a machine that was suspended notices the elapsed time
WATCH_SECONDS = 30.0  # interval between checks of the site's own certificate files
_JITTER = 0.1  # jitter, as a fraction of the renewal window, so that workers enrolled together do not renew together
# Errors that a retry cannot fix. Retrying after a failed fsync is especially unsafe.
_FATAL_ERRORS = (Revoked, NotAuthenticated, NotAllowed, BadJoinToken, StorageFailed)

# Runs forever, and raises Revoked or NotAuthenticated when no valid certificate can be obtained.
Maintainer = Callable[[], Awaitable[None]]

log = structlog.get_logger()


@dataclass(frozen=True)
class Admission:
    """The coordinator connection to use, and this worker's identity on it."""

    where: CoordinatorAddress
    client_id: str
    identity: IdentityFolder | None = None  # None: no TLS, or certificates from the site's own CA


async def admit(config: WorkerConfig, retrier: Retrier, clock: Clock, *, anew: bool = False) -> Admission:
    """Return this worker's identity. With a join token and no certificate, enroll first, retrying indefinitely.

    An existing certificate takes precedence over the token, unless it has expired or `anew` says that it was rejected.
    Raises ConfigError for contradictory settings, BadJoinToken, Revoked or NotAuthenticated.
    """
    where = config.coordinator
    has_token = bool(where.join_token) or where.join_token_file is not None
    if where.tls is not None or where.insecure:
        if has_token:
            other = "[coordinator.tls]" if where.tls is not None else "insecure = true"
            raise ConfigError(f"coordinator: a join token and {other} contradict each other; remove one")
        return Admission(where, client_id_of(config.name))
    folder = certificates.identity_in(config.state_dir)
    folder.sweep()
    if not folder.is_complete:
        if not has_token:
            return Admission(where, client_id_of(config.name))
        return await _enroll(config, folder, retrier, clock)
    certificate = certificates.certificate_in(folder)
    _check_same_authority(where, folder)
    now = clock.wall_time()
    if anew or now >= certificate.not_after:
        if not has_token:
            raise certificates.expiry_error(certificate, folder, now)
        return await _enroll(config, folder, retrier, clock)
    if now < certificate.not_before:
        log.warning(
            "this certificate is not valid yet: is this machine's clock right?",
            valid_from=format_timestamp(certificate.not_before),
            clock=format_timestamp(now),
        )
    return _admission(config, folder, certificate)


async def handshake_by_token(config: WorkerConfig, clock: Clock) -> HandshakeResult | None:
    """Fetch the welcome message without using up the join token.

    Returns None if this worker has enrolled, or has no unused token.
    """
    where = config.coordinator
    if where.tls is not None or where.insecure or certificates.identity_in(config.state_dir).is_complete:
        return None
    if (token := certificates.join_token_of(where)) is None:
        return None
    client = _client_with(token, config, clock)
    try:
        return await Retrier(config.state_dir, clock).run(lambda: client.handshake(is_joining=False))
    except NotAllowed:
        return None
    finally:
        await client.close()


def maintainer_of(admission: Admission, client: CoordinatorClient, retrier: Retrier, clock: Clock) -> Maintainer | None:
    """Return what keeps the certificates valid, or None if there are none."""
    if admission.identity is not None:
        return partial(_renew_when_due, admission.identity, client, retrier, clock)
    tls = admission.where.tls
    if tls is not None and (tls.ca_file or tls.certificate_file):
        return partial(_watch_files, Tls(tls.ca_file, tls.certificate_file, tls.key_file), client, clock)
    return None


async def _renew_when_due(folder: IdentityFolder, client: CoordinatorClient, retrier: Retrier, clock: Clock) -> None:
    """Renew a certificate from the federation's CA whenever a third of its lifetime is left."""
    certificate = certificates.certificate_in(folder)
    failures = 0
    spread = _JITTER * clock.chance()
    while True:
        due_seconds = _due_at(certificate, spread) - clock.wall_time()
        if due_seconds > 0:
            await clock.sleep(min(due_seconds, LONGEST_SLEEP_SECONDS))
            continue
        try:
            certificate = await _renewed(certificate, folder, client)
        except _FATAL_ERRORS:
            raise
        except RafloraError as error:
            if (now := clock.wall_time()) >= certificate.not_after:
                raise certificates.expiry_error(certificate, folder, now) from None
            expires = format_timestamp(certificate.not_after)
            log.warning("the certificate is not renewed yet; trying again", why=str(error), expires=expires)
        else:
            retrier.made()
            log.info("certificate renewed", expires=format_timestamp(certificate.not_after))
            if _due_at(certificate, spread) > clock.wall_time():
                failures = 0
                spread = _JITTER * clock.chance()
                continue
        # The renewal failed, or the new certificate is already due. Back off in both cases.
        failures += 1
        await clock.sleep(pause_seconds(failures, clock.chance()))


async def _renewed(certificate: Certificate, folder: IdentityFolder, client: CoordinatorClient) -> Certificate:
    """Request a new certificate and start using it."""
    key = await asyncio.to_thread(certificates.key_in, folder)
    issued = await client.renew(certificates.request_for(key, certificate.subject.name))
    trusted = folder.tls.read().authority or b""
    renewed = await asyncio.to_thread(certificates.store_certificate, folder, issued, key, trusted)
    await client.reconnect()
    return renewed


async def _watch_files(tls: Tls, client: CoordinatorClient, clock: Clock) -> None:
    """Poll the site's own certificate files, and reconnect after a change."""
    seen = tls.stamps
    while True:
        await clock.sleep(WATCH_SECONDS)
        if (found := tls.stamps) == seen:
            continue
        try:
            await asyncio.to_thread(certificates.check_files, tls)
            await client.reconnect()
        except ConfigError as error:
            # The files may be replaced one at a time. Keep the previous certificates until the next check.
            log.warning("the certificate files have changed, and are not used", why=str(error))
        else:
            seen = found
            log.info("certificate files read again")


async def _enroll(config: WorkerConfig, folder: IdentityFolder, retrier: Retrier, clock: Clock) -> Admission:
    token = certificates.join_token_of(config.coordinator)
    if token is None:
        raise ConfigError("coordinator: a join token is needed to enroll")
    client = _client_with(token, config, clock)
    address = _address_of(config.coordinator, token.address)
    try:
        key = await asyncio.to_thread(certificates.key_in, folder)
        name = client.client_id
        request = certificates.request_for(key, name)
        try:
            issued = await retrier.run(lambda: client.enrol(request, name))
        except Revoked:
            # A key that was revoked with its site stays revoked, but the token may be for a re-admitted site.
            key = await asyncio.to_thread(certificates.replace_key, folder)
            another = certificates.request_for(key, name)
            issued = await retrier.run(lambda: client.enrol(another, name))
    except ProtocolTooOld:
        raise BadJoinToken(f"{address} issues no certificates: is it the coordinator that the token is for?") from None
    finally:
        await client.close()
    trusted = token.authority.encode()
    await asyncio.to_thread(folder.write, ADDRESS_FILE, f"{address}\n".encode())  # later starts need no token
    certificate = await asyncio.to_thread(certificates.store_certificate, folder, issued, key, trusted)
    log.info("came in", who=str(certificate.subject), expires=format_timestamp(certificate.not_after))
    return _admission(config, folder, certificate)


def _client_with(token: JoinToken, config: WorkerConfig, clock: Clock) -> CoordinatorClient:
    _check_token(token, clock.wall_time())
    return CoordinatorClient(
        config.coordinator.model_copy(update={"address": _address_of(config.coordinator, token.address)}),
        Credentials(client_id_of(config.name), "", software_version()),
        join_token=certificates.pem_of(token),
    )


def _admission(config: WorkerConfig, folder: IdentityFolder, certificate: Certificate) -> Admission:
    files = TlsConfig(**asdict(folder.tls))
    address = _address_of(config.coordinator, folder.address)
    where = config.coordinator.model_copy(update={"address": address, "tls": files})
    return Admission(where, certificate.subject.name, folder)


def _address_of(where: CoordinatorAddress, known: str) -> str:
    """Return the address from the settings if it is set, otherwise the one from the token or the identity folder."""
    return where.address if "address" in where.model_fields_set or not known else known


def _check_token(token: JoinToken, now: float) -> None:
    try:
        certificate = read_certificate(token.certificate.encode())
    except NotAuthenticated as error:
        raise BadJoinToken(f"the join token of site {token.site}: {error}") from None
    if now >= certificate.not_after:
        raise BadJoinToken(
            f"the join token of site {token.site} expired on {format_timestamp(certificate.not_after)} (this "
            f"machine's clock: {format_timestamp(now)}); the operator can make a new one: "
            f"raflora site add {token.site} --again --folder FOLDER"
        )


def _check_same_authority(where: CoordinatorAddress, folder: IdentityFolder) -> None:
    """Raise ConfigError if a readable join token belongs to a different federation than the stored identity."""
    try:
        token = certificates.join_token_of(where)
    except (ConfigError, BadJoinToken) as error:
        # The token has been used. Deleting its file is recommended, and must not stop the worker.
        log.debug("the join token is not looked at", why=str(error))
        return
    if token is None:
        return
    stored_ca = folder.tls.read().authority or b""
    if certificates.authority_of(token.authority.encode()) != certificates.authority_of(stored_ca):
        raise ConfigError(
            f"{folder.path} holds an identity from a different federation than the join token; use a separate "
            f"state_dir for the new federation, or delete {folder.path} if the old one has finished"
        )


def _due_at(certificate: Certificate, spread: float) -> float:
    third_seconds = (certificate.not_after - certificate.not_before) / 3
    return certificate.not_after - third_seconds * (1 - spread)
