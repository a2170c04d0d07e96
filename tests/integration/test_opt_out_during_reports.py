"""A report that quotes a site's texts does not outlast an opt-out that is made while it is being written."""

# ruff: noqa: ASYNC240 - the files are small

import asyncio
import json
from pathlib import Path

import pytest
from coordinators import serving
from gguf_servers import free_port
from published_models import save_published
from structlog.testing import capture_logs

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
FEDERATION = (
    *("rounds.num_rounds=1", "rounds.min_clients=1", "rounds.quorum=1", "training.local_steps=2"),
    *("training.replay=false", "evaluation.scored_answers=0"),
)
SITE = ("home=off", "compared_prompts=1", "data.group_column=patient_id", "data.opt_out=opt-outs.txt")
LISTED = Path("opt-outs.txt")
PAGE = "comparison.html"
AUDIT_REPORTS = {"recited-identifiers.json", "exposed-records.json"}
WARNING = "the list of opt-outs changed while reports were written"


def reports():
    return {name for name in (PAGE, *AUDIT_REPORTS) if Path("a", name).exists()}


def opt_out_before_the_page(_logger, _level, entry):
    if entry["event"] == "generating answers to compare":
        LISTED.write_text("3\n")
    return entry


async def run(*arguments):
    return await asyncio.to_thread(main, list(arguments))


async def run_while_the_list_changes(*arguments):
    command = asyncio.create_task(run(*arguments))
    while not command.done():
        LISTED.touch()
        await asyncio.wait([command], timeout=0.01)
    return command.result()


async def test_the_worker_the_audit_and_personalization_delete_their_outdated_reports(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    save_published(Path("base"), "llama")
    records = [{"prompt": f"number of {n}", "response": str(4821 + n), "patient_id": n} for n in range(30)]
    Path("train.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    LISTED.write_text("")
    await run("init", "fed", "--model", "base", "--name=localhost", f"--port={free_port()}")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=FEDERATION)):
        capsys.readouterr()
        await run("site", "add", "a", "--folder", "fed")
        token = capsys.readouterr().out.splitlines()[0]
        file = await ensure_settings(JoinOptions(token, Path("train.jsonl"), "base", rank=4, yes=True), SITE)
        set_up_logs("text", "info")
        with capture_logs(processors=[opt_out_before_the_page]) as logs:
            await work(settings_of(WorkerConfig, file))
    assert (reports(), WARNING in str(logs)) == (set(), True)

    await run_while_the_list_changes("audit", "a")
    assert (reports(), WARNING in capsys.readouterr().err) == (set(), True)
    await run("audit", "a")
    assert (reports(), WARNING in capsys.readouterr().err) == (AUDIT_REPORTS, False)

    for options in ((), ("--again",)):
        assert await run_while_the_list_changes("personalize", "a", *options) == 0
        assert (reports(), WARNING in capsys.readouterr().err) == (set(), True)
