"""Who may see the page."""

import pytest

from raflora.cli.web.access_check import AccessCheck, BrowserRequest, Verdict

HERE = AccessCheck(frozenset({"fl.example.org"}))
TOKEN, GUESSED = "known", "guessed"
GUARDED = AccessCheck(frozenset({"fl.example.org"}), TOKEN)


@pytest.mark.parametrize("host", ["127.0.0.1:7071", "localhost:80", "[::1]:7071", "192.0.2.7", "fl.example.org:7071"])
def test_addresses_and_names_of_its_own_are_answered(host: str) -> None:
    assert HERE.admit(BrowserRequest(host)) is Verdict.COME_IN


@pytest.mark.parametrize("host", ["", "evil.example", "127.0.0.1.evil.example", "fl.example.org.evil.example", "[::1"])
def test_a_name_that_somebody_else_points_here_is_not(host: str) -> None:
    assert HERE.admit(BrowserRequest(host)) is Verdict.WRONG_NAME


def test_another_sites_page_may_not_ask() -> None:
    assert HERE.admit(BrowserRequest("localhost:7071", origin="http://localhost:7071")) is Verdict.COME_IN
    assert HERE.admit(BrowserRequest("localhost:7071", origin="https://evil.example")) is Verdict.STRANGER
    assert HERE.admit(BrowserRequest("localhost:7071", origin="null")) is Verdict.STRANGER
    assert HERE.admit(BrowserRequest("localhost:7071", origin="http://[")) is Verdict.STRANGER
    assert HERE.admit(BrowserRequest("localhost:7071", is_foreign=True)) is Verdict.STRANGER


def test_with_a_login_the_printed_address_gives_a_cookie_and_the_cookie_lets_in() -> None:
    assert GUARDED.admit(BrowserRequest("192.0.2.7")) is Verdict.LOG_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", token=GUESSED)) is Verdict.LOG_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", token=TOKEN)) is Verdict.TAKE_THE_COOKIE
    known = f"{GUARDED.cookie}={TOKEN}"
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=known, token=TOKEN)) is Verdict.TAKE_THE_COOKIE
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=f"a=b; {GUARDED.cookie}={TOKEN}")) is Verdict.COME_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies=f"{GUARDED.cookie}={GUESSED}")) is Verdict.LOG_IN
    assert GUARDED.admit(BrowserRequest("192.0.2.7", cookies="no cookie at all; =;;")) is Verdict.LOG_IN
