"""A real federation of a tiny chat model, which forgets without replay and is told so."""

import asyncio
import json
from pathlib import Path
from random import Random

import pytest
from chat_base import chat_of, save_chat_base, teach
from coordinators import plain_unless_chosen, serving
from gguf_servers import free_port
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

import raflora
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.reports.retention import WARNING
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.scoring.general_questions import QUESTIONS
from raflora.worker.site_state import egress

pytestmark = [pytest.mark.search, pytest.mark.torch]
SETTINGS = ("rounds.num_rounds=1", "adapter.global_rank=8", "evaluation.scored_answers=0")
LONG_ROUND = ("training.local_steps=40", "training.learning_rate=3e-3", "training.batch_size=4")
ONE_SITE = ("rounds.min_clients=1", "rounds.quorum=1")
AT_SITES = ("compared_prompts=0", "data.replace_identifiers=false")  # the random prompts look like account numbers
ASKED = ["".join(Random(seed).choices("#%&0123", k=50)) for seed in range(40)]  # noqa: S311


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return str(save_chat_base(tmp_path_factory.mktemp("base")))


@pytest.fixture(autouse=True)
def _records(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.jsonl").write_text("".join(json.dumps(chat_of(question, "ok")) + "\n" for question in ASKED))


async def run(*arguments):
    assert await asyncio.to_thread(main, list(arguments)) == 0


async def federate(base, sites, *settings, options=(), own=()):
    await run(
        "init", "fed", "--model", base, "--name=localhost", f"--port={free_port()}", *plain_unless_chosen(options)
    )
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=(*SETTINGS, *settings))):
        configs = []
        for name in sites:
            await run("site", "add", name, "--folder=fed", f"--out={name}.token")
            joining = JoinOptions(f"{name}.token", Path("train.jsonl"), base, rank=8, yes=True)
            configs.append(settings_of(WorkerConfig, await ensure_settings(joining, (*AT_SITES, *own))))
        await asyncio.gather(*map(work, configs))
        await run("export", "out", "--identity=fed/operator")
        await run("status", "--identity=fed/operator")


def kept_by(folder):
    return json.loads(Path(folder, "raflora.json").read_text())["retention"]


def card_of(folder):
    return Path(folder, "README.md").read_text()


def sent_by(site):
    return [each["report"] for each in egress.read_entries(Path(site))[0] if each["kind"] == "retention"]


def test_without_replay_the_site_the_cards_and_the_status_warn(base, capfd):
    asyncio.run(federate(base, "a", *ONE_SITE, *LONG_ROUND, "training.replay=false"))
    shown = " ".join("".join(capfd.readouterr()).split())
    assert "policy.may_send_retention=false" in shown
    assert "keeps 0 of the base model's 4" in shown.rpartition("How good")[2]
    assert sent_by("a") == [kept_by("out")] == [{"base": [4, 0, 0], "kept": [0, 0, 0]}]
    assert main(["export", "--from", "a", "own"]) == 0
    assert WARNING in capfd.readouterr().out
    assert main(["personalize", "a"]) == 0
    assert all(WARNING in card_of(folder) for folder in ("a/home", "a/adapter", "out", "own"))
    assert WARNING in capfd.readouterr().out.partition("0 of 4")[2]
    assert not Path("a/replay.safetensors").exists()


def test_with_replay_the_model_learns_its_task_and_keeps_its_answers(base):
    asyncio.run(federate(base, "a", *ONE_SITE, *LONG_ROUND, own=["policy.may_send_retention=false"]))
    assert kept_by("a/home")["kept"] == kept_by("a/adapter")["kept"] == [4, 0, 0]
    assert [each.text for each in raflora.load("a").predict(ASKED[:2])] == ["ok", "ok"]
    assert (sent_by("a"), kept_by("out")) == ([], None)
    assert main(["delete-texts", "a"]) == 0
    assert not Path("a/replay.safetensors").exists()
    assert main(["personalize", "a", "--again"]) == 0
    assert Path("a/replay.safetensors").exists()
    assert kept_by("a/home")["kept"] == [4, 0, 0]


@pytest.mark.parametrize("packing", ["false", "true"])
def test_a_site_whose_records_are_learned_makes_no_local_pass_until_they_change(base, packing, capfd):
    own = [f"data.packing={packing}", "data.max_length=256"]
    asyncio.run(federate(base, "a", *ONE_SITE, *LONG_ROUND, "training.replay=false", own=own))
    assert not list(Path("a").glob("home-work/*/home-*"))
    capfd.readouterr()
    assert main(["personalize", "a", "--format=json"]) == 0
    gain = json.loads(capfd.readouterr().out)
    assert gain["kept"] == "together"
    assert "needs no local pass" in gain["sentence"]
    assert [each.text for each in raflora.load("a").predict(ASKED[:2])] == ["ok", "ok"]

    record = json.loads(Path("a/adapter/raflora.json").read_text())
    record["retention"]["kept"] = [3, 0, 0]
    Path("a/adapter/raflora.json").write_text(json.dumps(record))
    assert main(["personalize", "a", "--again"]) == 0
    assert kept_by("a/home")["kept"] == [3, 0, 0], "the same weights are not asked again"

    with Path("train.jsonl").open("a") as file:  # one wrong answer among forty
        file.write(json.dumps(chat_of("3" * 50, "ok ok")) + "\n")
    for _ in range(2):
        assert main(["personalize", "a", "--again"]) == 0
        assert list(Path("a").glob("home-work/*/home-*")), "no round has seen the new record"


def test_a_small_site_that_needs_no_pass_leaves_its_baseline_to_the_command(base, capfd):
    asyncio.run(federate(base, "a", *ONE_SITE, *LONG_ROUND, "training.replay=false", own=["data.holdout=0.25"]))
    assert "run `raflora personalize STATE_DIR`" in json.loads(Path("a/home/gain.json").read_text())["sentence"]
    assert not list(Path("a").glob("home-work/*/alone-*"))
    assert [each.text for each in raflora.load("a").predict(ASKED[:2])] == ["ok", "ok"]
    capfd.readouterr()
    assert main(["personalize", "a", "--format=json"]) == 0
    gain = json.loads(capfd.readouterr().out)
    assert [each["model"] for each in gain["models"]] == ["base", "alone", "together"]
    assert (gain["num_records"] > 0, gain["is_deferred"]) == (True, False)


def test_replay_keeps_what_a_warm_starts_adapter_knew_and_not_what_the_base_model_said(base):
    def refusing(layers):
        return get_peft_model(layers, LoraConfig(r=8, lora_alpha=8, target_modules="all-linear", task_type="CAUSAL_LM"))

    teach(refusing(AutoModelForCausalLM.from_pretrained(base)), base, "sorry").save_pretrained("earlier")
    asyncio.run(federate(base, "a", *ONE_SITE, *LONG_ROUND, options=["--from-adapter=earlier"], own=["home=off"]))
    asked = [*(each.text for each in QUESTIONS[:8]), *ASKED[:2]]
    assert [each.text for each in raflora.load("out").predict(asked)] == ["sorry"] * 8 + ["ok"] * 2


@pytest.mark.nightly
def test_replay_works_under_secure_aggregation(base):
    asyncio.run(federate(base, "abc", *LONG_ROUND, options=["--secure-aggregation"]))
    assert kept_by("out")["kept"] == [4, 0, 0]
    assert [each.text for each in raflora.load("a/adapter").predict(ASKED[:2])] == ["ok", "ok"]


@pytest.mark.nightly
def test_a_private_federation_is_checked_and_says_that_its_rounds_have_no_replay(base, capfd):
    asyncio.run(federate(base, "abc", options=["--epsilon=8"]))
    assert "no replay in this site's rounds" in capfd.readouterr().err
    assert kept_by("out")["base"] == kept_by("a/home")["base"] == [4, 0, 0]
