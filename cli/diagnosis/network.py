"""Checks of the way to a coordinator: address, name, TCP, TLS, certificates, protocol, clocks. Nothing is changed."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc

from raflora.cli.diagnosis.checks import Check, Verdict, failed, ok, warning, worst
from raflora.cli.diagnosis.classes import check_classes, unchecked_classes
from raflora.cli.diagnosis.machine import check_private
from raflora.cli.support.formatting import human_seconds, plain
from raflora.cli.watching.advice import advice_for
from raflora.common.auth.certificates import describe, read_certificate
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import IdentityFolder
from raflora.common.auth.join_token import JoinToken
from raflora.common.errors import (
    BadJoinToken,
    ConfigError,
    NotAllowed,
    NotAuthenticated,
    OnStandby,
    RafloraError,
    Unavailable,
)
from raflora.common.text.timestamps import DAY_SECONDS, moment
from raflora.common.transport.channel import REASON_KEY, Pem, Tls, addresses_of, client_channel, host_of, proxy_for
from raflora.common.transport.reachability import THEY_SPEAK_TLS, ContactStep, Probed, probe
from raflora.common.transport.wire_errors import meaning_of
from raflora.common.version import PROTOCOL, PROTOCOL_OLDEST, is_older, software_version
from raflora.v1 import federation_pb2, federation_pb2_grpc, status_pb2, status_pb2_grpc
from raflora.worker.auth.certificates import authority_of, certificate_in, check_files, pem_of
from raflora.worker.config import SitePolicy, WorkerConfig
from raflora.worker.guard.policy import PolicyRefused, check_sums, check_welcome
from raflora.worker.messages import Welcome
from raflora.worker.transport.presigned_urls import StoreFailed, knock
from raflora.worker.transport.wire_messages import welcome_of

MOST_CLOCK_SECONDS = 60.0
FEW_DAYS_SECONDS = 7 * DAY_SECONDS
_ADVICE = {
    ContactStep.ADDRESS: "write it as HOST:PORT",
    ContactStep.NAME: "check the spelling, and this machine's DNS",
    ContactStep.TCP: "is the coordinator running there, and does every firewall on the way let this port through?",
    ContactStep.TLS: "the sentence says which side must change; `raflora doctor` on the other machine may say more",
    ContactStep.HTTP2: "check host and port; a proxy in between must pass HTTP/2 on",
}
_STANDBY = "standby"  # the check that ends the way to a coordinator that waits
_SHOW_SOMETHING = "`raflora site add` and `raflora access add`, at the operator's, make what has to be shown"
_NAMES = {
    ContactStep.ADDRESS: "address",
    ContactStep.NAME: "DNS",
    ContactStep.TCP: "TCP",
    ContactStep.TLS: "TLS",
    ContactStep.HTTP2: "gRPC",
}


@dataclass(frozen=True)
class Target:
    """Whom to reach, and as whom."""

    address: str
    tls: Tls | Pem | None
    timeout_seconds: float
    is_join_token: bool = False  # shown instead of a certificate: it may do nothing but come in
    looks_on: bool = False  # as a person: the handshake is for workers
    policy: SitePolicy | None = None  # of a site that would take part
    site: WorkerConfig | None = None  # likewise


async def check_ways(target: Target) -> AsyncIterator[Check]:
    """The way to each coordinator of the federation; one to a coordinator that serves is enough."""
    ways = [
        [check async for check in check_way(replace(target, address=address))]
        for address in addresses_of(target.address)
    ]
    is_enough = any(worst(way) is not Verdict.FAILED and way[-1].name != _STANDBY for way in ways)
    for check in (check for way in ways for check in way):
        yield replace(check, verdict=Verdict.WARNING) if is_enough and check.verdict is Verdict.FAILED else check


async def check_way(target: Target, now: Callable[[], float] = time.time) -> AsyncIterator[Check]:
    """Every step to the coordinator until one fails, then what it says."""
    if variable := proxy_for(target.address):  # the steps below go straight, which may be impossible here
        straight = f"no_proxy={host_of(target.address)} would go without it"
        yield ok("proxy", f"gRPC goes through the one in {variable}; {straight}")
        async for check in _conversation(target, now):
            yield check
        return
    probed = await asyncio.to_thread(probe, target.address, target.tls, target.timeout_seconds, now())
    for check in steps(target, probed):
        yield check
    if probed.failed is ContactStep.DONE:
        async for check in _conversation(target, now):
            yield check


def steps(target: Target, probed: Probed) -> Iterator[Check]:
    """A probe's result, a check a step."""
    server = probed.server
    told = {
        ContactStep.ADDRESS: target.address,
        ContactStep.NAME: ", ".join(probed.addresses),
        ContactStep.TCP: f"connected in {human_seconds(probed.seconds)}",
        ContactStep.TLS: f"certificate of {server.issuer!r}, good until {moment(server.not_after)}" if server else "",
        ContactStep.HTTP2: "a gRPC server answers",
    }
    for step, found in told.items():
        if step is probed.failed:
            is_in_the_clear = step is ContactStep.HTTP2 and probed.cause == THEY_SPEAK_TLS
            yield failed(_NAMES[step], probed.cause, _SHOW_SOMETHING if is_in_the_clear else _ADVICE[step])
            return
        if step is not ContactStep.TLS or target.tls is not None:
            yield ok(_NAMES[step], found)
        elif not target.address.startswith("unix:"):
            yield ok(_NAMES[step], "none: in the clear")


async def _conversation(target: Target, now: Callable[[], float]) -> AsyncIterator[Check]:
    async with client_channel(target.address, target.tls) as channel:
        try:
            for check in await _greeting(channel, target, now):
                yield check
        except OnStandby as error:
            yield ok(_STANDBY, plain(str(error)))
            return
        except RafloraError as error:
            yield _refused(error)
            return
        if target.policy is None and not target.is_join_token:
            for check in await _warnings(channel, target):
                yield check


async def _greeting(channel: grpc.aio.Channel, target: Target, now: Callable[[], float]) -> list[Check]:
    if target.looks_on:
        status = await _status(channel, target)
        return [ok("federation", f"{plain(status.federation)}; raflora {plain(status.software_version)} there")]
    if not target.is_join_token:
        with suppress(NotAllowed):  # a certificate of an authority of one's own may be a person's, too
            return await _handshake(channel, target, now)
    await _health(channel, target)
    serving = ok("federation", "serving; it tells its name and clock to workers with a certificate")
    return [serving, *([] if target.site is None else unchecked_classes(target.site))]


async def _warnings(channel: grpc.aio.Channel, target: Target) -> list[Check]:
    """What the federation's own status warns of, for who may see it."""
    try:
        status = await _status(channel, target)
    except RafloraError:
        return []  # to a worker's certificate, say
    return [warning("status", plain(text), advice_for(text)) for text in status.warnings]


async def _status(channel: grpc.aio.Channel, target: Target) -> status_pb2.FederationStatus:
    stub = status_pb2_grpc.StatusServiceStub(channel)
    try:
        answer = await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=target.timeout_seconds)
    except grpc.aio.AioRpcError as error:
        raise _meaning(error, target) from None
    return answer.status


async def _handshake(channel: grpc.aio.Channel, target: Target, now: Callable[[], float]) -> list[Check]:
    request = federation_pb2.HandshakeRequest(
        protocol_min=PROTOCOL_OLDEST, protocol_max=PROTOCOL, software_version=software_version()
    )
    stub = federation_pb2_grpc.FederationServiceStub(channel)
    asked_at = now()
    try:
        answer = await stub.Handshake(request, timeout=target.timeout_seconds)
    except grpc.aio.AioRpcError as error:
        raise _meaning(error, target) from None
    answered_at = now()
    model = f", base model {plain(answer.model.base_model)}" if answer.model.base_model else ""
    theirs = f"protocol {answer.protocol}, raflora {plain(answer.software_version)} there"
    checks = [ok("federation", f"{plain(answer.federation)}{model}; {theirs}")]
    if is_older(answer.software_version, than=software_version()):
        what = f"raflora {plain(answer.software_version)} there, {software_version()} here"
        checks.append(warning("upgrade", what, "upgrade the coordinator first: it may lack what this version offers"))
    if target.policy is not None:
        checks.append(_allowed(target.policy, welcome_of(answer)))
    if target.site is not None:
        named = check_classes(target.site, answer.model.task, answer.model.labels)
        checks += await asyncio.to_thread(list, named)
    if not answer.wall_time_seconds:
        return [*checks, ok("clock", "the coordinator does not tell its time")]
    return [*checks, clock(answer.wall_time_seconds - (asked_at + answered_at) / 2)]


def _allowed(policy: SitePolicy, welcome: Welcome) -> Check:
    try:
        check_welcome(policy, welcome)
        check_sums(policy, welcome)
    except PolicyRefused as error:
        return failed("policy", plain(str(error)), "the worker would refuse, too; change the one or the other")
    return ok("policy", "allows this federation")


async def _health(channel: grpc.aio.Channel, target: Target) -> None:
    try:
        stub = health_pb2_grpc.HealthStub(channel)
        answer = await stub.Check(health_pb2.HealthCheckRequest(), timeout=target.timeout_seconds)
    except grpc.aio.AioRpcError as error:
        raise _meaning(error, target) from None
    if answer.status != health_pb2.HealthCheckResponse.SERVING:
        raise OnStandby("this coordinator does not serve now: another one may")


def _meaning(error: grpc.aio.AioRpcError, target: Target) -> RafloraError:
    trailing = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
    details = error.details() or "no details"
    if REASON_KEY not in trailing and error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return Unavailable(f"{target.address} is a gRPC server, but no coordinator: {plain(details)}")
    return meaning_of(error.code().name, details, trailing, target.address)


def _refused(error: RafloraError) -> Check:
    advice = {
        "revoked": "ask the operator for a new join token (raflora site add SITE --folder FOLDER) or identity "
        "(raflora access add)",
        "bad_join_token": "ask the operator for a new join token (raflora site add SITE --again --folder FOLDER)",
        "not_authenticated": "show a certificate of this federation: a join token, or --identity FOLDER",
        "unavailable": "check host and port, or try again",
        "protocol_unsupported": "install the version of raflora that the coordinator has",
    }
    return failed("federation", plain(str(error)), advice.get(error.reason, ""))


def clock(ahead_seconds: float) -> Check:
    """How far the coordinator's clock is ahead of this machine's."""
    if abs(ahead_seconds) <= MOST_CLOCK_SECONDS:
        return ok("clock", f"{abs(ahead_seconds):.1f} s apart")
    which = "behind" if ahead_seconds > 0 else "ahead of"
    return warning(
        "clock",
        f"this machine's clock is {human_seconds(abs(ahead_seconds))} {which} the coordinator's",
        "set one of them right (timedatectl, chrony): certificates begin and end by them",
    )


def check_identity(folder: IdentityFolder, now: float) -> Iterator[Check]:
    """Who the certificate in an identity folder says we are, and for how long."""
    try:
        certificate = certificate_in(folder)
    except ConfigError as error:
        yield failed("identity", str(error), "start again with a new join token, or take a whole identity folder")
        return
    left_seconds = certificate.not_after - now
    until = f"{certificate.subject}, until {moment(certificate.not_after)}"
    site = certificate.subject.organisation
    again = f"ask the operator for a new join token: raflora site add {site} --again --folder FOLDER"
    if left_seconds <= 0:
        yield failed("identity", f"{until}: expired (this machine's clock: {moment(now)})", again)
    elif now < certificate.not_before:
        yield failed(
            "identity",
            f"{certificate.subject}, only from {moment(certificate.not_before)} (this machine's clock: {moment(now)})",
            "set this machine's clock",
        )
    elif certificate.is_due(now):
        yield warning(
            "identity",
            f"{until} ({human_seconds(left_seconds)} left)",
            "a running worker renews it by itself; a person's identity is made anew with `raflora access add`",
        )
    else:
        yield ok("identity", f"{until} ({human_seconds(left_seconds)} left)")
    yield from check_private("identity", {"the key": folder.path / "key.pem"})


def check_store(store: str) -> Check:
    """Whether the object store through which adapters may go answers at all."""
    try:
        knock(store)
    except StoreFailed as error:
        advice = "correct coordinator.store, or let it through the firewall; meanwhile the coordinator serves"
        return warning("store", f"{store}: {plain(str(error))}", advice)
    return ok("store", f"{store} answers; the worker's log says whether adapters go through it")


def is_of_a_person(folder: IdentityFolder) -> bool:
    """Whether an identity is an observer's or operator's; what is wrong with one, `check_identity` says."""
    try:
        return certificate_in(folder).subject.role in {Role.OBSERVER, Role.OPERATOR}
    except ConfigError:
        return False


def check_join_token(token: JoinToken, now: float) -> Check:
    """Whether a join token still lets in; whether its places are used only the coordinator knows."""
    try:
        certificate = read_certificate(pem_of(token).certificate or b"")
        authority_of(token.authority.encode())
    except (NotAuthenticated, ConfigError) as error:
        return failed("join token", f"for site {plain(token.site)}: {error}", "ask the operator for a new one")
    until = f"for site {plain(token.site)}, until {moment(certificate.not_after)}"
    if now >= certificate.not_after:
        return failed(
            "join token",
            f"{until}: expired (this machine's clock: {moment(now)})",
            f"ask the operator for a new one: raflora site add {plain(token.site)} --again --folder FOLDER",
        )
    return warning("join token", until, "whether it is used up shows only at the start")


def check_certificate_files(tls: Tls, now: float) -> Iterator[Check]:
    """Certificates of an authority of one's own: whether the files fit together, and for how long."""
    try:
        check_files(tls)
        mine = describe(tls.certificate_file.read_bytes()) if tls.certificate_file else None
    except (ConfigError, OSError) as error:
        yield failed("certificate files", str(error))
        return
    if mine is None:
        yield ok("certificate files", f"authority {tls.ca_file or 'of the system'}; no certificate of our own")
    elif now >= mine.not_after:
        yield failed("certificate files", f"expired: {mine.validity(now)}", "renew the certificate")
    elif mine.not_after - now < FEW_DAYS_SECONDS:
        yield warning("certificate files", f"until {moment(mine.not_after)}", "renew the certificate soon")
    else:
        yield ok("certificate files", f"of {mine.issuer!r}, until {moment(mine.not_after)}")
    if tls.key_file:
        yield from check_private("certificate files", {"the key": Path(tls.key_file)})


def bad_token(error: BadJoinToken | ConfigError) -> Check:
    """A token that cannot even be read."""
    return failed("join token", str(error), "copy the whole line again, or ask the operator for a new one")
