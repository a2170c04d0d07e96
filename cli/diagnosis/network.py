"""Read-only checks of the connection to a coordinator: address, proxy, DNS, TCP, TLS, protocol and clocks."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from raflora.cli.diagnosis.checks import Check, Verdict, failed, ok, warning, worst
from raflora.cli.diagnosis.classes import check_classes, unchecked_classes
from raflora.cli.diagnosis.machine import check_private
from raflora.cli.support.formatting import human_seconds, plain
from raflora.common.auth.certificates import describe, read_certificate
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.auth.join_token import JoinToken
from raflora.common.errors import (
    ConfigError,
    NotAllowed,
    NotAuthenticated,
    OnStandby,
    RafloraError,
    Unavailable,
)
from raflora.common.text.timestamps import DAY_SECONDS, format_timestamp
from raflora.common.transport.channel import (
    REASON_KEY,
    Pem,
    Tls,
    addresses_of,
    client_channel,
    host_of,
    is_this_machine,
    proxy_of,
)
from raflora.common.transport.proxy import PROXY_FORM, unusable_variable
from raflora.common.transport.reachability import SERVER_USES_TLS, ContactStep, ProbeResult, probe
from raflora.common.transport.wire_errors import error_from_status
from raflora.common.version import PROTOCOL, PROTOCOL_OLDEST, is_older, software_version
from raflora.v1 import federation_pb2, federation_pb2_grpc, status_pb2, status_pb2_grpc
from raflora.worker.agent.auth.certificates import authority_of, certificate_in, check_files, pem_of
from raflora.worker.agent.guard.agreed_protection import check_agreed_protection
from raflora.worker.agent.guard.policy import PolicyRefused, check_handshake
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.transport.presigned_urls import StoreFailed, check_reachable
from raflora.worker.agent.transport.wire_messages import handshake_result_of
from raflora.worker.config import WorkerConfig

MOST_CLOCK_SECONDS = 60.0
FEW_DAYS_SECONDS = 7 * DAY_SECONDS
_ADVICE = {
    ContactStep.ADDRESS: "write it as HOST:PORT",
    ContactStep.NAME: "check the spelling and this machine's DNS",
    ContactStep.TCP: "check that the coordinator is running and that no firewall blocks this port",
    ContactStep.TLS: "the message above names the side to fix; `raflora doctor` on the other machine may show more",
    ContactStep.HTTP2: "check host and port; any proxy in between must forward HTTP/2",
}
_TRY_A_PROXY = f"if this network requires a proxy, set HTTPS_PROXY={PROXY_FORM} (`raflora docs proxy`); otherwise "
_STANDBY = "standby"  # the name of the last check if the coordinator is on standby
_NEEDS_CREDENTIALS = "ask the operator for credentials (`raflora site add` or `raflora access add`)"
_NAMES = {
    ContactStep.ADDRESS: "address",
    ContactStep.PROXY: "proxy",
    ContactStep.NAME: "DNS",
    ContactStep.TCP: "TCP",
    ContactStep.TLS: "TLS",
    ContactStep.HTTP2: "gRPC",
}


@dataclass(frozen=True)
class Target:
    """A coordinator's address, and the credentials with which to connect."""

    address: str
    tls: Tls | Pem | None
    timeout_seconds: float
    is_join_token: bool = False  # a join token replaces the certificate and permits only enrollment
    looks_on: bool = False  # connect as an observer or operator, who may not use the workers' handshake
    site: WorkerConfig | None = None  # the site's settings, if a worker is being checked


async def check_connections(target: Target) -> list[Check]:
    """Check the connection to each coordinator. If one of them is serving, other failures become warnings."""
    results = [await check_connection(replace(target, address=address)) for address in addresses_of(target.address)]
    is_served = any(worst(checks) is not Verdict.FAILED and checks[-1].name != _STANDBY for checks in results)
    return [
        replace(check, verdict=Verdict.WARNING) if is_served and check.verdict is Verdict.FAILED else check
        for check in chain.from_iterable(results)
    ]


async def check_connection(target: Target) -> list[Check]:
    """Check each connection step until one fails. If all succeed, check the coordinator's responses."""
    checks = []
    if not is_this_machine(target.address) and (variable := unusable_variable(host_of(target.address))):
        ignored = f"{variable} is ignored, because it is not an HTTP proxy"
        checks.append(warning("proxy", ignored, f"write it as {PROXY_FORM}"))
    probed = await asyncio.to_thread(probe, target.address, target.tls, target.timeout_seconds, time.time())
    checks += steps(target, probed)
    return checks + await _check_responses(target) if probed.failed is ContactStep.DONE else checks


def steps(target: Target, probed: ProbeResult) -> Iterator[Check]:
    """Convert the result of a connection probe to one check per step."""
    server = probed.server
    proxy = proxy_of(target.address)
    direct = {
        ContactStep.NAME: ", ".join(probed.addresses),
        ContactStep.TCP: f"connected in {human_seconds(probed.seconds)}",
    }
    findings = {
        ContactStep.ADDRESS: target.address,
        **({ContactStep.PROXY: f"{proxy} connects in {human_seconds(probed.seconds)}"} if proxy else direct),
        ContactStep.TLS: f"issued by {server.issuer!r}, valid until {format_timestamp(server.not_after)}"
        if server
        else "",
        ContactStep.HTTP2: "a gRPC server responds",
    }
    for step, found in findings.items():
        if step is probed.failed:
            needs_tls = step is ContactStep.HTTP2 and probed.cause == SERVER_USES_TLS
            advice = probed.cure or (_NEEDS_CREDENTIALS if needs_tls else _ADVICE[step])
            may_need_proxy = step in direct and not is_this_machine(target.address)
            yield failed(_NAMES[step], probed.cause, _TRY_A_PROXY * may_need_proxy + advice)
            return
        if step is not ContactStep.TLS or target.tls is not None:
            yield ok(_NAMES[step], found)
        elif not target.address.startswith("unix:"):
            yield ok(_NAMES[step], "none: the connection is not encrypted")


async def _check_responses(target: Target) -> list[Check]:
    async with client_channel(target.address, target.tls) as channel:
        try:
            checks = await _check_federation(channel, target)
        except OnStandby as error:
            return [ok(_STANDBY, plain(str(error)))]
        except RafloraError as error:
            return [_refused(error)]
        return checks + await _warnings(channel, target) if target.site is None and not target.is_join_token else checks


async def _check_federation(channel: grpc.aio.Channel, target: Target) -> list[Check]:
    if target.looks_on:
        status = await _status(channel, target)
        return [ok("federation", f"{plain(status.federation)}; coordinator version {plain(status.software_version)}")]
    if not target.is_join_token:
        with suppress(NotAllowed):  # a certificate from an external CA may belong to a person instead of a worker
            return await _handshake(channel, target)
    await _health(channel, target)
    serving = ok("federation", "serving; its name and clock are visible only to workers with a certificate")
    return [serving, *([] if target.site is None else unchecked_classes(target.site))]


async def _warnings(channel: grpc.aio.Channel, target: Target) -> list[Check]:
    """Return the warnings in the federation's status, if these credentials may read it."""
    try:
        status = await _status(channel, target)
    except RafloraError:
        return []  # a worker certificate, for example, has no access to the status
    return [warning("status", plain(text), plain(status.advice.get(text, ""))) for text in status.warnings]


async def _status(channel: grpc.aio.Channel, target: Target) -> status_pb2.FederationStatus:
    stub = status_pb2_grpc.StatusServiceStub(channel)
    return (await _call(stub.GetStatus, status_pb2.GetStatusRequest(), target)).status


async def _handshake(channel: grpc.aio.Channel, target: Target) -> list[Check]:
    request = federation_pb2.HandshakeRequest(
        protocol_min=PROTOCOL_OLDEST,
        protocol_max=PROTOCOL,
        software_version=software_version(),
        has_adapter_muon=True,
        has_chat_adamw=True,
    )
    stub = federation_pb2_grpc.FederationServiceStub(channel)
    asked_at = time.time()
    answer = await _call(stub.Handshake, request, target)
    answered_at = time.time()
    model = f", base model {plain(answer.model.base_model)}" if answer.model.base_model else ""
    versions = f"protocol {answer.protocol}, coordinator version {plain(answer.software_version)}"
    checks = [ok("federation", f"{plain(answer.federation)}{model}; {versions}")]
    if is_older(answer.software_version, than=software_version()):
        what = f"the coordinator runs raflora {plain(answer.software_version)}, this machine {software_version()}"
        checks.append(warning("upgrade", what, "upgrade the coordinator first: it may lack features of this version"))
    if target.site is not None:
        checks.append(_allowed(target.site, handshake_result_of(answer)))
        named = check_classes(target.site, answer.model.task, answer.model.labels)
        checks += await asyncio.to_thread(list, named)
    return [*checks, clock(answer.wall_time_seconds - (asked_at + answered_at) / 2)]


def _allowed(site: WorkerConfig, handshake: HandshakeResult) -> Check:
    try:
        check_handshake(site.policy, handshake)
        check_agreed_protection(site, handshake)
    except PolicyRefused as error:
        advice = "the worker would refuse to join; change the site's policy or the federation's settings"
        return failed("policy", plain(str(error)), advice)
    return ok("policy", "allows this federation")


async def _health(channel: grpc.aio.Channel, target: Target) -> None:
    answer = await _call(health_pb2_grpc.HealthStub(channel).Check, health_pb2.HealthCheckRequest(), target)
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        raise OnStandby("this coordinator is not serving; another one may be the leader")


async def _call[Answer](method: Callable[..., Awaitable[Answer]], request: object, target: Target) -> Answer:
    """Make one call. Raises the RafloraError that its status stands for."""
    try:
        return await method(request, timeout=target.timeout_seconds)
    except grpc.aio.AioRpcError as error:
        trailing = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
        details = error.details() or "no details"
        if REASON_KEY not in trailing and error.code() is grpc.StatusCode.UNIMPLEMENTED:
            raise Unavailable(f"{target.address} is a gRPC server, but not a coordinator: {plain(details)}") from None
        raise error_from_status(error.code().name, details, trailing, target.address) from None


def _refused(error: RafloraError) -> Check:
    advice = {
        "revoked": "ask the operator for a new join token (raflora site add SITE --folder FOLDER) or identity "
        "(raflora access add)",
        "bad_join_token": "ask the operator for a new join token (raflora site add SITE --again --folder FOLDER)",
        "not_authenticated": "use credentials of this federation: a join token, or --identity FOLDER",
        "unavailable": "check host and port, or try again",
        "protocol_unsupported": "install the same raflora version as the coordinator",
    }
    return failed("federation", plain(str(error)), advice.get(error.reason, ""))


def clock(ahead_seconds: float) -> Check:
    """Check the clock offset. `ahead_seconds` is the coordinator's time minus this machine's."""
    if abs(ahead_seconds) <= MOST_CLOCK_SECONDS:
        return ok("clock", f"{abs(ahead_seconds):.1f} s apart")
    which = "behind" if ahead_seconds > 0 else "ahead of"
    return warning(
        "clock",
        f"this machine's clock is {human_seconds(abs(ahead_seconds))} {which} the coordinator's",
        "correct the wrong clock (timedatectl, chrony): certificate validity depends on it",
    )


def check_identity(folder: IdentityFolder, now: float) -> Iterator[Check]:
    """Check the subject and the validity period of the certificate in an identity folder."""
    try:
        certificate = certificate_in(folder)
    except ConfigError as error:
        yield failed("identity", str(error), "enroll again with a new join token, or use a complete identity folder")
        return
    left_seconds = certificate.not_after - now
    until = f"{certificate.subject}, valid until {format_timestamp(certificate.not_after)}"
    site = certificate.subject.organisation
    again = f"ask the operator for a new join token: raflora site add {site} --again --folder FOLDER"
    if left_seconds <= 0:
        yield failed("identity", f"{until}: expired (this machine's clock: {format_timestamp(now)})", again)
    elif now < certificate.not_before:
        yield failed(
            "identity",
            f"{certificate.subject}, valid from {format_timestamp(certificate.not_before)} "
            f"(this machine's clock: {format_timestamp(now)})",
            "correct this machine's clock",
        )
    elif certificate.is_due(now):
        yield warning(
            "identity",
            f"{until} ({human_seconds(left_seconds)} left)",
            "a running worker renews it automatically; for a person, issue a new one with `raflora access add`",
        )
    else:
        yield ok("identity", f"{until} ({human_seconds(left_seconds)} left)")
    yield from check_private("identity", {"the key": folder.path / "key.pem"})


def check_store(store: str) -> Check:
    """Check that the object store for direct adapter transfers is reachable."""
    try:
        check_reachable(store)
    except StoreFailed as error:
        advice = "correct coordinator.store or open the firewall; until then, adapters go through the coordinator"
        return warning("store", f"{store}: {plain(str(error))}", advice)
    return ok("store", f"{store} is reachable; the worker's log shows whether transfers use it")


def is_human_identity(folder: IdentityFolder) -> bool:
    """Return whether the identity is an observer's or operator's. `check_identity` reports invalid identities."""
    try:
        return certificate_in(folder).subject.role in {Role.OBSERVER, Role.OPERATOR}
    except ConfigError:
        return False


def check_join_token(token: JoinToken, now: float) -> Check:
    """Check that a join token is valid and unexpired. Only the coordinator knows whether it is used up."""
    try:
        certificate = read_certificate(pem_of(token).certificate or b"")
        authority_of(token.authority.encode())
    except (NotAuthenticated, ConfigError) as error:
        return failed("join token", f"for site {plain(token.site)}: {error}", "ask the operator for a new one")
    until = f"for site {plain(token.site)}, valid until {format_timestamp(certificate.not_after)}"
    if now >= certificate.not_after:
        return failed(
            "join token",
            f"{until}: expired (this machine's clock: {format_timestamp(now)})",
            f"ask the operator for a new one: raflora site add {plain(token.site)} --again --folder FOLDER",
        )
    return warning("join token", until, "whether it is used up can be checked only by starting the worker")


def check_certificate_files(tls: Tls, now: float) -> Iterator[Check]:
    """Check that certificate files from an external CA are consistent and not about to expire."""
    try:
        check_files(tls)
        certificate = describe(tls.certificate_file.read_bytes()) if tls.certificate_file else None
    except (ConfigError, OSError) as error:
        yield failed("certificate files", str(error))
        return
    if certificate is None:
        yield ok("certificate files", f"CA: {tls.ca_file or 'the system trust store'}; no certificate for this machine")
    elif now >= certificate.not_after:
        yield failed("certificate files", f"expired: {certificate.validity(now)}", "renew the certificate")
    elif certificate.not_after - now < FEW_DAYS_SECONDS:
        yield warning(
            "certificate files", f"valid until {format_timestamp(certificate.not_after)}", "renew the certificate soon"
        )
    else:
        yield ok(
            "certificate files",
            f"issued by {certificate.issuer!r}, valid until {format_timestamp(certificate.not_after)}",
        )
    if tls.key_file:
        yield from check_private("certificate files", {"the key": Path(tls.key_file)})
