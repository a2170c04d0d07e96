"""Custom training loops in a real federation: real coordinators, agent subprocesses and small torch models."""

import asyncio
import json
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import own_group
import own_script
import pytest
import torch
from coordinators import Observer, observing, serving, to_toml
from own_sites import (
    EXAMPLES,
    Tiny,
    adapter_in,
    beside,
    custom_federation,
    custom_settings,
    data,
    fit,
    site_file,
    take_part,
)
from peft import PeftModel

import raflora
from raflora.cli.main import main
from raflora.common.errors import BaseModelMismatch, ConfigError, InvalidRequest, RafloraError
from raflora.common.settings import trainer_fork_server
from raflora.common.system.fork_server import via_fork_server
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import status_pb2
from raflora.worker.trainer.tasks.task import ModelError

pytestmark = [pytest.mark.search, pytest.mark.torch]

SCRIPT = own_script.__file__


def alone(folder: Path, **changes: Any) -> CoordinatorConfig:
    return custom_federation(folder, rounds__min_clients=1, rounds__num_rounds=1, **changes)


async def last_round(observer: Observer) -> status_pb2.RoundSummary:
    return (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds[-1]


def departures(folder: Path, site: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / site / "egress.jsonl").read_text().splitlines()]


WITH_MUON = {"training__core_optimizer": "muon"}


@pytest.mark.parametrize(
    "cores", [{}, {"adapter__core": True}, {"adapter__core": True, **WITH_MUON}], ids=["none", "mean", "muon"]
)
async def test_custom_loops_of_two_ranks_train_one_model(tmp_path: Path, cores: dict[str, Any]) -> None:
    """The sites download the full adapter and evaluate it with their own functions."""
    model = {"adapter__download": "whole", "aggregation__shrinkage": "sqrt-share", **cores}
    config = custom_federation(tmp_path, rounds__evaluate_every=1, **model)

    def loss_of(model: Tiny) -> dict[str, float]:
        x, y = data(99)
        return {"eval_loss": float((model(x) - y).square().mean()), "accuracy": 0.5}

    async with serving(config) as address, observing(address) as observer:
        files = [site_file(tmp_path, name, address, rank) for name, rank in (("ada", 4), ("bob", 2))]
        models = [Tiny(), Tiny()]
        calls = [
            partial(take_part, file, seed, one, evaluate=partial(loss_of, one), num_test_examples=20)
            for seed, (file, one) in enumerate(zip(files, models, strict=True))
        ]
        (ada, rounds), (bob, _) = await beside(*calls)
        status = await observer.finished()
        last = await last_round(observer)
    assert rounds == [1, 2]
    assert (status.round, status.best.metric) == (2, "eval_loss")
    assert {one.client_id: one.num_examples for one in last.evaluations} == {"ada": 20, "bob": 20}
    of_ada = adapter_in(ada)
    of_bob = adapter_in(bob)
    for name, lora_A in of_bob.items():
        if "lora_A" in name:  # the result is in both models, each at its rank
            np.testing.assert_array_equal(lora_A, of_ada[name][:2])
    x, _ = data(1)
    outputs = [model(x).detach() for model in models]
    assert (outputs[0] - Tiny()(x)).abs().max() > 0.5
    # bob also applies the ranks that it cannot train, so the models differ only by the remainder's low precision.
    assert (outputs[0] - outputs[1]).norm() < 0.25 * (outputs[0] - Tiny()(x)).norm()
    assert [one["kind"] for one in departures(tmp_path, "bob")] == ["join", *["update", "evaluation"] * 2]


async def test_custom_loops_train_core_matrices_and_the_result_loads_in_stock_peft(tmp_path: Path) -> None:
    async with serving(custom_federation(tmp_path, aggregation__method="core")) as address:
        # Neither site sets a rank.
        calls = [partial(take_part, site_file(tmp_path, f"site-{n}", address, 0), n, Tiny()) for n in range(2)]
        (ada, rounds), (bob, _) = await beside(*calls)
    x, _ = data(1)
    assert rounds == [1, 2]
    torch.testing.assert_close(ada(x), bob(x))
    assert (ada(x) - Tiny()(x)).abs().max() > 0.1
    ada.save_pretrained(tmp_path / "adapter")
    torch.testing.assert_close(PeftModel.from_pretrained(Tiny(), str(tmp_path / "adapter"))(x), ada(x))


@pytest.mark.search
async def test_an_exception_returns_the_task_and_the_site_can_continue(tmp_path: Path) -> None:
    async with serving(alone(tmp_path, rounds__max_failures=9)) as address, observing(address) as observer:
        file = site_file(tmp_path, "ada", address, 2)

        def trips(round: Any, _: int) -> None:
            raise ZeroDivisionError("patient 4711")

        def ends_early() -> None:
            with raflora.join(file, Tiny(), num_examples=EXAMPLES) as site:
                next(site)

        def submits_nothing() -> None:
            with raflora.join(file, Tiny(), num_examples=EXAMPLES) as site:
                for _ in site:
                    pass

        with pytest.raises(ZeroDivisionError):
            await beside(partial(take_part, file, 0, Tiny(), on_round=trips))
        [assignment] = (await observer.see()).assignments
        assert "script_failed" in assignment.last_failure
        assert "4711" not in assignment.last_failure  # the reason stays at the site
        await beside(ends_early)
        with pytest.raises(InvalidRequest, match=r"the loop continued without round.submit"):
            await beside(submits_nothing)
        [(_, rounds)] = await beside(partial(take_part, file, 0, Tiny()))
        assert rounds == [1]


async def test_invalid_submissions_are_refused_and_change_nothing(tmp_path: Path) -> None:
    async with serving(alone(tmp_path)) as address:

        def tries() -> list[str]:
            told = []

            def refused(call: Any, **more: Any) -> None:
                with pytest.raises(InvalidRequest) as caught:
                    call(**more)
                told.append(str(caught.value))

            with raflora.join(site_file(tmp_path, "ada", address, 2), Tiny(), num_examples=EXAMPLES) as site:
                for round in site:
                    refused(round.submit, num_examples=EXAMPLES + 1)
                    refused(round.submit, metrics={"Loss!": 1})
                    refused(round.submit, metrics={"loss": float("nan")})
                    refused(round.submit, metrics={"f1": 87.5})
                    assert round.submit(num_examples=3, metrics={"loss": 1})
                    refused(round.submit)
            refused(round.submit)
            return told

        [told] = await beside(tries)
    expected = (
        "1 to 32, the value passed to join",
        "is not a valid name",
        "a finite number",
        "a fraction from 0 to 1",
        *["already submitted"] * 2,
    )
    assert all(words in said for words, said in zip(expected, told, strict=True)), told


async def test_a_loop_that_does_not_train_the_adapter_gets_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A common mistake: an optimizer created before joining has none of the adapter's parameters."""
    async with serving(alone(tmp_path)) as address:
        model = Tiny()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        def trains_the_base() -> None:
            with raflora.join(site_file(tmp_path, "ada", address, 2), model, num_examples=EXAMPLES) as site:
                for round in site:
                    x, y = data(0)
                    torch.nn.functional.mse_loss(model(x), y).backward()
                    optimizer.step()
                    assert round.submit()

        await beside(trains_the_base)
    assert "round 1 changed no parameter of the adapter" in caplog.text
    assert "create the optimizer after joining" in caplog.text


@pytest.mark.nightly
async def test_a_site_that_cannot_join_is_told_why(tmp_path: Path) -> None:
    def join(file: Path, model: Any = None) -> None:
        take_part(file, 0, model or Tiny())

    async def told(kind: type[Exception], words: str, file: Path, model: Any = None) -> None:
        with pytest.raises(kind, match=words):
            await beside(partial(join, file, model))

    (tmp_path / "built-in").mkdir()
    built_in = alone(tmp_path / "built-in", model__task="sequence-classification", model__labels=["no", "yes"])
    async with serving(built_in) as address:
        await told(ConfigError, 'task is "sequence-classification"', site_file(tmp_path, "ada", address, 2))
    async with serving(custom_federation(tmp_path, model__base_model_digest="0" * 64)) as address:
        file = site_file(tmp_path, "bob", address, 2)
        await told(BaseModelMismatch, "base model", file)
        await told(ModelError, r"'up'.*linear layers here end in other", file, _with_other_layers())
        await told(
            RafloraError, "min_examples is 33", site_file(tmp_path, "cem", address, 2, "[policy]\nmin_examples = 33")
        )
        await told(ConfigError, "there is no such key", site_file(tmp_path, "dan", address, 2, "port = 3"))
    await told(ConfigError, "there is no such file", tmp_path / "nowhere.toml")


def _with_other_layers() -> Any:
    return torch.nn.ModuleDict({"other": torch.nn.Linear(2, 2)})


def test_joining_without_an_initialized_process_group_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    message = r"one of 2 processes, but their process group is not initialized; join after Accelerator"
    with pytest.raises(InvalidRequest, match=message):
        raflora.join("worker.toml", Tiny(), num_examples=EXAMPLES)


async def test_a_site_cannot_join_twice_and_a_notebooks_event_loop_is_supported(tmp_path: Path) -> None:
    async with serving(alone(tmp_path)) as address:
        file = site_file(tmp_path, "ada", address, 2)

        async def in_a_notebook() -> None:
            with raflora.join(file, Tiny(), num_examples=EXAMPLES) as site:
                for round in site:
                    with pytest.raises(ConfigError, match="in use by another worker"):
                        raflora.join(file, Tiny(), num_examples=EXAMPLES)
                    fit(site.model, round.plan, 0)
                    round.submit()

        await beside(lambda: asyncio.run(in_a_notebook()))


async def _script(*arguments: str) -> asyncio.subprocess.Process:
    """Start the script through the fork server, which has already imported torch."""
    command = (sys.executable, "-P", "-m", "raflora.worker.trainer.script", str(SCRIPT), *arguments)
    return await asyncio.create_subprocess_exec(
        *via_fork_server(trainer_fork_server(), command), start_new_session=True
    )


async def test_a_killed_script_loses_its_task_and_continues_after_a_restart(tmp_path: Path) -> None:
    async with serving(alone(tmp_path, rounds__max_failures=9)) as address, observing(address) as observer:
        file = site_file(tmp_path, "ada", address, 2)
        os.mkfifo(tmp_path / "gate")
        os.mkfifo(tmp_path / "training")
        first = await _script(str(file), "0", str(tmp_path))
        assert await asyncio.to_thread((tmp_path / "training").read_bytes) == b"now"
        first.kill()
        await first.wait()
        again = await _script(str(file), "0")
        assert await again.wait() == 0
        status = await observer.finished()
        summary = await last_round(observer)
    assert (status.round, len(summary.contributions)) == (1, 1)
    assert "trainer_died" in {one["words"].partition(":")[0] for one in departures(tmp_path, "ada")}
    assert (tmp_path / "ada.toml.adapter/adapter_model.safetensors").is_file()


@pytest.mark.search
def test_raflora_local_starts_a_script_for_every_site(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    federation = tmp_path / "federation.toml"
    federation.write_text(to_toml(custom_settings(tmp_path)))
    files = [tmp_path / "ada.toml", tmp_path / "bob.toml"]
    for seed, file in enumerate(files):
        more = f'[trainer]\nscript = "{SCRIPT}"\narguments = ["{file}", "{seed}"]'
        site_file(tmp_path, file.stem, "127.0.0.1:1", 4 - 2 * seed, more)
    assert main(["local", str(federation), *map(str, files), "--logs", str(tmp_path / "logs"), "--format", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["rounds"] == 2
    for file in files:  # the script ran to completion
        assert Path(f"{file}.adapter/adapter_config.json").is_file()


@pytest.mark.nightly
def test_two_processes_of_a_site_train_as_one(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    federation = tmp_path / "federation.toml"
    file = tmp_path / "ada.toml"
    federation.write_text(to_toml(custom_settings(tmp_path, rounds__min_clients=1)))
    more = f'[trainer]\nscript = "{own_group.__file__}"\narguments = ["{file}"]\n[launch]\nprocesses = 2'
    site_file(tmp_path, "ada", "127.0.0.1:1", 2, more)
    assert main(["local", str(federation), str(file), "--logs", str(tmp_path / "logs"), "--format", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["rounds"] == 2
    first, second = (Path(f"{file}.{rank}").read_text() for rank in (0, 1))
    assert first == second
