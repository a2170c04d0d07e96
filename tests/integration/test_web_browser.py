"""The web dashboard in a real browser: live updates, a coordinator crash, hostile names, keyboard use and phones."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from browser import Browser, browsing, needs_browser
from canned_coordinator import serving
from coordinators import CoordinatorProcess, clients_of, settings_of
from web_page import federation, web

from raflora.v1 import status_pb2 as pb

pytestmark = needs_browser
PAGES = ("", "sites", "site/clinic-1", "rounds", "round/3", "record")
HOSTILE = '<img src=x onerror="window.wasHere=1"><script>window.wasHere=1</script>\u202egnp.exe'


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browsing(tmp_path_factory.mktemp("browser")) as found:
        yield found


def go(browser: Browser, page: str, waits_for: str) -> None:
    """Navigate to a dashboard page and wait until the expression `waits_for` is true."""
    browser.run("location.hash = `#/${arguments[0]}`", page)
    browser.wait_for(waits_for)


@pytest.mark.search
async def test_the_dashboard_follows_a_federation_through_a_crash_of_its_coordinator(
    browser: Browser, tmp_path: Path
) -> None:
    settings = settings_of(tmp_path, rounds__num_rounds=3, rounds__min_clients=2)
    coordinator = CoordinatorProcess(tmp_path, settings)
    try:
        address = coordinator.wait_until_listening()
        with web(address) as page:
            browser.open(page.url)
            browser.wait_for("document.querySelector('.badge')?.innerText === 'Waiting'")
            async with clients_of(address, {"ada": 2, "bob": 4}) as clients:
                for client in clients:
                    await client.do(await client.fetch_task())
                # Without a reload, the open page shows the next round and a site that has its task.
                browser.wait_for("document.querySelector('h1').innerText === 'Round 2 of 3'")
                browser.wait_for("document.querySelector('#open')?.innerText.includes('ada')")
                coordinator.kill()
                browser.wait_for("document.querySelector('#trouble').innerText.includes('The data shown is')")
                assert browser.text("h1") == "Round 2 of 3"
                coordinator.close()
                coordinator = CoordinatorProcess(tmp_path, {**settings, "server": {"listen": address}})
                coordinator.wait_until_listening()
                browser.wait_for("document.querySelector('#trouble').hidden")
                for _ in range(2):
                    for client in clients:
                        await client.do(await client.fetch_task())
                browser.wait_for("document.querySelector('.badge').innerText === 'Finished, but never evaluated'")
                assert browser.text("#verdict h1") == "3 of 3 rounds are published"
                go(browser, "rounds", "document.querySelector('#rounds tbody tr')")
                assert "Accuracy" not in browser.text("#rounds")  # no round has one
                go(
                    browser,
                    "adapter",
                    "document.querySelector('a.button')?.innerText === 'Download digits-round-3.zip'",
                )
                assert "PeftModel.from_pretrained(base, 'digits')" in browser.text("pre")
    finally:
        coordinator.close()


def test_text_from_clients_is_never_rendered_as_html(browser: Browser) -> None:
    canned = federation(sites=3, rounds=3)
    client = canned.clients[0]
    status = canned.status
    client.client_id = client.organisation = client.device = client.last_failure = client.rank_reason = HOSTILE
    status.assignments[0].client_id = status.assignments[0].last_failure = status.assignments[0].activity = HOSTILE
    status.federation = status.base_model = status.explanation = status.security = HOSTILE
    status.summary.protection.CopyFrom(pb.Answer(headline=HOSTILE, details=[HOSTILE], command=HOSTILE))
    status.gains.site_gains.add(client_id=HOSTILE, gain=pb.Gain(metric_name=HOSTILE))
    status.held_rank.CopyFrom(pb.HeldRank(rank=2, sentence=HOSTILE))
    status.warnings.append(f"a worker could not join: {HOSTILE}")
    for summary in (*canned.rounds, status.last_round):
        summary.contributions[0].client_id = summary.evaluations[0].client_id = HOSTILE
    with serving(canned) as address, web(address) as page:
        page.has_read()
        browser.open(page.url)
        browser.wait_for("document.querySelector('#curves')")
        browser.run("document.querySelector('#by-sites').click()")
        quoted = browser.run("return encodeURIComponent(arguments[0])", HOSTILE)
        for name in ("", "sites", f"site/{quoted}", "round/3", "record"):
            go(browser, name, "document.querySelector('main h1') && document.body.innerText.includes('onerror')")
            assert browser.run("return window.wasHere") is None
            assert browser.run("return document.querySelectorAll('main img, main script').length") == 0
            assert "\u202e" not in browser.run("return document.documentElement.outerHTML")


def test_a_period_stays_beside_a_command_that_wraps(browser: Browser) -> None:
    canned = federation(sites=3, rounds=3)
    canned.status.summary.next_step.details.append(f"Or keep it: `raflora export {'--best ' * 30}FOLDER`.")
    with serving(canned) as address, web(address) as page:
        page.has_read()
        browser.open(page.url)
        browser.wait_for("document.querySelector('.answer p code')")
        gap = browser.run("""
            const code = [...document.querySelectorAll('.answer p code')].at(-1);
            const [command, period] = [code, code.nextSibling].map((node) => {
              const range = new Range();
              range.selectNodeContents(node);
              return [...range.getClientRects()].at(-1);
            });
            return period.left - command.right;
        """)
    assert abs(gap) < 1


def test_a_thousand_sites_can_be_found_and_listed(browser: Browser) -> None:
    with serving(federation(sites=1000, rounds=2)) as address, web(address) as page:
        page.has_read()
        browser.open(page.url)
        browser.wait_for("document.querySelector('#open')")
        assert browser.run("return document.querySelectorAll('#open tbody tr').length") == 100
        assert "and 900 more" in browser.text("#open")
        go(browser, "sites", "document.querySelector('#show-all')")
        browser.run("document.querySelector('#show-all').click()")
        assert browser.run("return document.querySelectorAll('#sites tbody tr').length") == 1000
        assert page.memory_bytes < 64 << 20  # 48 MB here
        browser.run("const find = document.querySelector('#filter'); find.focus(); find.value = '0042'")
        browser.run("document.activeElement.dispatchEvent(new Event('input', { bubbles: true }))")
        assert browser.run(
            "return [...document.querySelectorAll('#sites tbody th')].map((cell) => cell.innerText)"
        ) == ["clinic-0042"]


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_nothing_is_wider_than_a_phone_and_nothing_fails(browser: Browser, scheme: str) -> None:
    with serving(federation(sites=6, rounds=14)) as address, web(address) as page:
        page.has_read()
        browser.look_as(360, 740, scheme=scheme)
        browser.open(page.url)
        browser.wait_for("document.querySelector('#curves')")
        browser.complaints()
        for name in PAGES:
            go(browser, name, "document.querySelector('main h1')")
            assert browser.run("return document.documentElement.scrollWidth") <= 360, name
        assert browser.complaints() == []
        browser.look_as(1280, 900)


def test_a_table_wider_than_the_screen_shows_that_it_scrolls(browser: Browser) -> None:
    with serving(federation(sites=6, rounds=14)) as address, web(address) as page:
        page.has_read()
        browser.look_as(360, 740)
        browser.open(page.url)
        for name in ("sites", "site/clinic-1", "rounds", "round/3", "record"):
            go(browser, name, "document.querySelector('.scroll tbody tr')")
            table = "document.querySelector('.card > .scroll')"
            assert browser.run(f"return {table}.scrollWidth > {table}.clientWidth"), name
            assert "local" in browser.run(f"return getComputedStyle({table}).backgroundAttachment"), name
        browser.look_as(1280, 900)


@pytest.mark.parametrize("has_tls", [True, False])
def test_lines_are_copied_with_a_key(browser: Browser, has_tls: bool) -> None:
    lines = ["from peft import PeftModel", "model = PeftModel.from_pretrained(base, '<b>fed</b>')"]
    with serving(federation(sites=2, rounds=2)) as address, web(address) as page:
        page.has_read()
        browser.open(page.url)
        browser.wait_for("document.querySelector('#curves')")
        browser.tell("Emulation.setFocusEmulationEnabled", enabled=True)  # the clipboard API requires focus
        browser.tell("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
        if not has_tls:  # browsers withhold the clipboard API from remote pages served without TLS
            browser.run("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
        browser.run(
            "const load = arguments[0], place = document.createElement('div');"
            "place.id = 'own'; document.body.append(place);"
            "Promise.all([import('/dom.js'), import('/papers.js')]).then(([{ show }, { adapterView }]) => show(place,"
            " adapterView({ glance: { finished_rounds: 1 }, adapters: { newest: { load, warnings: [] } } })))",
            lines,
        )
        browser.wait_for("document.querySelector('#own button')")
        browser.run("document.querySelector('#own button').focus()")
        browser.press("Enter")
        browser.wait_for("document.querySelector('#own button').innerText === 'Copied'")
        browser.open(page.url)  # reloading restores the clipboard API
        browser.run("navigator.clipboard.readText().then((text) => (window.found = text))")
        assert browser.wait_for("window.found") == "\n".join(lines)


def test_an_evaluator_is_listed_without_training_rounds(browser: Browser) -> None:
    canned = federation(sites=3, rounds=4)
    canned.clients[2].evaluates_only = True
    canned.clients[1].claimed_epsilon = 8
    for summary in (*canned.rounds, canned.status.last_round):
        del summary.contributions[2]
    with serving(canned) as address, web(address) as page:
        page.has_read()
        browser.open(f"{page.url}#/record")
        browser.wait_for("document.querySelector('#record > .scroll tbody')")
        assert "none, evaluated only" in browser.text("#record > .scroll tbody tr:nth-child(3)")
        assert "1 to 4" in browser.text("#record > .scroll tbody tr:nth-child(1)")
        assert "claimed by 1 of 3 sites, epsilon at most 8" in browser.text("#agreement")


def test_everything_is_reached_by_keyboard(browser: Browser) -> None:
    with serving(federation(sites=6, rounds=14)) as address, web(address) as page:
        page.has_read()
        browser.open(page.url)
        browser.wait_for("document.querySelector('#curves')")
        reached = []
        for _ in range(20):
            browser.press("Tab")
            reached.append(browser.run("const on = document.activeElement; return on.innerText || on.id"))
        assert reached[:7] == ["Skip to content", "Overview", "Data", "Sites", "Rounds", "Adapter", "Participation"]
        assert reached[7:12] == ["Overall", "By rank", "By site", "scores", "losses"]
        browser.run("document.querySelector('#scores').focus()")
        browser.press("ArrowLeft")
        assert "round 13" in browser.text("#curves figcaption")
        assert "Round 13: all sites" in browser.run("return document.activeElement.getAttribute('aria-label')")
        browser.run("document.querySelector('#by-ranks').focus()")
        browser.press("Enter")
        assert "rank 32" in browser.text("#curves")
        assert browser.run("return document.activeElement.id") == "by-ranks"


def test_the_participation_page_prints_without_screen_only_elements(browser: Browser) -> None:
    canned = federation(sites=6, rounds=14)
    canned.clients[0].membership = "left"
    canned.status.phase = pb.PHASE_FINISHED
    canned.status.has_finished = True
    with serving(canned) as address, web(address) as page:
        page.has_read()
        browser.open(f"{page.url}#/record")
        browser.wait_for("document.querySelector('#record > .scroll tbody')")
        browser.look_as(800, 1100, medium="print")
        assert "Print" not in browser.text()
        assert "Sites" not in browser.text("header")
        assert canned.status.manifest_digest in browser.text("#agreement")
        assert browser.run("return document.querySelectorAll('#record > .scroll tbody tr').length") == 6
        browser.look_as(1280, 900)


@pytest.mark.search
def test_the_board_takes_the_worst_site_of_a_secure_sum_from_the_sites_own_tests(browser: Browser) -> None:
    glance = {"answers": [{"headline": "Accuracy"}], "site_scores": [], "retention": [], "task": "", "verdict": {}}
    glance["score"] = {"value": 0.7, "is_percentage": True, "num_sites": 3, "chance_title": "chance", "findings": []}
    with serving(federation(sites=2, rounds=2)) as address, web(address) as page:
        browser.open(page.url)

        def board(*scores: float | None) -> str:
            gains = [score and {"together": score, "metric_name": "accuracy"} for score in scores]
            sites = [{"id": f"site-{n}", "updates": 1, "examples": 9, "gain": gain} for n, gain in enumerate(gains)]
            script = "return (await import('/board.js')).boardPage(...arguments).textContent"
            return str(browser.run(script, glance, sites))

        assert "Worst site60.0 %site-1" in (everyone := board(0.8, 0.6, 0.7))
        assert "worst site is not known" not in everyone
        assert "Worst of 2 reporting sites70.0 %site-2" in board(0.8, None, 0.7)
        assert "worst site is not known" in board(None, None, None)


@pytest.mark.parametrize(("start", "is_drawn"), [(7.5, False), (0.9, True)])
def test_round_0_does_not_flatten_the_loss_chart(browser: Browser, start: float, is_drawn: bool) -> None:
    empty = dict.fromkeys(("score", "central", "central_loss", "train_loss"))
    rounds = [{"round": number, "loss": loss, **empty} for number, loss in enumerate([start, 0.63, 0.5, 0.3, 0.24])]
    with serving(federation(sites=2, rounds=2)) as address, web(address) as page:
        browser.open(page.url)
        text, ticks, line = browser.run(
            "const { scoreCharts } = await import('/curves.js');"
            "const [chart] = scoreCharts(arguments[0], 'all', { width: 99, picked: null, first: 0, last: 4 }, '', [3]);"
            "const ticks = [...chart.querySelectorAll('.grid + .tick')].map((tick) => Number(tick.textContent));"
            "return [chart.textContent, ticks, chart.querySelector('.line').getAttribute('d')]",
            rounds,
        )
    assert max(ticks) <= 1
    assert ("Above the chart: 7.500 in round 0." in text) != is_drawn
    assert (line.count("M"), line.count("L")) == (2, 2 + is_drawn), "new test records interrupt the line"
