"""Access control of the web dashboard."""

import pytest

from raflora.cli.web.access_check import AccessCheck, BrowserRequest, Verdict

HERE = AccessCheck(frozenset({"fl.example.org"}))
TOKEN = "known"  # noqa: S105
GUESSED = "guessed"
GUARDED = AccessCheck(frozenset({"fl.example.org"}), TOKEN)


@pytest.mark.parametrize("host", ["127.0.0.1:7071", "localhost:80", "[::1]:7071", "192.0.2.7", "fl.example.org:7071"])
def test_ip_addresses_and_own_host_names_are_admitted(host: str) -> None:
    assert HERE.admit(BrowserRequest(host)) is Verdict.COME_IN


@pytest.mark.parametrize("host", ["", "evil.example", "127.0.0.1.evil.example", "fl.example.org.evil.example", "[::1"])
def test_foreign_host_names_are_rejected(host: str) -> None:
    assert HERE.admit(BrowserRequest(host)) is Verdict.WRONG_NAME


def test_cross_origin_requests_are_rejected() -> None:
    assert HERE.admit(BrowserRequest("localhost:7071", origin="http://localhost:7071")) is Verdict.COME_IN
    assert HERE.admit(BrowserRequest("localhost:7071", origin="https://evil.example")) is Verdict.STRANGER
    assert HERE.admit(BrowserRequest("localhost:7071", origin="null")) is Verdict.STRANGER
    assert HERE.admit(BrowserRequest("localhost:7071", origin="http://[")) is Verdict.STRANGER
    assert HERE.admit(BrowserRequest("localhost:7071", is_foreign=True)) is Verdict.STRANGER


def test_the_login_url_sets_a_cookie_that_grants_access() -> None:
    assert GUARDED.admit(BrowserRequest("192.0.2.7")) is Verdict.LOG_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", token=GUESSED)) is Verdict.LOG_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", token=TOKEN)) is Verdict.TAKE_THE_COOKIE
    known = f"{GUARDED.cookie}={TOKEN}"
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=known, token=TOKEN)) is Verdict.TAKE_THE_COOKIE
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=f"a=b; {GUARDED.cookie}={TOKEN}")) is Verdict.COME_IN
    for other in ('g_state={"i_l":0}', "flag", "a b=c d"):  # of other programs on this host
        assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=f"{other}; {known}")) is Verdict.COME_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=f"{GUARDED.cookie}={GUESSED}")) is Verdict.LOG_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies="no cookie at all; =;;")) is Verdict.LOG_IN
