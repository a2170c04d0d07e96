"""Secure aggregation is on unless the operator turns it off, and no operator can turn it off for a site."""

import asyncio
import json
import shutil
import tomllib
from pathlib import Path

import pytest
from coordinators import serving
from finished_site import unpack
from gguf_servers import free_port
from stopped_sites import name_of
from structlog.testing import capture_logs
from task_cases import CASES

from raflora.cli.joining.consent import read_consent
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.settings_checks import check_settings
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.egress import read_entries

pytestmark = [pytest.mark.search, pytest.mark.torch]
PLAIN = "--no-secure-aggregation"
TASK = "feature-classification"
SETTINGS = Path("fed/federation.toml")
ALONE = ("rounds.min_clients=1", "rounds.quorum=1", "rounds.num_rounds=1")


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    async def command(*arguments):
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == 0, capsys.readouterr()
        return " ".join("".join(capsys.readouterr()).split())

    return command


@pytest.fixture
def init(run):
    """Found the federation, or found it again with the same certificates."""
    CASES[TASK].save(Path("model"))
    subject = "--model=model", f"--task={TASK}", f"--labels={','.join(CASES[TASK].labels)}"
    place = "--if-missing", "--name=localhost", f"--port={free_port()}"

    def command(*flags):
        shutil.rmtree("fed/state", ignore_errors=True)
        SETTINGS.unlink(missing_ok=True)
        return run("init", "fed", *subject, *place, *flags)

    return command


def federation(*overrides):
    return serving(settings_of(CoordinatorConfig, SETTINGS, overrides=overrides))


async def joined(name, *settings):
    joining = JoinOptions(f"{name}.token", CASES[TASK].write(Path("a.jsonl"), range(200)), "model", rank=2, yes=True)
    return settings_of(WorkerConfig, await ensure_settings(joining, ("home=off", *settings)))


def updates_of(site):
    return [entry["words"] for entry in read_entries(Path(site))[0] if entry["kind"] == "update"]


async def test_everybody_who_waits_for_a_third_organization_is_told_the_way_out(init, run):
    said = await init()
    assert PLAIN in said
    assert "No site will train a higher rank than 3 organizations reach" in said
    async with federation():
        assert PLAIN in await run("status", "--identity=fed/operator")
        added = [await run("site", "add", name, "--folder=fed", f"--out={name}.token") for name in "abc"]
        assert [PLAIN in each for each in added] == [True, True, False]
        site = await joined("a")
        waiting = asyncio.get_running_loop().create_future()

        def note(_logger, _level, entry):
            if entry["event"] == "waiting" and not waiting.done():
                waiting.set_result(entry["why"])
            return entry

        set_up_logs("text", "info")
        with capture_logs(processors=[note]):
            working = asyncio.create_task(work(site))
            why = await asyncio.wait_for(waiting, 120)
            status = await run("status", "--identity=fed/operator")
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
    for text in (why, status):
        assert "needs 3 organizations, and has 1" in text
        assert f"raflora init {PLAIN}" in text
    assert "no site trains above the rank that 3 organizations reach" in read_consent(site.state_dir)


@pytest.mark.parametrize("setting", ["rounds.quorum=2", "training.local_steps=2", "aggregation.method=raflora"])
async def test_a_setting_that_secure_aggregation_refuses_stops_the_coordinator(init, setting):
    await init()
    with pytest.raises(ConfigError, match=PLAIN):
        check_settings(settings_of(CoordinatorConfig, SETTINGS, overrides=[setting]))


async def test_a_site_sends_a_plain_update_only_after_a_new_consent(init, run):
    await init()
    await run("site", "add", "a", "--folder=fed", "--out=a.token")
    async with federation("aggregation.min_organisations=4", "rounds.min_clients=4", "rounds.quorum=4"):
        site = await joined("a")
    assert (site.policy.require_masked, site.policy.min_organisations) == (True, 4)

    await init()
    async with federation():
        with pytest.raises(PolicyRefused, match="min_organisations = 3"):
            await work(site)
        site = await joined("a", "policy.min_organisations=3")

    assert "aggregation is off" in await init(PLAIN)
    async with federation(*ALONE):
        with pytest.raises(PolicyRefused, match="require_masked = false"):
            await work(await joined("a"))
        assert (updates_of("a"), "operator can read" in read_consent(site.state_dir)) == ([], False)
        await work(await joined("a", "policy.require_masked=false"))
    assert updates_of("a") == [""]
    last = " ".join(read_consent(site.state_dir).split("\n\n")[2].split())
    assert "its operator can read each site's updates" in last
    assert "each of the two can derive the other's update" in last


@pytest.mark.parametrize("lost", ["consent.txt", "egress.jsonl"])
async def test_a_site_that_an_earlier_release_joined_keeps_its_secure_sums(run, tmp_path, lost):
    """Without its consent it is a site with hand-written settings, and without its log one that has sent nothing."""
    unpack(tmp_path, name_of("8111cbf4", "secure"))
    (tmp_path / "a" / lost).unlink()
    assert "require_masked" not in tomllib.loads((tmp_path / "a.toml").read_text())["policy"]
    sent = updates_of("a")
    shutil.rmtree("fed/state")
    (tmp_path / SETTINGS).unlink()
    await run("init", "fed", "--if-missing", "--model=model", "--name=localhost", "--port=0", PLAIN)
    async with federation(*ALONE) as address:
        with pytest.raises(PolicyRefused, match="secure aggregation is required"):
            await work(settings_of(WorkerConfig, Path("a.toml"), overrides=[f"coordinator.address={address}"]))
        status = json.loads(await run("status", "--identity=fed/operator", f"--coordinator={address}", "--format=json"))
    assert updates_of("a") == sent
    assert "secure aggregation is required" in str(status["warnings"])


@pytest.mark.parametrize("flags", [(), ("--epsilon=8",)], ids=["default", "budget"])
@pytest.mark.parametrize("task", CASES)
async def test_the_coordinator_accepts_every_tasks_defaults(run, task, flags):
    case = CASES[task]
    labels = [f"--labels={label}" for label in case.labels]
    await run("init", "fed", f"--model={case.save(Path('model'))}", f"--task={task}", *labels, *flags)
    config = settings_of(CoordinatorConfig, SETTINGS)
    check_settings(config)
    assert (config.aggregation.masked, config.aggregation.secure_reports) == (True, True)
