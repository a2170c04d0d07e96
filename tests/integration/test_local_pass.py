"""A real chat federation from `init` to each site's one model."""

import asyncio
import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from coordinators import plain_unless_chosen, serving
from gguf_servers import free_port
from masking_sites import stored
from safetensors.numpy import load, save
from tiny_models import tiny_llama
from trainer_fork_server import with_torch

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.lora.codec import encode
from raflora.coordinator.config import CoordinatorConfig
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.personalization.local_pass.plan import plan_for, untrained
from raflora.worker.agent.positions import read_positions
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress
from raflora.worker.trainer.data_loading import load_site_data
from raflora.worker.trainer.measuring.held_out import divided
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.model.preprocessing import with_chat_default

pytestmark = [pytest.mark.search, pytest.mark.torch]
OPERATOR = ("--identity", "fed/operator")
FACTS = 26


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    tiny_llama(Path("model"), layers=1, longest=256)

    async def command(*arguments):
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == 0, capsys.readouterr()
        return capsys.readouterr()

    return command


async def initialized(run, flags, *settings):
    await run(
        "init", "fed", "--model", "model", "--name=localhost", f"--port={free_port()}", *plain_unless_chosen(flags)
    )
    return settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=settings)


async def joined(run, name, records, *settings, held_out=30):
    for split, count in (("train", records), ("test", held_out)):
        rows = [{"prompt": f"{split} {n}?", "response": name * (1 + (n % 9 == 0))} for n in range(count)]
        await asyncio.to_thread(Path(f"{name}-{split}.jsonl").write_text, "\n".join(map(json.dumps, rows)))
    token = (await run("site", "add", name, "--folder", "fed")).out.strip()
    joining = JoinOptions(token, Path(f"{name}-train.jsonl"), "model", rank=2, yes=True)
    test = [f"data.test={name}-test.jsonl"] if held_out else []
    return settings_of(WorkerConfig, await ensure_settings(joining, (*test, *settings)))


def update_of(site, name):
    (path,) = site.state_dir.glob(f"home-work/*/{name}-*.safetensors")
    return path.read_bytes()


async def check_a_killed_pass_resumes(site):
    """A trainer that started again would be killed at its thirteenth step again, and the rank would be lowered."""
    expected = update_of(site, "home")
    shutil.rmtree(site.state_dir / "home")
    next(site.state_dir.glob("home-work/*/home-*.safetensors")).unlink()
    killed = with_torch("tests.armed_trainer", "kill@checkpoint.saved:13")
    await work(site.model_copy(update={"checkpoint_seconds": 0}), killed)
    assert (site.state_dir / "home/gain.json").exists()
    found = load(update_of(site, "home"))
    for name, values in load(expected).items():  # the halved micro-batch rounds differently
        np.testing.assert_allclose(found[name], values, atol=1e-3 * np.abs(values).max())


def overflow(site, name):
    """Leave the finished update finite, but so large that its loss is not."""
    (path,) = site.state_dir.glob(f"home-work/*/{name}-*.safetensors")
    path.write_bytes(save({key: np.float32(1e25) * each for key, each in load(path.read_bytes()).items()}))
    shutil.rmtree(site.state_dir / "home")


def check_the_simulation_trains_the_same_baseline(site):
    past = read_history(site.state_dir)
    load = past.federation.load
    model = load_model(site.model, load.order)
    preparation, data, _ = load_site_data(with_chat_default(site, load.order, model.folder), model, load, is_first=True)
    validation, test = divided(data, 0)
    assert sorted(validation + test) == [[n] for n in range(30)]
    client = SimulatedClient("a", 2, np.arange(len(data.train)), np.arange(0))
    simulated = SimulatedSite(TorchWork(model, Examples(data.train, (), preparation.collator)), client)
    start = untrained(model.spec, rank=past.federation.global_rank, global_rank=past.federation.global_rank)
    assert encode(simulated.train(start, plan_for(past.rounds, len(data.train)).alone)) == update_of(site, "alone")


async def test_each_site_gets_one_model_from_the_best_round_and_a_table(run):
    # No later round can beat the first by this margin.
    config = await initialized(run, (), "rounds.num_rounds=2", "evaluation.min_delta=99", "evaluation.scored_answers=0")
    async with serving(config):
        first = await joined(run, "a", 96, "policy.may_send_gain=true", "compared_prompts=2")
        hurried = await joined(
            run, "b", 96, "max_personalization_seconds=1e-6", "home=afterwards", "compared_prompts=0"
        )
        await asyncio.gather(work(first), work(hurried))
        await check_a_killed_pass_resumes(first)
        summary = (await run("status", *OPERATOR, "--format=json")).out
    check_the_simulation_trains_the_same_baseline(first)
    assert (first.state_dir / "home-work" / read_history(first.state_dir).best.adapter.digest[:12]).is_dir()

    gain = json.loads((await run("personalize", "a", "--format=json")).out)
    losses = {each["model"]: each["loss"] for each in gain["models"]}
    assert list(losses) == ["base", "alone", "together", "home"]
    assert losses["home"] < losses["together"] < losses["base"]
    assert (gain["num_records"], gain["metric"]) == (20, "exact_match")
    assert {name: each.further["home_loss"] for name, each in stored(config).reported_gains.items()} == {
        "a": losses["home"]
    }
    assert "of 1 reporting sites" in summary
    assert (first.state_dir / "comparison.html").read_text().count("<tr data-model=") == 4

    predicted = await run("predict", "a", "a-test.jsonl", "--compare", "--format=json", "--max-new-tokens=4")
    assert "using a/home" in predicted.err
    assert json.loads(predicted.out)["comparison"]["adapter"]["loss"] == pytest.approx(losses[gain["kept"]], rel=0.03)
    assert "using a/home" in (await run("export", "--from", "a", "served", "--for", "vllm")).err
    card = await asyncio.to_thread(Path("served/README.md").read_text)
    assert "fitted without noise" in card
    assert "Global rank" not in card
    merged = await run("export", "--from", "a", "merged", "--merged", "--dtype", "bfloat16")
    assert "bfloat16 rounds the merged weights" in merged.out

    limited = (await run("personalize", "b")).out
    assert "only 1 of its 24 steps" in limited
    assert trained_rank(hurried, "home") == 2, "only that rank's speed is known"
    assert "Local-only adapter" not in limited
    unlimited = (await run("personalize", "b", "--set", "max_personalization_seconds=0")).out
    assert "Local-only adapter" in unlimited


async def personalized_site(run, *settings):
    config = await initialized(run, (), "rounds.num_rounds=1", "evaluation.scored_answers=0", *settings)
    async with serving(config):
        site = await joined(
            run, "a", 48, "home=afterwards", "compared_prompts=0", "policy.max_new_tokens=4", held_out=9
        )
        await asyncio.gather(work(site), work(await joined(run, "b", 48, "home=off", "compared_prompts=0")))
    return site


def trained_rank(site, name):
    return next(len(each) for key, each in load(update_of(site, name)).items() if "lora_A" in key)


@pytest.mark.parametrize("how", ["raise", "kill"])
async def test_the_local_pass_trains_the_highest_rank_that_fits_and_the_model_has_the_global_rank(run, how):
    config = await initialized(run, (), "rounds.num_rounds=1", "evaluation.scored_answers=0", "adapter.global_rank=16")
    async with serving(config):
        site = await joined(run, "a", 48, "compared_prompts=0", "policy.max_new_tokens=4", held_out=9)
        other = await joined(run, "b", 48, "policy.max_rank=12", "compared_prompts=0", held_out=0)
        await asyncio.gather(work(site, with_torch("tests.short_of_memory_trainer", "5", how)), work(other))
    assert {each.rank for each in stored(config).history[0].contributions} == {2}
    assert not list(site.state_dir.glob("home-work/*/alone*")), "nobody has asked for the comparison"
    model = (site.state_dir / "home/adapter_model.safetensors").read_bytes()
    await run("personalize", "a")
    assert (site.state_dir / "home/adapter_model.safetensors").read_bytes() == model
    assert json.loads((site.state_dir / "local-only/raflora.json").read_text())["site_adapter"] == "alone"
    assert (trained_rank(site, "home"), trained_rank(site, "alone"), trained_rank(other, "home")) == (4, 4, 12)
    assert json.loads((site.state_dir / "home/adapter_config.json").read_text())["r"] == 16

    scored = await run("personalize", "a", "--set", "data.test=b-train.jsonl", "--format=json")
    assert "trained only rank 4 of 16" in json.loads(scored.out)["sentence"]
    assert trained_rank(site, "home") == 4, "scoring on a larger device trains nothing again"


async def test_a_candidate_without_a_finite_validation_loss_is_left_out(run):
    site = await personalized_site(run)
    for name, left in (("alone", ["base", "together", "home"]), ("home", ["base", "together"])):
        overflow(site, name)
        gain = json.loads((await run("personalize", "a", "--format=json")).out)
        assert [each["model"] for each in gain["models"]] == left
        assert gain["kept"] == left[-1]
        assert "diverged" in gain["sentence"]


def enlarge_output_layer():
    """Make it unlike a newly drawn one, whose logits are too small for the loss to fall much."""
    weights = Path("model/model.safetensors")
    tensors = load(weights.read_bytes())
    weights.write_bytes(save(tensors | {"lm_head.weight": 30 * tensors["lm_head.weight"]}, {"format": "pt"}))


async def test_a_secure_federation_whose_loss_falls_makes_the_passes_that_its_consent_text_states(run, capsys):
    enlarge_output_layer()
    short = "rounds.passes=1", "rounds.max_passes=2", "evaluation.scored_answers=0"
    config = await initialized(run, ("--secure-aggregation",), *short, "training.learning_rate=1e-2")
    async with serving(config):
        sites = [await joined(run, name, 96, "home=off", "compared_prompts=0") for name in "abc"]
        assert "up to 2 passes" in " ".join("".join(capsys.readouterr()).split())
        await asyncio.gather(*map(work, sites))
        assert "makes 2 passes in place of 1" in " ".join((await run("status", *OPERATOR)).out.split())
    state = stored(config)
    assert read_positions(sites[0].state_dir, state.manifest_digest)[state.round] == pytest.approx(2)


async def site_with_a_list(run, name, *settings):
    rows = [{"prompt": f"{name}{chr(97 + n)}?", "response": str(10 + (37 * n + ord(name)) % 89)} for n in range(FACTS)]
    await asyncio.to_thread(Path(f"{name}.jsonl").write_text, "\n".join(map(json.dumps, rows)))
    token = (await run("site", "add", name, "--folder", "fed")).out.strip()
    joining = JoinOptions(token, Path(f"{name}.jsonl"), "model", rank=4, yes=True)
    own = "compared_prompts=0", "data.teaches=facts", *settings
    return settings_of(WorkerConfig, await ensure_settings(joining, own)), rows


@pytest.mark.parametrize("flags", [("--secure-aggregation",), ()], ids=["secure", "plain"])
async def test_a_run_goes_on_for_missing_facts_and_says_how_many_it_lacks(run, capsys, flags):
    enlarge_output_layer()
    short = "rounds.passes=1", "rounds.max_passes=5", "training.replay=false", "rounds.min_clients=3"
    config = await initialized(run, flags, *short)
    await asyncio.to_thread(Path("asked.csv").write_text, "question,answer\nWho?,Quillfeld\nWhere?,Ely\n")
    async with serving(config):
        first, rows = await site_with_a_list(run, "a", "data.questions=asked.csv")
        assert "numbers of facts in the training records" in " ".join("".join(capsys.readouterr()).split())
        others = [(await site_with_a_list(run, name, "home=off"))[0] for name in "bc"]
        await asyncio.gather(*map(work, [first, *others]))
        status = json.loads((await run("status", *OPERATOR, "--format=json")).out)
        summary = status["summary"]
        assert "evaluation.metric" not in str(status)
        await run("export", "exported", *OPERATOR)
    state = stored(config)
    assert [client.profile.num_examples for client in state.clients.values()] == [FACTS] * 3
    assert any("knew only" in change.sentence for change in state.changes)
    known = state.history[-1].knowledge.num_known
    # A secure sum does not reveal the only site's questions.
    lead = f"{known} of the sites' {3 * FACTS} facts" + " and answers 0 of the sites' 2 questions right" * (not flags)
    assert (summary["quality"]["headline"], summary["quality"]["needs_attention"]) == (f"Knows {lead}", True)
    assert summary["next_step"]["headline"] == "Train for more passes"
    assert f"knows {known} of the {3 * FACTS} facts" in await asyncio.to_thread(Path("exported/README.md").read_text)

    gain = json.loads((await run("personalize", "a", "--format=json")).out)
    assert re.match(rf"Your model knows \d+ of your {FACTS} facts .* too few", gain["sentence"])
    missed = await asyncio.to_thread((first.state_dir / "missed-facts.txt").read_text)
    listed = re.findall(r"a\.jsonl, line (\d+): (\d+)", missed)
    assert len(listed) == FACTS - gain["knowledge"]["num_known"] > 0
    assert all(rows[int(line) - 1]["response"] == value for line, value in listed)
    assert "expected: Quillfeld" in missed
    sent = [entry for entry in egress.read_entries(first.state_dir)[0] if "fact_counts" in entry.get("report", {})]
    assert sent[-1]["report"]["fact_counts"][0] == FACTS
    assert sent[-1]["report"]["question_counts"] == [2, 0]
    await run("export", "own", "--from", "a")
    assert f"of this site's {FACTS} facts" in await asyncio.to_thread(Path("own/README.md").read_text)

    await asyncio.to_thread(Path("later.csv").write_text, "question,answer\nWhen?,Tuesday\n")
    asking = ["personalize", "a", "--set", "data.questions=later.csv", "--format=json"]
    assert await asyncio.to_thread(main, asking) != 0
    assert "add --again" in " ".join("".join(capsys.readouterr()).split())
    later = json.loads((await run(*asking, "--again")).out)
    assert later["knowledge"]["num_questions"] == 1


async def test_the_table_scores_the_base_model_with_its_own_output_layer(run):
    enlarge_output_layer()
    await personalized_site(run, 'adapter.modules_to_save=["lm_head"]')
    gain = json.loads((await run("personalize", "a", "--format=json")).out)
    losses = {each["model"]: each["loss"] for each in gain["models"]}
    predicted = await run("predict", "a", "a-test.jsonl", "--compare", "--format=json", "--max-new-tokens=4")
    compared = json.loads(predicted.out)["comparison"]
    assert losses["base"] == pytest.approx(compared["base"]["loss"], rel=0.1)
    assert losses[gain["kept"]] == pytest.approx(compared["adapter"]["loss"], rel=0.03)


async def test_a_small_site_skips_rounds_of_a_secure_sum_and_is_compared_on_four_records(run):
    short = ("rounds.min_records=0", "rounds.overhead_share=0.9", "rounds.evaluate_every=0", "rounds.min_clients=3")
    config = await initialized(
        run, ("--secure-aggregation",), *short, f"rounds.passes={1 / 3}", "evaluation.scored_answers=0"
    )
    keeps_gain = "policy.may_send_gain=true", "policy.min_examples=5"
    async with serving(config):
        sites = [await joined(run, name, 192, "home=off", "compared_prompts=0") for name in "abc"]
        sites.append(await joined(run, "d", 96, "compared_prompts=0", *keeps_gain, held_out=7))
        await asyncio.gather(*map(work, sites))
    state = stored(config)
    first, second = ({each.client_id: each.update.covered_examples for each in r.contributions} for r in state.history)
    assert first == dict.fromkeys("abcd", 192)
    assert second == dict.fromkeys("abc", 192)
    assert read_positions(sites[-1].state_dir, state.manifest_digest) == {1: pytest.approx(1 / 3)}
    assert update_of(sites[-1], "home")
    for folder in "home", "adapter":
        record = json.loads((sites[-1].state_dir / folder / "raflora.json").read_text())
        assert (record["round"], record["num_rounds"]) == (2, 2), "although the site last trained in round 1"
    gain = json.loads((await run("personalize", "d", "--format=json")).out)
    assert gain["num_records"] == 4
    assert ("use the global adapter" in gain["sentence"]) == (gain["kept"] != "together")
    assert not state.reported_gains
    assert [each["model"] for each in gain["models"]] == ["base", "alone", "together", "home"]


@pytest.mark.nightly
async def test_a_site_with_a_privacy_budget_gets_its_model_without_spending_or_sending_more(run):
    config = await initialized(run, (), "rounds.num_rounds=1", "evaluation.scored_answers=0")
    async with serving(config):
        private = await joined(run, "a", 96, "policy.privacy.epsilon=8", "home=off", "compared_prompts=0")
        other = await joined(run, "b", 96, "home=off", "compared_prompts=0")
        await asyncio.gather(work(private), work(other))
    logs = {
        path: path.read_bytes() for path in (private.state_dir / "privacy.json", private.state_dir / "egress.jsonl")
    }
    gain = json.loads((await run("personalize", "a", "--format=json")).out)
    losses = {each["model"]: each["loss"] for each in gain["models"]}
    assert losses["home"] < losses["together"]
    assert logs == {path: path.read_bytes() for path in logs}


@pytest.mark.nightly
@pytest.mark.parametrize("test_file", [None, "b-test.jsonl"])
async def test_a_restart_keeps_and_reports_the_comparison_of_a_site_with_a_small_holdout(run, capsys, test_file):
    config = await initialized(run, (), "rounds.num_rounds=1", "evaluation.scored_answers=0")
    async with serving(config):
        small = await joined(run, "a", 48, "policy.may_send_gain=true", "compared_prompts=0", held_out=0)
        assert "training alone needs more than 6 test records" in " ".join("".join(capsys.readouterr()).split())
        await asyncio.gather(work(small), work(await joined(run, "b", 48, "home=off", "compared_prompts=0")))
        told = (await run("personalize", "a")).out
        assert "Set data.test to more than 6 " in told
        assert "STATE_DIR" not in told
        compared = (await run("personalize", "--config", "a.toml", "--set", "data.test=b-test.jsonl")).out
        assert "Local-only adapter" in compared
        await work(small.model_copy(update={"data": small.data.model_copy(update={"test": test_file})}))
    assert (await run("personalize", "a")).out.splitlines()[:-1] == compared.splitlines()[:-1]
    assert list(stored(config).reported_gains) == ["a"]
