"""Real federations of a tiny language model with the settings of `raflora init`."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from coordinators import plain_unless_chosen, serving
from safetensors.numpy import load_file
from task_cases import CASES
from tiny_models import word_problems

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.settings import FAILPOINTS_VARIABLE
from raflora.common.system.digests import checksum_of_file
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.run import work
from raflora.worker.agent.secure_aggregation import record
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state import egress

pytestmark = [pytest.mark.search, pytest.mark.torch, pytest.mark.timeout(300)]

OPTIONS = ("rounds.num_rounds=2",)
BUDGET = ("policy.privacy.epsilon=8", 'policy.privacy.num_examples="exact"')
TRAINS_ALL = ("training.freeze_token_layers=false",)  # as in a federation of an earlier release
FREEZES = ("policy.may_train_token_layers=false",)
LAYERS = 14
WITHOUT_TOKEN_LAYERS = LAYERS - 3  # all but the first block's queries, keys and values
MODES = pytest.mark.parametrize("flags", [(), ("--secure-aggregation",)], ids=["plain", "secure"])


async def run(capsys, *arguments):
    capsys.readouterr()
    code = await asyncio.to_thread(main, list(arguments))
    said = capsys.readouterr()
    assert code == 0, said
    return " ".join(said.out.split())


async def federate(capsys, flags, sites, *, records=32, task="causal-lm", overrides=(), start=None):
    """Run two rounds in the current folder. Return the consent texts by site, the status and the rounds."""
    model = str(CASES[task].save(Path.cwd() / "model"))
    with socket.create_server(("", 0)) as probe:
        address = ("--name", "localhost", "--port", str(probe.getsockname()[1]))
    await run(capsys, "init", "fed", "--model", model, "--task", task, *address, *plain_unless_chosen(flags))
    everybody = (f"rounds.min_clients={len(sites)}", f"rounds.quorum={len(sites)}")
    config = settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=(*OPTIONS, *everybody, *overrides))
    consents = {}
    workers = []
    async with serving(config):
        for place, (name, settings) in enumerate(sites.items()):
            token = await run(capsys, "site", "add", name, "--folder", "fed")
            numbers = range(records * place, records * (place + 1))
            data = CASES[task].write(Path.cwd() / f"data/{name}.jsonl", numbers)
            joining = JoinOptions(token, data, model, rank=1, yes=True)
            own = ('home="off"', f"data.test={json.dumps(str(data))}", "data.replace_identifiers=false")
            file = await ensure_settings(joining, (*own, *settings))
            consents[name] = " ".join(capsys.readouterr().out.split())
            workers.append(start(file) if start else work(settings_of(WorkerConfig, file)))
        await asyncio.gather(*workers)
        operator = ("--identity", "fed/operator")
        await run(capsys, "export", "adapter", "--model", model, *operator)
        rounds = json.loads(await run(capsys, "rounds", *operator, "--format", "json"))
        return consents, await run(capsys, "status", *operator), rounds["rounds"]


def trained_layers(folder):
    """Return the number of layers that an export changes."""
    tensors = load_file(Path(folder, "adapter_model.safetensors"))
    return sum(bool(values.any()) for name, values in tensors.items() if "lora_B" in name)


@MODES
async def test_recipe_5_takes_a_site_with_a_budget(flags, tmp_path, monkeypatch, capsys):
    """DP noise has no seed, so the loss is not compared."""
    monkeypatch.chdir(tmp_path)
    consents, status, rounds = await federate(capsys, flags, {"a": (), "b": (), "c": BUDGET}, records=96)
    assert [len(each["contributions"]) for each in rounds] == [3, 3]
    assert ("can repeat training texts" in consents["b"], "can repeat" in consents["c"]) == (True, False)
    card = (tmp_path / "adapter/README.md").read_text()
    assert all("can repeat the training texts of sites without a privacy budget" in each for each in (status, card))


@MODES
async def test_recipe_5_learns(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    sites = {"a": ("rank=2",), "b": (), "c": (), "d": ()}
    _, status, rounds = await federate(capsys, flags, sites, records=96)
    assert "clipped" not in status
    assert [(plan.uses_adapter_muon, plan.local_steps) for plan in read_history(Path("a")).rounds] == [(True, 4)] * 2
    assert [len(each["contributions"]) for each in rounds] == [4, 4]
    assert rounds[1]["federated_metrics"]["eval_loss"] < rounds[0]["federated_metrics"]["eval_loss"]
    first, second = (each for each in egress.read_entries(Path("a"))[0] if each["kind"] == "update")
    assert second["size_bytes"] < first["size_bytes"] if flags else second["dtype"] == "ternary"
    assert trained_layers("adapter") == trained_layers("a/adapter") == LAYERS
    assert (tmp_path / f"a/slices/{read_history(Path('a')).newest.adapter.digest}.safetensors").exists()
    assert not (tmp_path / "a/changes").exists()
    sums = record.read(tmp_path / "a")
    checksum = checksum_of_file(tmp_path / "a/update.safetensors")
    assert (checksum in [each.update for each in sums.sums]) == bool(flags)
    assert "personalized" not in await run(capsys, "privacy", "a")
    assert "personalized" in await run(capsys, "privacy", "--config", "a.toml", "--set", "home=auto")
    (tmp_path / "a/home").mkdir()
    assert "personalized" in await run(capsys, "privacy", "a")


@MODES
async def test_the_chat_recipe_learns_with_adamw_and_still_sends_changes(flags, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    sites = {"a": ("rank=2",), "b": (), "c": ()}
    _, status, rounds = await federate(capsys, flags, sites, records=96, overrides=("training.optimizer=adamw",))
    assert "clipped" not in status
    history = read_history(Path("a"))
    assert [(plan.uses_adapter_muon, plan.local_steps) for plan in history.rounds] == [(False, 4)] * 2
    assert history.has_local_pass
    assert [len(each["contributions"]) for each in rounds] == [3, 3]
    assert rounds[1]["federated_metrics"]["eval_loss"] < rounds[0]["federated_metrics"]["eval_loss"]
    first, second = (each for each in egress.read_entries(Path("a"))[0] if each["kind"] == "update")
    assert second["size_bytes"] < first["size_bytes"] if flags else second["dtype"] == "ternary"


@pytest.mark.parametrize(
    ("flags", "sites", "trained"),
    [
        pytest.param((), {"a": FREEZES}, WITHOUT_TOKEN_LAYERS, id="alone"),
        pytest.param((), {"a": FREEZES, "b": ()}, LAYERS, id="plain", marks=pytest.mark.nightly),
        pytest.param(
            ("--secure-aggregation",), {"a": FREEZES, "b": (), "c": ()}, WITHOUT_TOKEN_LAYERS, id="too few are left"
        ),
    ],
)
async def test_a_site_can_decline_the_token_layers(flags, sites, trained, *, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    consents, _, rounds = await federate(capsys, flags, sites, records=96, overrides=TRAINS_ALL)
    assert [len(each["contributions"]) for each in rounds] == [len(sites)] * 2
    assert trained_layers("adapter") == trained
    assert [name for name, text in consents.items() if "may_train_token_layers=false" in text] == list(sites)[1:]


@pytest.mark.parametrize("flags", [(), pytest.param(("--secure-aggregation",), marks=pytest.mark.nightly)])
async def test_recipe_5_learns_although_the_disk_damages_every_replica(flags, tmp_path, monkeypatch, capsys):
    def damaging(path, manifest, *, is_patch):
        with path.open("r+b") as file:
            file.write(bytes(8))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raflora.coordinator.service.check_complete", damaging)  # just before each download
    sites = dict.fromkeys("abc" if flags else "a", ())
    _, _, rounds = await federate(capsys, flags, sites)
    assert [len(each["contributions"]) for each in rounds] == [len(sites)] * 2
    assert rounds[1]["federated_metrics"]["eval_loss"] < rounds[0]["federated_metrics"]["eval_loss"]


async def test_a_private_language_model_takes_a_site_whose_max_rank_is_below_the_cores(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    holdout = 'data.test=""'
    sites = {"a": (holdout, "policy.max_rank=8"), "b": (holdout,), "c": (holdout,)}
    _, _, rounds = await federate(capsys, ("--epsilon", "8"), sites, records=96, overrides=("rounds.evaluate_every=0",))
    assert [len(each["contributions"]) for each in rounds] == [3, 3]
    assert read_history(Path("a")).federation.global_rank > 8


async def test_a_round_takes_a_third_of_an_epoch_unless_a_site_needs_more_records(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "unseen.jsonl").write_text("".join(json.dumps(row) + "\n" for row in word_problems(40)))
    unseen = f"data.test={json.dumps(str(tmp_path / 'unseen.jsonl'))}"
    sites = {"a": (unseen,), "b": (unseen, "policy.min_examples=40"), "c": BUDGET}
    await federate(capsys, ("--secure-aggregation",), sites, records=96)
    steps = {name: [plan.local_steps for plan in read_history(Path(name)).rounds] for name in sites}
    assert steps == {"a": [4, 4], "b": [12, 12], "c": [12, 12]}
    for name in "ab":
        await asyncio.to_thread(main, ["audit", name])
        report = capsys.readouterr().out
        assert "Tested on" in report
        assert ("covered 2 of the 3 parts of an epoch" in report) == (name == "a")


@pytest.mark.nightly
async def test_a_leakage_test_at_all_sites_warns_before_a_whole_epoch(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "unseen.jsonl").write_text("".join(json.dumps(row) + "\n" for row in word_problems(40)))
    await federate(capsys, (), {"a": (f"data.test={json.dumps(str(tmp_path / 'unseen.jsonl'))}",)}, records=96)
    overrides = (*OPTIONS, "rounds.min_clients=1", "rounds.quorum=1")
    audit = ["audit", "--all-sites", "--identity", "fed/operator"]
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=overrides)):
        await asyncio.to_thread(main, audit)
        await work(settings_of(WorkerConfig, Path("a.toml")))
        await asyncio.to_thread(main, audit)
    assert "covered 2 of the 3 parts of an epoch" in capsys.readouterr().out


@pytest.mark.nightly
async def test_a_warm_start_of_recipe_5_is_personalized_and_audited(tmp_path, monkeypatch, capsys):
    (tmp_path / "unseen.jsonl").write_text("".join(json.dumps(row) + "\n" for row in word_problems(40)))
    unseen = f"data.test={json.dumps(str(tmp_path / 'unseen.jsonl'))}"
    monkeypatch.chdir(tmp_path)
    _, _, cold = await federate(capsys, (), {"a": ()}, records=96)
    (tmp_path / "warm").mkdir()
    monkeypatch.chdir(tmp_path / "warm")
    flags = ("--from-adapter", str(tmp_path / "adapter"), "--accept=untested")
    sites = {"a": (unseen, 'home="auto"')}
    _, _, warm = await federate(capsys, flags, sites, records=96)
    assert warm[0]["train_loss"] < cold[0]["train_loss"]
    assert (tmp_path / "warm/a/home").exists()
    await asyncio.to_thread(main, ["audit", "a"])
    assert "Tested on" in capsys.readouterr().out


@pytest.mark.nightly
async def test_a_worker_of_recipe_5_that_is_killed_after_training_sends_the_same_bytes(tmp_path, monkeypatch, capsys):
    async def killed_once(file):
        environment = {**os.environ, FAILPOINTS_VARIABLE: "kill@task.trained:2"}
        command = [sys.executable, "-m", "raflora", "worker", "--config", str(file)]
        killed = await asyncio.to_thread(subprocess.run, command, env=environment, check=False)
        assert killed.returncode == -signal.SIGKILL
        await work(settings_of(WorkerConfig, file))

    sent = []
    for name, start in (("killed", killed_once), ("undisturbed", None)):
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        overrides = ("rounds.num_rounds=3", "rounds.evaluate_every=0")
        await federate(capsys, (), {"a": ()}, overrides=overrides, start=start)
        sent.append([each["digest"] for each in egress.read_entries(Path("a"))[0] if each["kind"] == "update"])
    assert sent[0] == sent[1]
    assert len(set(sent[0])) == 3


@pytest.mark.nightly
async def test_a_secure_federation_of_recipe_5_goes_on_with_other_settings(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    await federate(capsys, ("--secure-aggregation",), dict.fromkeys("abc", ()))
    changes = ("learning_rate=3e-3", "decay=cosine", "final_fraction=0.5", "local_steps=9", "batch_size=4")
    operator = ("--identity", "fed/operator", "--format", "json")
    async with serving(settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=OPTIONS)):
        await run(capsys, "set", "rounds.num_rounds=4", *(f"training.{each}" for each in changes), *operator)
        await asyncio.gather(*(work(settings_of(WorkerConfig, Path(f"{name}.toml"))) for name in "abc"))
        rounds = json.loads(await run(capsys, "rounds", *operator))["rounds"]
    assert [plan.local_steps for plan in read_history(Path("a")).rounds] == [4, 4, 9, 9]
    assert rounds[3]["federated_metrics"]["eval_loss"] < rounds[1]["federated_metrics"]["eval_loss"]
