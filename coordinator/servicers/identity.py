"""IdentityService: issues and renews certificates from signing requests."""

import asyncio
from collections.abc import Callable

import structlog

from raflora.common.auth.certificates import Certificate
from raflora.common.errors import NotAuthenticated
from raflora.common.system.failpoints import reach
from raflora.coordinator.identity.caller import current_caller
from raflora.coordinator.identity.issuer import Issuer
from raflora.coordinator.log_throttle import LogThrottle
from raflora.coordinator.membership.rate_limit import RateLimiter
from raflora.coordinator.servicers.interceptor import Context
from raflora.coordinator.syslog_forwarder import SECURITY
from raflora.v1 import identity_pb2 as pb
from raflora.v1 import identity_pb2_grpc

log = structlog.get_logger()


class IdentityServicer(identity_pb2_grpc.IdentityServiceServicer):
    """See proto/raflora/v1/identity.proto."""

    def __init__(self, issuer: Issuer, clock: Callable[[], float]) -> None:
        """`clock` returns seconds and is used to rate-limit renewals."""
        self._issuer = issuer
        self._clock = clock
        self._rate_limiter = RateLimiter()
        self._log_throttle = LogThrottle()

    async def Enrol(self, request: pb.EnrolRequest, context: Context) -> pb.EnrolResponse:
        """Issue a worker's first certificate. This completes even on disconnect; a retry uses the same key."""
        certificate, client_id = await asyncio.to_thread(
            self._issuer.enrol, _caller(), request.signing_request, request.worker
        )
        if self._log_throttle.unsaid(client_id, self._clock()) >= 0:
            log.info("worker let in", client=client_id)
            SECURITY.info("enrolled worker %s", client_id)
        reach("identity.answering")
        return pb.EnrolResponse(
            certificate=certificate, authority=self._issuer.authority.certificate, client_id=client_id
        )

    async def Renew(self, request: pb.RenewRequest, context: Context) -> pb.RenewResponse:
        """Issue a new certificate for the same key."""
        caller = _caller()
        who = str(caller.subject)
        now = self._clock()
        self._rate_limiter.check(who, now)
        self._rate_limiter.spend(who, now)
        certificate = await asyncio.to_thread(self._issuer.renew, caller, request.signing_request)
        log.info("certificate renewed", who=who)
        return pb.RenewResponse(certificate=certificate, authority=self._issuer.authority.certificate)


def _caller() -> Certificate:
    caller = current_caller()
    if caller is None:
        raise NotAuthenticated("this call needs a certificate")
    return caller.certificate
