"""Access control for the dashboard, as a pure function of the request's headers and login token.

Behind an authenticating proxy, the dashboard has no login, so it must reject unknown host names. Otherwise another
website open in the same browser could point its own name at 127.0.0.1 and read everything (DNS rebinding). The attack
needs a host name, so every IP address is accepted.
"""

import hmac
import ipaddress
from dataclasses import dataclass, field
from enum import Enum
from hashlib import sha256
from urllib.parse import urlsplit

from starlette.requests import cookie_parser


class Verdict(Enum):
    """The outcome of the access check for one request."""

    COME_IN = "come in"
    TAKE_THE_COOKIE = "take the cookie"  # the request has the token from the printed URL
    WRONG_NAME = "wrong name"
    STRANGER = "stranger"  # a cross-origin request
    LOG_IN = "log in"


@dataclass(frozen=True)
class BrowserRequest:
    """The parts of an HTTP request that the access check uses."""

    host: str  # the Host header
    origin: str = ""  # the Origin header
    cookies: str = ""
    token: str = ""  # from the URL's query string
    is_foreign: bool = False  # a cross-site fetch; following a link from another website does not count


@dataclass(frozen=True)
class AccessCheck:
    """The host names and the login token that the dashboard accepts."""

    names: frozenset[str]  # accepted in addition to IP addresses and localhost
    token: str = field(default="", repr=False)  # empty if no login is required

    @property
    def cookie(self) -> str:
        """The name of the login cookie. It depends on the token, because all ports of a host share their cookies."""
        return f"raflora-{sha256(self.token.encode()).hexdigest()[:8]}"

    def admit(self, asking: BrowserRequest) -> Verdict:
        """Decide whether to serve the request, set the login cookie or reject the request."""
        host = host_of(f"//{asking.host}")
        if not (host in self.names or host == "localhost" or _is_address(host)):
            return Verdict.WRONG_NAME
        if asking.is_foreign or (asking.origin and asking.origin.partition("://")[2] != asking.host):
            return Verdict.STRANGER
        if self.token and _same(asking.token, self.token):
            return Verdict.TAKE_THE_COOKIE  # even if logged in: the redirect removes the token from the address bar
        # SimpleCookie would stop at a malformed cookie, which any other program on this host may have set.
        is_known = not self.token or _same(cookie_parser(asking.cookies).get(self.cookie, ""), self.token)
        return Verdict.COME_IN if is_known else Verdict.LOG_IN


def host_of(url: str) -> str:
    """Return the host of a URL without its port, or an empty string if there is none."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _same(given: str, known: str) -> bool:
    return hmac.compare_digest(given.encode(), known.encode())
