"""Personalization runs between rounds, resumes after a stop or a kill, and never disrupts the federation."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import tiny_trainer
from coordinators import serving
from faults.workers import TRAINER, tiny_federation, worker_config
from scripted_coordinator import MANIFEST_DIGEST
from structlog.testing import capture_logs
from trainer_fork_server import without_torch
from worker_site import RANK, SLICE, InstantClock, train

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import initial_adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.context import JoinTerms, WorkerContext
from raflora.worker.agent.messages import PollResult
from raflora.worker.agent.personalization import history
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.on_demand import request_personalization
from raflora.worker.agent.personalization.pipeline import personalize_adapter
from raflora.worker.agent.personalization.progress import PersonalizationProgress, ProgressReporter
from raflora.worker.agent.personalization.recipe import Stage, fine_tuning_stage, rest_of
from raflora.worker.agent.personalization.resumable_run import AdapterShape, ResumableRun
from raflora.worker.agent.personalization.scheduler import PersonalizationScheduler
from raflora.worker.agent.run import work
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.agent.transport.wire_messages import task_of
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Evaluate, Load, ModelOrder, Train, Trained

pytestmark = pytest.mark.search

PLAN = TrainingPlan(
    learning_rate=0.1,
    local_steps=10,
    local_epochs=0.0,
    batch_size=4,
    weight_decay=0.0,
    max_grad_norm=1.0,
    warmup_steps=0,
    seed=7,
)

NOTHING = PollResult((), is_finished=False, status_sentence="waiting for bob")
A_TASK = PollResult((task_of(train()),), is_finished=False, status_sentence="")


async def worked(config: WorkerConfig, trainer: Sequence[str] = TRAINER) -> list[str]:
    """Run a worker until it exits and return its log events."""
    config.state_dir.mkdir(parents=True, exist_ok=True)
    with capture_logs() as lines:
        await work(config, trainer)
    return [line["event"] for line in lines]


async def test_home_off_disables_personalization_until_it_is_requested(tmp_path: Path) -> None:
    state = tmp_path / "ada" / "state"
    async with serving(tiny_federation(tmp_path / "c")) as address:
        await worked(worker_config(address, tmp_path / "ada", "ada").model_copy(update={"home": "off"}))
    assert not (state / "home").exists()
    assert [path.name for path in (state / history.WORK).iterdir()] == ["past.json"]
    with (
        lock_state_dir(state),
        pytest.raises(ConfigError, match='running with home = "off"; try again after it has exited'),
    ):
        await request_personalization(state)


async def test_a_trainer_failure_during_personalization_does_not_fail_the_federation(tmp_path: Path) -> None:
    config = worker_config("", tmp_path / "ada", "ada")
    (tmp_path / "ada" / "mishaps").write_text("\nout_of_memory\n")
    async with serving(tiny_federation(tmp_path / "c", rounds__evaluate_every=0)) as address:
        where = config.coordinator.model_copy(update={"address": address})
        said = await worked(config.model_copy(update={"coordinator": where}))
    assert "no adapter of this site's own" in said
    assert not (config.state_dir / "home").exists()


async def test_provisional_results_and_progress_are_reported(tmp_path: Path) -> None:
    config = worker_config("", tmp_path / "ada", "ada")
    federation = tiny_federation(tmp_path / "c", rounds__num_rounds=4, rounds__evaluate_every=0)
    async with serving(federation) as address:
        where = config.coordinator.model_copy(update={"address": address})
        headed = without_torch("headed_trainer")
        said = await worked(config.model_copy(update={"coordinator": where, "home": "afterwards"}), headed)
    # Each training gets 4 more of the 40 records right. There are four rounds, then one local fine-tuning.
    first, *provisional, last = [line for line in said if "local-only" in line and "%" in line]
    assert first.startswith("First result, on your 40 test records: global adapter ")
    assert [line[:64] for line in provisional] == [
        "Provisional, after 33 % of local-only training: local-only 20.0 ",
        "Provisional, after 67 % of local-only training: local-only 40.0 ",
    ]
    assert last.startswith("On your 40 test records: local-only 60.0 %")  # after the additional training

    (config.state_dir / "home" / "gain.json").unlink()
    seen: list[PersonalizationProgress] = []
    reporter = ProgressReporter(config.state_dir, seconds_per_step=1.0)
    reporter.begin("training alone", [10])
    with lock_state_dir(config.state_dir):  # like a running worker
        asking = asyncio.create_task(request_personalization(config.state_dir, on_progress=seen.append))
        while not seen and not asking.done():
            await asyncio.wait({asking}, timeout=0.05)
        history.answer(config.state_dir)
        with pytest.raises(ConfigError, match=r"\(see its log\)"):
            await asking
    assert seen[0] == PersonalizationProgress("training alone", 0, 10, seconds_left=10.0)


class RecordingTrainer(TrainerProcess):
    """A trainer process that remembers the plans that it trained with."""

    plans: tuple[TrainingPlan, ...] = ()

    async def train(self, order: Train, *more: Any, **options: Any) -> Trained:
        self.plans += (order.plan,)
        return await super().train(order, *more, **options)


@pytest.mark.parametrize("num_test_examples", [40, 3])
async def test_a_closed_form_head_stays_frozen_while_the_baseline_trains_its_own(
    num_test_examples: int, tmp_path: Path
) -> None:
    config = worker_config("127.0.0.1:0", tmp_path, "ada")  # no connection is made
    trainer = RecordingTrainer(60.0, without_torch("headed_trainer"))
    load = Load(config.model_dump_json(), ModelOrder("sequence-classification", (), (), ("head",), RANK, 7), "tiny")
    plans = dict.fromkeys((1, 2, 3), replace(PLAN, freezes_head=True, muon_step=0.05))
    past = history.TrainingHistory(history.Federation(load, "f" * 64, "float32", RANK), plans)
    received = tmp_path / ("a" * 64)
    try:
        loaded = replace(await trainer.load(load), num_test_examples=num_test_examples)
        context = PersonalizationContext(config, trainer, loaded, past, is_asked=True)
        received.write_bytes(encode(initial_adapter(context.spec, RANK, 0)))
        await personalize_adapter(context, Evaluate(str(received), RANK, 1.0, "float32"))
    finally:
        await trainer.stop()
    # Fine-tuning runs once. The baseline then repeats the three rounds, fine-tunes and searches the learning rate.
    first, *baseline = [(plan.freezes_head, plan.muon_step) for plan in trainer.plans]
    assert first == (True, 0.05)
    if num_test_examples == 3:
        assert not baseline, "nothing could be compared with it"
    else:
        assert (set(baseline), len(baseline) >= 5) == ({(False, 0.0)}, True)


# ---------------------------------------------------------------- between rounds


@asynccontextmanager
async def bench(folder: Path, *mishaps: str, has_head: bool = False) -> AsyncIterator[PersonalizationContext]:
    """Yield the context of a site that has trained two rounds, with a loaded trainer."""
    config = worker_config("127.0.0.1:0", folder, "ada")  # no connection is made
    order = ModelOrder("sequence-classification", (), (), ("head",) if has_head else (), RANK, 7)
    trainer = TrainerProcess(60.0, without_torch("headed_trainer") if has_head else TRAINER)
    try:
        load = Load(config.model_dump_json(), order, "tiny")
        loaded = await trainer.load(load)
        (folder / "mishaps").write_text("".join(f"{one}\n" for one in mishaps))
        known = history.TrainingHistory(history.Federation(load, "f" * 64, "float32", RANK), {1: PLAN, 2: PLAN})
        yield PersonalizationContext(config, trainer, loaded, known)
    finally:
        await trainer.stop()


async def test_the_baseline_needs_a_request_and_enough_test_records_and_changes_no_model(tmp_path: Path) -> None:
    received = tmp_path / ("a" * 64)
    handed = Evaluate(str(received), RANK, 1.0, "float32")
    async with bench(tmp_path, has_head=True) as site:
        received.write_bytes(encode(initial_adapter(site.spec, RANK, 0)))
        few = replace(site, loaded=replace(site.loaded, num_test_examples=3), is_asked=True)
        gain = await personalize_adapter(few, handed)
        assert (gain.sentence.startswith("Cannot compare"), gain.kept) == (True, "together")
        assert not list(site.work.rglob("alone*"))

        (site.config.state_dir / "home/gain.json").unlink()
        enough = replace(site, loaded=replace(site.loaded, num_test_examples=40))
        gain = await personalize_adapter(enough, handed)
        assert (gain.kept, gain.num_records, "run `raflora personalize" in gain.sentence) == ("home", 0, True)
        assert not list(site.work.rglob("alone*"))
        weights = site.config.state_dir / "home/adapter_model.safetensors"
        before = weights.read_bytes()

        gain = await personalize_adapter(replace(enough, is_asked=True), handed)
        assert gain.alone > gain.home
        assert weights.read_bytes() == before


def second_hangs(site: PersonalizationContext) -> bool:
    """Return whether the first local-only round is done and the second has reached its scripted fault."""
    folder = site.work / f"alone-{RANK}"
    return (folder / "1-0.safetensors").exists() and not (site.config.state_dir.parent / "mishaps").read_text()


async def trained_two_rounds(site: PersonalizationContext, config: WorkerConfig) -> PersonalizationScheduler:
    """Return the agent's scheduler after two rounds of a federation that is still running."""
    client = CoordinatorClient(config.coordinator, Credentials("ada", "key", "0"))
    context = WorkerContext(config, client, site.trainer, Retrier(config.state_dir, Clock()), InstantClock().clock)
    at_home = PersonalizationScheduler(context)
    terms = JoinTerms(tiny_trainer.SPEC, MANIFEST_DIGEST, WireDtype.FLOAT32, RANK, 40, 40, 1.0, RANK)
    await at_home.joined(terms, site.loaded)
    for number in (1, 2):
        history.record_task(config.state_dir, replace(task_of(train()), round=number), steps=2)
    return at_home


@pytest.mark.parametrize("home", ["auto", "off"])
async def test_a_running_worker_answers_a_personalization_request(tmp_path: Path, home: str) -> None:
    """The answer here is an error: the global adapter is not on disk, or personalization is off.

    The result stored for an earlier adapter must not be returned instead.
    """
    async with bench(tmp_path) as site:
        await trained_two_rounds(site, site.config)
        at_home = await trained_two_rounds(site, site.config.model_copy(update={"home": home}))
        (site.config.state_dir / "home").mkdir()
        (site.config.state_dir / "home" / "gain.json").write_text('{"of": "older", "sentence": "", "kept": "home"}')
        with lock_state_dir(site.config.state_dir):
            asking = asyncio.create_task(request_personalization(site.config.state_dir))

            async def poll() -> PollResult:
                await asyncio.wait({asking}, timeout=0.2)
                return NOTHING

            while not asking.done():
                await at_home.meanwhile(poll())
            with pytest.raises(ConfigError, match=r"could not personalize \(see its log\)"):
                asking.result()


async def test_idle_time_is_used_until_a_task_arrives(tmp_path: Path) -> None:
    """The second local-only round hangs. The task still arrives, and the first round's result is kept."""
    async with bench(tmp_path, "", "wait_for_stop") as site:
        config = site.config.model_copy(update={"home": "meanwhile"})
        at_home = await trained_two_rounds(site, config)

        async def nothing() -> PollResult:
            return NOTHING

        async def comes() -> PollResult:
            while not second_hangs(site):  # noqa: ASYNC110 # another process changes the condition
                await asyncio.sleep(0)
            return A_TASK

        assert await at_home.meanwhile(nothing()) == NOTHING
        assert await at_home.meanwhile(comes()) == A_TASK
        assert [path.name for path in (site.work / f"alone-{RANK}").iterdir()] == ["1-0.safetensors"]


async def test_local_only_training_resumes_after_a_task_interrupts_it(tmp_path: Path) -> None:
    async with bench(tmp_path, "", "wait_for_stop") as site:
        alone = asyncio.create_task(site.train_alone(RANK, 1.0))
        while not (second_hangs(site) or alone.done()):
            await asyncio.wait({alone}, timeout=0.01)
        alone.cancel()
        await asyncio.gather(alone, return_exceptions=True)
        folder = site.work / f"alone-{RANK}"
        assert [path.name for path in folder.iterdir()] == ["1-0.safetensors"]

        finished = await site.train_alone(RANK, 1.0)
        assert [path.name for path in folder.iterdir()] == [finished.name] == ["2-0.safetensors"]


async def test_saved_steps_are_not_repeated(tmp_path: Path) -> None:
    async with bench(tmp_path) as site:
        folder = tmp_path / "walk"
        walk = ResumableRun(folder, AdapterShape(RANK, 1.0), site.trainer)
        walk.begin(SLICE)
        (folder / "0-0.safetensors").rename(folder / "0-7.safetensors")  # as a stop at step 7 leaves it
        (folder / "made.9").write_bytes(b"of a life that was killed")
        await walk.go([Stage(PLAN)])
        assert [path.name for path in folder.iterdir()] == ["1-0.safetensors"]
    assert rest_of(Stage(PLAN), 7).plan.local_steps == 3


def test_learning_rate_decay_continues_after_a_stop() -> None:
    leg = fine_tuning_stage([PLAN, PLAN])
    assert (leg.plan.local_steps, leg.plan.warmup_steps, leg.plan.learning_rate, leg.decays) == (20, 2, 0.1, True)
    rest = rest_of(leg, 11)
    assert (rest.plan.local_steps, rest.plan.warmup_steps) == (9, 0)
    assert rest.plan.learning_rate == pytest.approx(0.05)  # halfway through the decay
