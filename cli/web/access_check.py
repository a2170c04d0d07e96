"""Who may see the page: a pure decision from what a browser says.

A page on loopback needs no login, but must not answer to a stranger's host name: a site in the same browser could
point its own name at 127.0.0.1 and read everything. An address is nobody's name, so any address is answered.
"""

import hmac
import ipaddress
from dataclasses import dataclass, field
from enum import Enum
from hashlib import sha256
from http.cookies import CookieError, SimpleCookie
from urllib.parse import urlsplit


class Verdict(Enum):
    """What becomes of a request."""

    COME_IN = "come in"
    TAKE_THE_COOKIE = "take the cookie"  # it brought the token of the printed address
    WRONG_NAME = "wrong name"
    STRANGER = "stranger"  # another site's page asks
    LOG_IN = "log in"


@dataclass(frozen=True)
class Asking:
    """What the request says of who asks."""

    host: str  # the header Host
    origin: str = ""  # the header Origin
    cookies: str = ""
    token: str = ""  # of the address
    is_foreign: bool = False  # another site's page wants it for itself; who follows a link from there is welcome


@dataclass(frozen=True)
class AccessCheck:
    """What this page answers to."""

    names: frozenset[str]  # host names besides addresses and localhost
    token: str = field(default="", repr=False)  # empty: no login

    @property
    def cookie(self) -> str:
        """Its name; cookies of one host are shared by all its ports, and each page has a login of its own."""
        return f"raflora-{sha256(self.token.encode()).hexdigest()[:8]}"

    def admit(self, asking: Asking) -> Verdict:
        """Decides."""
        host = host_of(f"//{asking.host}")
        if not (host in self.names or host == "localhost" or _is_address(host)):
            return Verdict.WRONG_NAME
        if asking.is_foreign or (asking.origin and asking.origin.partition("://")[2] != asking.host):
            return Verdict.STRANGER
        if self.token and _same(asking.token, self.token):
            return Verdict.TAKE_THE_COOKIE  # also who has it: the token leaves the browser's address line
        is_known = not self.token or _same(_cookie_in(asking.cookies, self.cookie), self.token)
        return Verdict.COME_IN if is_known else Verdict.LOG_IN


def host_of(url: str) -> str:
    """The host in an address, without its port; empty if there is none."""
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


def _cookie_in(cookies: str, name: str) -> str:
    try:
        found = SimpleCookie(cookies).get(name)
    except CookieError:
        return ""
    return found.value if found else ""


def _same(given: str, known: str) -> bool:
    return hmac.compare_digest(given.encode(), known.encode())
