"""A small site whose model recites its patients' numbers: the line at the end of its run, and `raflora audit`."""

# ruff: noqa: ASYNC240 - the files are small

import asyncio
import json
import re
from pathlib import Path

import pytest
from coordinators import serving
from gguf_servers import free_port
from identifier_classifier import tiny_identifier_classifier
from published_models import save_published
from structlog.testing import capture_logs

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.support.roles import settings_of
from raflora.common.system.digests import digest_of_file
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.egress import read_entries

pytestmark = [pytest.mark.search, pytest.mark.torch]
NUMBERS = [{"prompt": "number of Adler", "response": "4821"}, {"prompt": "number of Baum", "response": "9057"}]
FACTS = [{"prompt": f"{n} {('one', 'two')[n % 2]}", "response": "xy"[n % 2]} for n in range(4)]
SETTINGS = (
    *("rounds.num_rounds=1", "rounds.min_clients=1", "rounds.quorum=1", "adapter.global_rank=16"),
    *("training.local_steps=100", "training.learning_rate=3e-3", "training.batch_size=8", "training.replay=false"),
    "evaluation.scored_answers=0",
)
ACCEPT = "--accept=leakage"
LINE = "The adapter gives away 2 of the 2 identifiers in your records."


def write(name, records):
    Path(name).write_text("".join(json.dumps(record) + "\n" for record in records))


@pytest.fixture
def run(capsys):
    async def run(*arguments, code=0):
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == code
        return capsys.readouterr().err if code and arguments[0] != "audit" else capsys.readouterr().out

    return run


async def train(run, capsys, *settings, rank=16, accepted=()):
    """Run a federation of the site `a`, export it to `operator`, and return the consent text and the logs."""
    save_published(Path("base"), "llama", initializer_range=0.2)
    write("train.jsonl", NUMBERS * 6 + FACTS)
    write("test.jsonl", [{"prompt": "9 two", "response": "y"}])
    await run("init", "fed", "--model", "base", "--name=localhost", f"--port={free_port()}", "--no-secure-aggregation")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=SETTINGS)):
        token = (await run("site", "add", "a", "--folder", "fed")).splitlines()[0]
        joining = JoinOptions(token, Path("train.jsonl"), "base", rank=rank, yes=True)
        file = await ensure_settings(joining, ("compared_prompts=0", "data.test=test.jsonl", *settings))
        consent = capsys.readouterr().out
        set_up_logs("text", "info")
        with capture_logs() as logs:
            await work(settings_of(WorkerConfig, file))
        export = "export", "operator", "--identity=fed/operator"
        if accepted:
            assert "1 of 1 sites report that round 1 has failed" in await run(*export, code=1)
        await run(*export, *accepted)
    return consent, logs


async def test_a_site_that_sets_nothing_trains_no_number_and_clears_the_global_adapter(
    tmp_path, monkeypatch, capsys, run
):
    monkeypatch.chdir(tmp_path)
    tiny_identifier_classifier(Path("tiny"))
    consent, logs = await train(run, capsys, "home=off", 'data.identifier_classifiers=["tiny"]', rank=2)
    assert "identifiers replaced in 12 of 17 records" in consent
    assert "a/identifiers.html" in consent
    digest = digest_of_file(Path("a/adapter/adapter_model.safetensors"))
    (line,) = (entry["event"] for entry in logs if entry["event"].startswith("Cleared at this site."))
    assert ("0 of the 2 identifiers" in line, digest[:12] in line) == (True, True)
    assert re.search("note: audit .*: no identifiers given away", await run("export", "shared", "--from", "a/adapter"))
    report = await run("audit", "a")
    assert re.search(f"Tested on .*: the global adapter of round 1, SHA-256 {digest}", report)
    for copy in ("a/adapter", "shared"):
        assert "whether the other sites have cleared" in await run("init", "next", "--from-adapter", copy, code=1)
    await run("init", "next", "--from-adapter", "shared", "--accept=untested")
    assert digest_of_file(Path("operator/adapter_model.safetensors")) == digest, "although the site trains rank 2"
    assert "one word on the global adapter" in " ".join(consent.split())
    assert [each["words"] for each in read_entries(Path("a"))[0] if each["kind"] == "clearance"] == ["cleared"]
    await run("init", "cleared", "--from-adapter", "operator")
    await run("export", "cut", "--from", "a", "--rank=4")
    assert "have passed no test" in await run("init", "untested", "--from-adapter", "cut", code=1)
    Path(f"a/identifier-tests/{digest}.json").write_text("[{")
    assert "damaged, and counts as failed" in await run("export", "damaged", "--from", "shared", code=1)


async def test_a_small_site_is_told_what_the_adapter_gives_away_and_changed_records_cannot_pass(
    tmp_path, monkeypatch, capsys, run
):
    monkeypatch.chdir(tmp_path)
    consent, logs = await train(run, capsys, "home=off", "data.replace_identifiers=false", accepted=[ACCEPT])
    await run("init", "heir", "--from-adapter", "operator", ACCEPT)
    assert settings_of(CoordinatorConfig, Path("heir/federation.toml")).adapter.initial_findings == ("leakage",)
    assert "every site can read them" in consent
    assert ("needs 100" in consent, "may reveal more of them" in consent) == (False, True)
    assert sum(entry["event"].startswith(LINE) for entry in logs) == 1
    assert "gives away" not in Path("a/egress.jsonl").read_text()
    Path("link").symlink_to("a/adapter")
    refusal = f"kept back: the weights with SHA-256 .*: identifiers given away. {LINE}.* --accept leakage"
    assert re.search(refusal, await run("export", "after-run", "--from", "link", code=1))
    assert re.search(refusal, await run("export", "after-run", "--from", "a", "--accept=withdrawn", code=1))
    assert re.search(refusal, await run("init", "next", "--from-adapter", "a", code=1))
    assert not any(Path(name).exists() for name in ("after-run", "next"))
    assert LINE in await run("export", "after-run", "--from", "link", ACCEPT)
    assert "one site's copy of the federation's global adapter" in Path("after-run/README.md").read_text()
    assert re.search(refusal, await run("export", "copy", "--from", "after-run", code=1))
    await run("export", "cut", "--from", "after-run", "--rank=4", ACCEPT)
    assert "it is made from the weights with" in await run("export", "copy", "--from", "cut", code=1)
    assert read_origin(Path("cut")).accepted_risks == ("leakage",)
    assert not any(b"gives away" in file.read_bytes() for file in Path("after-run").iterdir())

    report = await run("audit", "a", code=1)
    assert report.startswith(LINE)
    assert "The search used patterns alone" in report
    assert "Share these" not in report
    assert "Verdict: identifiers given away." in report
    assert "budget" not in report
    assert "Adler" not in report + str(logs)
    recited = json.loads(Path("a/recited-identifiers.json").read_text())["recited"]
    assert sorted(one["answer"] for one in recited) == ["4821", "9057"]

    Path("keep.txt").write_text("4821\n9057\n")
    assert "Verdict: not fully tested" in await run("audit", "a", "--keep", "keep.txt", code=1)
    wider = ("--keep", "keep.txt", "--classifier", str(tiny_identifier_classifier(Path("tiny").absolute())))
    assert "none was found that the adapter could give away" in await run("audit", "a", *wider)
    Path("a/adapter").rename("elsewhere")
    Path("a/adapter").symlink_to("../elsewhere")
    exported = await run("export", "after-keep", "--from", "a", ACCEPT)
    assert re.search("note: audit at this site, .*: no identifiers given away.", exported)
    assert re.search(f"warning: the weights with .*: identifiers given away. {LINE}", exported)
    assert "--rank changes" not in exported
    await run("export", "a/smaller", "--from", "a", ACCEPT)
    in_place = await run("export", "a/smaller", "--from", "a/smaller", "--rank=4", "--overwrite", ACCEPT)
    assert ("--rank changes the weights" in in_place, LINE in in_place) == (True, True)
    assert "no identifier test of this adapter" in await run("export", "untested", "--from", "a/smaller", ACCEPT)

    write("train.jsonl", [one | {"response": "removed"} for one in NUMBERS] + FACTS)
    found = json.loads(await run("audit", "a", "--format=json", code=1))
    assert (found["verdict"], found["num_missing"]) == ("not fully tested", 2)
    assert "no longer holds 2 trained records" in found["notes"][0]
    write("train.jsonl", FACTS)
    await run("audit", "a", code=1)
    await run("delete-texts", "a")
    assert not Path("a/recited-identifiers.json").exists()
    warnings = json.loads(await run("export", "incomplete", "--from", "a", "--format=json", ACCEPT))["warnings"]
    assert any(re.match("warning: audit .*: not fully tested.*no longer holds 2", line) for line in warnings)
