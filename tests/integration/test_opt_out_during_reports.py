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
SITE = (
    "compared_prompts=1",
    "data.group_column=patient_id",
    "data.opt_out=opt-outs.txt",
    "data.opt_out_may_match_nobody=true",
)
LISTED = Path("opt-outs.txt")
PAGE = "comparison.html"
AUDIT_REPORTS = {"recited-identifiers.json", "exposed-records.json"}
COMPARING = "generating answers to compare"
WARNING = "the list of opt-outs changed while reports were written"


def reports():
    return {name for name in (PAGE, *AUDIT_REPORTS) if Path("a", name).exists()}


def opt_out_before_the_page(_logger, _level, entry):
    if entry["event"] == COMPARING:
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


async def run_federation(capsys, settings, on_log):
    """Run a federation of one site in the current folder, and return the log as text."""
    save_published(Path("base"), "llama")
    records = [{"prompt": f"number of {n}", "response": str(4821 + n), "patient_id": n} for n in range(30)]
    Path("train.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    LISTED.write_text("")
    await run("init", "fed", "--model", "base", "--name=localhost", f"--port={free_port()}", "--no-secure-aggregation")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=FEDERATION)):
        capsys.readouterr()
        await run("site", "add", "a", "--folder", "fed")
        token = capsys.readouterr().out.splitlines()[0]
        file = await ensure_settings(JoinOptions(token, Path("train.jsonl"), "base", rank=4, yes=True), settings)
        set_up_logs("text", "info")
        with capture_logs(processors=[on_log]) as logs:
            await work(settings_of(WorkerConfig, file))
    return str(logs)


async def test_the_worker_the_audit_and_personalization_delete_their_outdated_reports(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    logs = await run_federation(capsys, (*SITE, "home=off"), opt_out_before_the_page)
    assert (reports(), WARNING in logs) == (set(), True)

    await run_while_the_list_changes("audit", "a")
    assert (reports(), WARNING in capsys.readouterr().err) == (set(), True)
    await run("audit", "a")
    assert (reports(), WARNING in capsys.readouterr().err) == (AUDIT_REPORTS, False)

    for options in ((), ("--again",)):
        assert await run_while_the_list_changes("personalize", "a", *options) == 0
        assert (reports(), WARNING in capsys.readouterr().err) == (set(), True)


async def test_a_worker_that_personalizes_deletes_every_outdated_report_and_starts_again(tmp_path, monkeypatch, capsys):
    def opt_out_once(_logger, _level, entry):
        if entry["event"] == COMPARING and not LISTED.read_text():
            LISTED.write_text("3\n")
            for name in AUDIT_REPORTS:
                Path("a", name).write_text("[]")
        return entry

    monkeypatch.chdir(tmp_path)
    logs = await run_federation(capsys, SITE, opt_out_once)
    assert (reports(), logs.count(WARNING), logs.count(COMPARING)) == ({PAGE}, 1, 2)
