"""The first screen of real federations in a browser, while they run and after their workers have left.

Each test leaves its screenshots and the terminal's text in its temporary folder; pass --basetemp to look at them.
"""

import asyncio
import socket
import tomllib
from base64 import b64decode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from browser import Browser, browsing, needs_browser
from coordinators import CoordinatorProcess
from task_cases import CASES
from web_page import web

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [needs_browser, pytest.mark.search, pytest.mark.torch]
CLASSIFIER = "image-classification"
HEIGHT = 900
PAGE_HEIGHT = 980  # of US Letter, without its margins
OPERATOR = ("--identity", "fed/operator")
FLAGS = {"plain": ["--no-secure-aggregation"], "secure": [], "private": ["--epsilon", "8"]}
PROTECTION = {
    "plain": "No secure aggregation, no differential privacy",
    "secure": "Secure aggregation, no differential privacy",
    "private": "Secure aggregation, epsilon 8 per record",
}
FEDERATIONS = [
    pytest.param(mode, task, marks=() if (mode, task) == ("private", CLASSIFIER) else pytest.mark.nightly)
    for mode in FLAGS
    for task in (CLASSIFIER, "causal-lm")
]


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browsing(tmp_path_factory.mktemp("browser")) as found:
        yield found


@contextmanager
def coordinating(folder: Path) -> Iterator[CoordinatorProcess]:
    """Run the federation that `init` wrote, shortened to three evaluated rounds."""
    settings = tomllib.loads((folder / "fed/federation.toml").read_text())
    settings["server.identity"] = settings["server"].pop("identity")
    settings["rounds"] |= {"num_rounds": 3, "evaluate_every": 1}
    with closing(CoordinatorProcess(folder, settings | {"log_format": "json"})) as coordinator:
        coordinator.wait_until_listening()
        yield coordinator


async def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    capsys.readouterr()
    assert await asyncio.to_thread(main, list(arguments)) == 0
    return capsys.readouterr().out


async def join_sites(capsys: pytest.CaptureFixture[str], folder: Path, task: str, model: str) -> list[Path]:
    """Join three sites of different ranks, and return their settings files."""
    files = []
    size = 300 if task == CLASSIFIER else 100
    for place, name in enumerate(("north", "south", "west")):
        token = (await run(capsys, "site", "add", name, "--folder", "fed")).strip()
        data = CASES[task].write(folder / f"data/{name}.jsonl", range(size * place, size * (place + 1)))
        joining = JoinOptions(token, data, model, rank=2 << place, yes=True)
        files.append(await ensure_settings(joining, ('home="off"', "data.holdout=0.3")))
    return files


def has(browser: Browser, selector: str) -> bool:
    return bool(browser.run("return Boolean(document.querySelector(arguments[0]))", selector))


def wait_for_retention(browser: Browser, url: str) -> None:
    """Wait for the report that the sites send after the last round, when the dashboard only polls the coordinator."""
    browser.open(url)
    browser.wait_for("document.querySelector('#summary')?.textContent.includes('Forgetting is not measured')")


def look_at_overview(browser: Browser, url: str, mode: str, title: str) -> str:
    """Check the overview once its title has this word, save a screenshot, and return the summary's text."""
    browser.look_as(1200, HEIGHT)
    browser.open(url)
    browser.wait_for(
        f"document.querySelector('h1')?.innerText.includes('{title}') && document.querySelector('#curves')"
    )
    browser.wait_for("document.querySelector('.answer').innerText.includes('Round 0, before training: ')")
    browser.picture(Path(f"overview-{title.lower()}.png"))
    assert browser.run("return document.querySelector('#summary').getBoundingClientRect().bottom") < 0.6 * HEIGHT
    quality = browser.text(".answer")
    assert "% interval" in quality
    assert "not measured" not in quality
    assert browser.text(".answer:nth-child(2) .headline") == PROTECTION[mode]
    assert browser.text(".answer:nth-child(3) pre").startswith("raflora ")
    assert has(browser, "#curves svg[data-first='0']")
    assert has(browser, "#by-sites") == (mode == "plain")
    assert has(browser, "#scores .interval") == (mode == "private")
    assert has(browser, "#energies, #losses, .results") == (mode != "private")
    for empty in ("nothing to forecast", "no verdict", "undefined", "NaN", "null"):
        assert empty not in browser.text("main")
    assert "Passes over" not in quality
    browser.run("document.querySelector('.answer summary').click()")
    return " ".join(browser.text("#summary").replace("More figures", "").split())


def look_at_record(browser: Browser) -> str:
    """Check the layout on a phone, then save a screenshot of the printed record and return its first page's text."""
    next_step = browser.text(".answer:nth-child(3) .headline")
    is_warning = has(browser, ".answer.look:nth-child(3)")
    browser.look_as(360, HEIGHT, scheme="dark")
    browser.wait_for("document.documentElement.scrollWidth <= 360")
    browser.picture(Path("phone.png"), whole=False)
    browser.look_as(760, HEIGHT, medium="print")
    browser.run("location.hash = '#/record'")
    browser.wait_for("document.querySelector('#privacy dl')")
    browser.picture(Path("record.png"))
    Path("record.pdf").write_bytes(b64decode(browser.tell("Page.printToPDF")["data"]))
    assert browser.run("return document.querySelector('#board').getBoundingClientRect().bottom") < PAGE_HEIGHT
    assert (next_step in browser.text("#board")) == is_warning
    return " ".join(browser.text("#board").split())


@pytest.mark.parametrize(("mode", "task"), FEDERATIONS)
async def test_the_overview_the_record_and_the_status_open_with_the_same_answers(
    mode: str,
    task: str,
    *,
    browser: Browser,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    case = CASES[task]
    model = str(case.save(tmp_path / "model"))
    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    flags = [*FLAGS[mode], *(f"--labels={label}" for label in case.labels)]
    await run(
        capsys,
        "init",
        "fed",
        "--federation=clinics",
        "--model",
        model,
        "--task",
        task,
        "--name=localhost",
        f"--port={port}",
        *flags,
    )
    with coordinating(tmp_path) as coordinator, web(f"localhost:{port}", *OPERATOR) as page:
        files = await join_sites(capsys, tmp_path, task, model)
        async with asyncio.TaskGroup() as workers:
            for file in files:
                workers.create_task(work(settings_of(WorkerConfig, file)))
            for _ in range(2):
                await asyncio.to_thread(coordinator.wait_until, "round published")
            # The browser's calls block the workers' loop, so the federation cannot finish meanwhile.
            while_running = look_at_overview(browser, page.url, mode, "Round")
        if task == "causal-lm":
            wait_for_retention(browser, page.url)
        overview = look_at_overview(browser, page.url, mode, "published")
        headline = " ".join(browser.text(".answer .headline").split())
        _, *proposed = browser.text(".answer pre").split()
        record = look_at_record(browser)
    with coordinating(tmp_path):
        status = await run(capsys, "status", "--more", *OPERATOR)
        await run(capsys, *proposed)
    (tmp_path / "status.txt").write_text(status)
    assert while_running != overview
    assert ("can repeat training texts" in overview) == (task == "causal-lm" and mode != "private")
    answers = " ".join(status.split("\n\n")[1].replace("`", "").split())
    command, *connection = " ".join(proposed).partition(" --coordinator")
    assert (" ".join((command, *OPERATOR)) in answers) == (proposed[0] != "docs")
    assert all(each in record for each in (headline, PROTECTION[mode], "north", "south", "west"))
    assert ("Worst site" in record) == ("Worst site" in overview) == (mode == "plain")
    assert record.count("Measured in round") == 1
    assert not any(each in record for each in ("raflora ", "undefined", "NaN", "null"))
    assert overview.replace("".join(connection), "") == answers.replace(" ".join(("", *OPERATOR)), "")
