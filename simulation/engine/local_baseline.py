"""The baselines without a federation: local-only training and pooled (centralized) training.

In the local-only baseline, each client trains on its own data, for as many steps as it would average in a federation.
The pooled baseline is the same with one client that holds all clients' records. Each client is evaluated on the shared
test data, like the other arms, and tuned on its own validation split. Nothing is aggregated or transferred, and nothing
is saved until the run ends.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean

from raflora.common.recipe.epoch_parts import examples_in_round, plan_for_site
from raflora.coordinator.manifest import num_rounds_of
from raflora.coordinator.settings_rules import passes_of
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.clients.local_work import EvaluationSet, LocalEvaluation, LocalTask, ParallelWork
from raflora.simulation.data.population import SimulatedClient, pooled_client
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.rows import DIVERGED, evaluation_rows, evaluation_sets
from raflora.simulation.results import ALONE, POOLED, AccuracyRow, Results, RunRow
from raflora.simulation.schedule import FINISHED, TUNING, RunPlan
from raflora.worker.agent.personalization.recipe import single_run
from raflora.worker.trainer_protocol import Diverged

MAX_PENDING_CLIENTS = 64  # the maximum number of trained adapters that wait in memory for evaluation


def run_local_baseline(run: RunPlan, setup: Setup, told: Callable[[int], None]) -> Results:
    """Run the baseline and return its rows, averaged over the clients of each rank. `told` gets the number done."""
    started = time.perf_counter()
    rounds = num_rounds_of(setup.manifest)
    ranks = [client.rank for client in setup.population]
    cpu_seconds = math.nan
    try:
        rows, cpu_seconds = _pooled_rows(run, setup) if run.arm.pooled else (_local_rows(run, setup, told), math.nan)
        status = FINISHED
    except Diverged as error:
        status = f"{DIVERGED}: {error}"
        rows = []
        if isinstance(setup.work, ParallelWork):
            setup.work.expect(())
    row = RunRow(
        key=run.key,
        method=POOLED if run.arm.pooled else ALONE,
        status=status,
        rounds=rounds,
        smallest_rank=min(ranks),
        global_rank=max(ranks),
        download_bytes=0,
        upload_bytes=0,
        forecast_factor=1.0,
        initial_energy_ratio=0.0,
        seconds=time.perf_counter() - started,
        cpu_seconds=math.nan if isinstance(setup.work, ParallelWork) else cpu_seconds,
    )
    return Results(runs=(row,), accuracy=tuple(rows))


def _local_rows(run: RunPlan, setup: Setup, on_progress: Callable[[int], None]) -> list[AccuracyRow]:
    """Train and evaluate every client, grouped by rank (all under the largest when tuning). Raises Diverged."""
    work = setup.work
    is_tuning = run.key.stage == TUNING
    clients = sorted(setup.population, key=lambda client: (client.rank, client.client_id))
    initial = AdapterDistributor(setup.manifest, setup.manifest.first_adapter())
    measured: dict[int, list[LocalEvaluation]] = {}
    work.put_base({})
    for first in range(0, len(clients), MAX_PENDING_CLIENTS):
        tasks = [_task(run, initial, client) for client in clients[first : first + MAX_PENDING_CLIENTS]]
        if isinstance(work, ParallelWork):
            work.expect(tasks)
        for done, task in enumerate(tasks, start=first + 1):
            client = task.client
            trained = work.train(task).adapter
            if client.validation.size or not is_tuning:  # a client with a single record has no validation split
                examples = EvaluationSet("validation", client.validation) if is_tuning else EvaluationSet("test")
                found = work.evaluate(trained, examples, scaling=task.scaling)
                measured.setdefault(clients[-1].rank if is_tuning else client.rank, []).append(found)
            on_progress(done)
    return [_mean(run, num_rounds_of(setup.manifest), rank, each) for rank, each in measured.items()]


def _pooled_rows(run: RunPlan, setup: Setup) -> tuple[list[AccuracyRow], float]:
    """Return the evaluations, with `rounds.validates` after each round's worth of steps, and training's CPU time."""
    work = setup.work
    num_rounds = num_rounds_of(setup.manifest)
    task = _task(
        run, AdapterDistributor(setup.manifest, setup.manifest.first_adapter()), pooled_client(setup.population)
    )
    numbers = range(1, num_rounds) if run.experiment.rounds.validates else ()
    steps = {math.ceil(task.plan.local_steps * number / num_rounds): number for number in numbers}
    work.put_base({})
    started = time.process_time()
    trained = work.train(replace(task, checkpoint_steps=tuple(steps)))
    cpu_seconds = time.process_time() - started
    adapters = {**dict(zip(steps.values(), trained.checkpoints, strict=True)), num_rounds: trained.adapter}
    sets = evaluation_sets(run, setup.population)
    rank = task.client.rank
    return [
        AccuracyRow(run.key, **row)
        for number, adapter in adapters.items()
        for row in evaluation_rows(
            partial(work.evaluate, adapter, scaling=task.scaling), sets, number=number, rank=rank
        )
    ], cpu_seconds


def _task(run: RunPlan, initial: AdapterDistributor, client: SimulatedClient) -> LocalTask:
    """Return a single task with all of the client's steps, so that the optimizer is never reset."""
    manifest = initial.manifest
    clients = run.experiment.clients
    plan = plan_for_site(manifest.plan(1, client.client_id), client.num_examples)
    of_all_rounds = manifest.steps(examples_in_round(plan, client.num_examples)) * num_rounds_of(manifest)
    if passes := passes_of(manifest):
        of_all_rounds = math.ceil(passes * manifest.steps(client.num_examples))
    if run.arm.pooled and manifest.training.local_steps:
        of_all_rounds *= clients.count  # the steps of all clients; with epochs, its record count covers that
    steps = math.ceil(of_all_rounds * clients.per_round / clients.count)
    return LocalTask(
        client=client,
        adapter=initial.for_rank(client.rank).adapter,
        scaling=manifest.scaling(client.rank),
        plan=single_run(plan, plan.learning_rate, steps).plan,
        method=manifest.aggregation.options,
        decays=run.key.decay != "constant",
    )


def _mean(run: RunPlan, num_rounds: int, rank: int, measured: Sequence[LocalEvaluation]) -> AccuracyRow:
    sizes = [each.num_examples for each in measured]
    is_tuning = run.key.stage == TUNING
    return AccuracyRow(
        key=run.key,
        round=num_rounds,
        split="validation" if is_tuning else "test",
        rank=rank,
        accuracy=fmean([each.accuracy for each in measured], sizes),
        loss=fmean([each.loss for each in measured], sizes),
        num_examples=sum(sizes),  # an example counts once per client evaluated on it
    )
