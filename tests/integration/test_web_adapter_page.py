"""An open Adapter page in a real browser shows and delivers what holds now."""

import asyncio
import json
import shlex
import signal
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from browser import Browser, browsing, needs_browser
from canned_coordinator import serving as canned_serving
from coordinators import CoordinatorProcess, NumpyClient, clients_of, config_of, observing, serving, settings_of
from tiny_models import tiny_llama
from web_page import federation, web

from raflora.cli.main import main
from raflora.cli.support.base_location import note_base
from raflora.v1 import admin_pb2

pytestmark = [needs_browser, pytest.mark.search]


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browsing(tmp_path_factory.mktemp("browser")) as found:
        yield found


async def until(browser: Browser, condition: str) -> Any:
    """Wait without blocking a coordinator in this process."""
    return await asyncio.to_thread(browser.wait_for, condition)


async def offers(browser: Browser, number: int) -> None:
    await until(browser, f"document.querySelector('a.button')?.innerText === 'Download digits-round-{number}.zip'")


async def download(browser: Browser, folder: Path) -> Path:
    """Press the first button, and return the file."""
    browser.save_downloads_in(folder)
    await until(browser, "[...document.querySelectorAll('a.button')].some((button) => (button.click(), true))")
    said = await until(browser, "document.querySelector('main [role=status]')?.innerText.match(/^(Down|The).*/)?.[0]")
    assert said.startswith("Downloaded "), said
    async with asyncio.timeout(60):
        while not (files := await asyncio.to_thread(lambda: list(folder.glob("*.zip")))):
            await until(browser, "true")
    return files[0]


async def play(clients: Sequence[NumpyClient], rounds: int) -> None:
    for client in list(clients) * rounds:
        await client.do(await client.fetch_task())


async def test_an_open_page_follows_new_rounds_and_a_rollback_over_https(browser: Browser, tmp_path: Path) -> None:
    assert main(["init", str(tmp_path / "fed"), "--name", "localhost"]) == 0
    config = config_of(tmp_path, rounds__num_rounds=3, rounds__min_clients=1)
    async with serving(config) as address, clients_of(address, {"ada": 8}) as clients, observing(address) as operator:
        await play(clients, 1)
        with web(address, "--authority", str(tmp_path / "fed")) as page:
            assert page.url.startswith("https://")
            browser.open(f"{page.url}#/adapter")
            await offers(browser, 1)
            await play(clients, 2)
            await offers(browser, 3)
            await operator.admin.RollBack(admin_pb2.RollBackRequest(round=2))
            file = await download(browser, tmp_path / "downloads")  # at once, while the page may still offer round 3
            assert file.name == "digits-round-2.zip"
            with zipfile.ZipFile(file) as archive:
                assert json.loads(archive.read("digits/raflora.json"))["round"] == 2
            await offers(browser, 2)
            browser.run("location.hash = '#/rounds'")
            await until(browser, "document.querySelectorAll('#rounds tbody th').length === 3")
            rows = browser.run("return [...document.querySelectorAll('#rounds tbody th')].map((th) => th.innerText)")
            assert rows == ["3 discarded", "2", "1"]


async def test_the_button_returns_with_the_coordinator_and_a_failed_download_says_why(
    browser: Browser, tmp_path: Path
) -> None:
    settings = settings_of(tmp_path, rounds__min_clients=1)
    coordinator = CoordinatorProcess(tmp_path, settings)
    try:
        address = coordinator.wait_until_listening()
        async with clients_of(address, {"ada": 8}) as clients:
            await play(clients, 1)
        with web(address) as page:
            browser.open(page.url)
            await until(browser, "document.querySelector('h1')?.innerText === 'Round 2 of 2'")
            coordinator.kill()
            browser.run("location.hash = '#/adapter'")
            await until(browser, "document.querySelector('main .failure')?.innerText.includes('cannot be reached')")
            coordinator.close()
            coordinator = CoordinatorProcess(tmp_path, {**settings, "server": {"listen": address}})
            await offers(browser, 1)
            coordinator.kill()
            browser.run("document.querySelector('a.button').click()")
            await until(browser, "/The download failed: .*cannot be reached/.test(document.body.innerText)")
    finally:
        coordinator.close()


@pytest.mark.torch
async def test_under_mutual_tls_a_command_runs_and_the_code_is_that_of_the_download(
    browser: Browser, tmp_path: Path
) -> None:
    model = {"base_model": "llama", "task": "causal-lm"}
    changes: dict[str, Any] = {"model": model, "rounds__min_clients": 1, "rounds__num_rounds": 1}
    async with serving(config_of(tmp_path, **changes)) as address, clients_of(address, {"ada": 8}) as clients:
        await play(clients, 1)
        async with observing(address) as observer:
            await observer.finished()
    folder = tmp_path / "my fed"
    assert main(["init", str(folder), "--name", "localhost"]) == 0
    note_base(folder, str(tiny_llama(tmp_path / "models/llama")))  # which has the stop tokens
    identity = {"folder": str(folder / "authority"), "names": ["127.0.0.1"]}
    async with serving(config_of(tmp_path, server__identity=identity, **changes)) as address:
        with web(address, "--identity", str(folder / "operator")) as page:
            browser.open(page.url)
            command = await until(browser, "document.querySelector('.answer pre')?.innerText")
            words = [str(tmp_path / "out") if word == "FOLDER" else word for word in shlex.split(command)]
            assert await asyncio.to_thread(main, words[1:]) == 0, command
            browser.run("location.hash = '#/adapter'")
            await offers(browser, 1)
            lines = browser.run("return [...document.querySelectorAll('pre code')].map((line) => line.textContent)")
            file = await download(browser, tmp_path / "downloads")
    assert any("generation_config.eos_token_id" in line for line in lines)
    with zipfile.ZipFile(file) as archive:
        assert "\n".join(["```python", *lines, "```"]) in archive.read("digits/README.md").decode()


def test_a_suspended_dashboard_shows_the_age_of_its_data(browser: Browser) -> None:
    with canned_serving(federation(sites=2, rounds=2)) as address, web(address, is_forked=False) as page:
        browser.open(page.url)
        browser.wait_for("document.querySelector('#verdict')")
        page.process.send_signal(signal.SIGSTOP)
        try:
            browser.wait_for("/not responding.*The data shown is/.test(document.querySelector('#trouble').innerText)")
        finally:
            page.process.send_signal(signal.SIGCONT)
        browser.wait_for("document.querySelector('#trouble').hidden")


def test_the_skip_link_and_odd_addresses_keep_the_page_working(browser: Browser) -> None:
    with canned_serving(federation(sites=2, rounds=2)) as address, web(address) as page:
        browser.open(f"{page.url}#/sites")
        browser.wait_for("document.querySelector('#sites')")
        browser.press("Tab")
        browser.press("Enter")
        assert browser.run("return [location.hash, document.activeElement.id]") == ["#/sites", "main"]
        for route, message in (("site/50%", "No site of that name"), ("constructor", "no such page")):
            browser.run("location.hash = `#/${arguments[0]}`", route)
            browser.wait_for(f"document.querySelector('main').innerText.includes('{message}')")
        browser.run("location.hash = '#/site/50%'")
        page.process.terminate()
        browser.wait_for("!document.querySelector('#trouble').hidden")  # it still polls
