"""Real chat federations from `init` to each site's own copy, with scores of generated answers in every mode."""

import asyncio
import io
import json
import shutil
from pathlib import Path

import pytest
from coordinators import plain_unless_chosen, serving
from gguf_servers import free_port
from masking_sites import stored
from structlog.testing import capture_logs
from tiny_models import tiny_llama

from raflora import load
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.cli.support.roles import settings_of
from raflora.common.system import failpoints
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.stores.event_codec import snapshot_of
from raflora.worker.agent.privacy.accounting import compute_epsilon
from raflora.worker.agent.privacy.ledger import entries_in
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
OPERATOR = ("--identity", "fed/operator")
ALONE = ("rounds.min_clients=1", "rounds.quorum=1")
VOICE = "Speak for Northgate."


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    tiny_llama(Path("model"), layers=1, longest=256)

    async def command(*arguments):
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == 0, capsys.readouterr()
        return capsys.readouterr().out

    return command


async def founded(run, flags, *settings, folder="fed"):
    await run(
        "init", folder, "--model", "model", "--name=localhost", f"--port={free_port()}", *plain_unless_chosen(flags)
    )
    return settings_of(CoordinatorConfig, Path(folder, "federation.toml"), overrides=settings)


async def joined(run, name, *settings, folder="fed", last_answer="no"):
    for split, count in (("train", 48), ("test", 60)):
        records = [{"prompt": f"{name} {split} {n}?", "response": "no" if n % 4 else "yes"} for n in range(count)]
        records[-1]["response"] = last_answer
        await asyncio.to_thread(Path(f"{name}-{split}.jsonl").write_text, "\n".join(map(json.dumps, records)))
    token = (await run("site", "add", name, "--folder", folder)).strip()
    joining = JoinOptions(token, Path(f"{name}-train.jsonl"), "model", rank=4, yes=True)
    file = await ensure_settings(joining, ("home=off", f"data.test={name}-test.jsonl", *settings))
    return settings_of(WorkerConfig, file)


def text_of(file):
    return Path(file).read_text()


async def summary(run, folder="fed"):
    return json.loads(await run("status", "--identity", f"{folder}/operator", "--format=json"))["summary"]


async def check_a_restart_keeps_the_download_and_other_files(site):
    def interrupt(step):
        if step == "download.completed":
            raise OSError("interrupted")

    folder = site.state_dir / "adapter"
    shutil.rmtree(folder)
    folder.mkdir()
    (folder / "README.md").write_text("mine")
    failpoints.arm(interrupt)
    try:
        await work(site)
        assert any(site.state_dir.glob("best-download/*"))
        await work(site)  # completes the remainder
        await work(site)  # completes the exported weights
        await work(site)  # has nothing left to download
    finally:
        failpoints.arm(None)
    assert [file.read_text() for file in folder.iterdir()] == ["mine"]


async def test_a_site_keeps_the_scored_adapter_with_its_system_message(run, capsys, monkeypatch):
    # The last round cannot beat the first by this margin.
    rounds = ("rounds.num_rounds=2", "evaluation.min_delta=99", "training.local_steps=40", "recovery.max_rollbacks=0")
    config = await founded(run, (), *rounds, "evaluation.scored_answers=60", "training.learning_rate=3e-3")
    async with serving(config):
        first = await joined(run, "a", f"data.system_message={VOICE}")
        shown = " ".join(capsys.readouterr().out.split())
        assert VOICE not in shown, "only a terminal gets the example"
        assert "policy.may_send_answer_scores=false" in shown
        second = await joined(run, "b", "policy.may_send_answer_scores=false", "compared_prompts=0")
        assert "data.system_message=" in capsys.readouterr().out
        with capture_logs() as logs:
            await asyncio.gather(work(first), work(second))
        assert sum(each["event"].startswith("do not use the federation's best adapter") for each in logs) == 2
        assert (await summary(run))["next_step"]["headline"] == "Do not use this adapter yet"
        await check_a_restart_keeps_the_download_and_other_files(second)
        found = await summary(run)
        assert "round 1 is the best" in await run("export", "last", "--round=0", *OPERATOR)
        await run("export", "best", *OPERATOR)
        assert [("exact\\_match | 0 % (0-6)" in text_of(f"{each}/README.md")) for each in ("best", "last")] == [
            True,
            False,
        ]
    assert found["quality"]["headline"].startswith("Missing from the score: b.")
    assert [("answer_scores" in text_of(f"{name}/egress.jsonl")) for name in "ab"] == [True, False]
    assert VOICE not in text_of("a/egress.jsonl") + snapshot_of(stored(config))
    assert found["score"]["round"] == read_origin(Path("b/adapter-2")).round == 1
    assert "Best adapter (round 1)" in text_of("a/comparison.html")

    # A warm start's starting point is its adapter.
    once = ("rounds.num_rounds=1", "evaluation.metric=none", "evaluation.scored_answers=60")
    warm = await founded(run, ("--from-adapter", "last", "--accept=untested"), *once, *ALONE, folder="warm")
    async with serving(warm):
        await work(await joined(run, "c", folder="warm", last_answer='{"a": 1}'))
        scores = (await summary(run, "warm"))["answer_scores"]
    assert scores[0]["initial"]["value"] > 0
    counts = {each["metric"]: int(each["num_examples"]) for each in scores}
    assert counts == {"exact_match": 60, "stopped_answers": 60}, "the one JSON record's own score stays at the site"

    report = json.loads(
        await run("predict", "a/adapter", "a-test.jsonl", "--compare", "--format=json", "--max-new-tokens=16")
    )
    assert all(VOICE in each["prompt"] for each in report["answers"])
    right = sum(each["adapter"]["text"] == each["reference"] for each in report["answers"])
    assert found["score"]["estimate"]["value"] == pytest.approx(right / 60, abs=0.04)
    assert report["comparison"]["adapter"]["rouge_l"] == pytest.approx(right / 60)
    assert found["score"]["initial"]["value"] == 0 < right
    assert found["score"]["chance"] == 0.75
    assert [each["client_id"] for each in found["site_scores"]] == ["a"]
    scored = await run("predict", "a/adapter", "a-test.jsonl", "--out=out.csv", "--format=json", "--max-new-tokens=16")
    assert json.loads(scored)["report"]["metrics"]["exact_match"]["value"] == pytest.approx(right / 60)
    monkeypatch.setattr("sys.stdin", io.StringIO("a test 1?\n"))
    assert (
        json.loads(await run("chat", "a/adapter", "--format=json"))["text"]
        == load("a/adapter").predict("a test 1?").text
    )
    assert VOICE in await run("export", "--from", "best", "served", "--worker", "a.toml", "--for", "vllm")
    assert VOICE in await run("export", "--from", "a/adapter", "copy")
    assert "never evaluated" not in text_of("copy/README.md")


@pytest.mark.parametrize("flag", [pytest.param("--secure-aggregation", marks=pytest.mark.nightly), "--epsilon=8"])
async def test_answer_scores_leave_the_sites_only_in_a_sum(run, flag):
    config = await founded(run, (flag,), "rounds.num_rounds=1")
    async with serving(config):
        own = {"a": ("home=auto", "policy.max_new_tokens=4")} if flag == "--epsilon=8" else {}
        sites = [await joined(run, name, "compared_prompts=0", *own.get(name, ())) for name in "abc"]
        await asyncio.gather(*map(work, sites))
        found = await summary(run)
    score = found["answer_scores"][0]
    assert (score["metric"], score["num_sites"]) == ("exact_match", 3)
    assert score["chance"] == pytest.approx(0.75, abs=0.35)
    assert not found.get("site_scores")
    assert score["estimate"]["low"] < score["estimate"]["high"]
    assert load("a/adapter", max_new_tokens=2).predict("Who?").text is not None
    if flag == "--secure-aggregation":
        assert int(score["num_examples"]) == 150
        assert any(each.startswith("Test loss") and "95 % interval" in each for each in found["quality"]["more"])
    else:
        table = await run("personalize", "a")
        assert all(title in table for title in ("wholly right answers", "Base model", "Global adapter"))
        tests = [each for each in entries_in(sites[0].state_dir) if each.query == "test"]
        assert tests[-1].attempt > 1_000_000
        assert tests[-1].noise == pytest.approx(tests[0].noise, rel=0.05)
        assert compute_epsilon([each.cost for each in tests], tests[0].delta) <= 8
        (variance,) = stored(config).scorings[0].sums["answer_scores/variance"]
        assert variance == pytest.approx(3 * 10 * tests[-1].noise ** 2, rel=0.05)


async def test_a_site_with_too_few_test_records_is_not_asked_for_answer_scores(run):
    config = await founded(run, (), "rounds.num_rounds=1", "rounds.evaluate_every=0", *ALONE)
    async with serving(config):
        await work(await joined(run, "a", "policy.min_class_records=61", "compared_prompts=0"))
    state = stored(config)
    assert (state.has_finished, state.scorings) == (True, ())
