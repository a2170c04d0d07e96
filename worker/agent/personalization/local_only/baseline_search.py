"""The site's further local-only attempts (baseline.py), and the choice of the best one.

They do not depend on the global adapter, so they are kept until the training data changes.
"""

import asyncio
from pathlib import Path

import structlog

from raflora.common.errors import NotFinite
from raflora.common.lora.codec import encode
from raflora.common.lora.statistics_file import StatisticsLayout, decode_statistics
from raflora.common.system.durable import write_durably
from raflora.worker.agent.personalization.evaluation import CandidateEvaluator
from raflora.worker.agent.personalization.local_only.baseline import (
    extra_stage,
    own_head_layer,
    searched_stages,
    with_own_head,
)
from raflora.worker.agent.personalization.resumable_run import DTYPE, ResumableRun
from raflora.worker.agent.personalization.runner import Runner
from raflora.worker.agent.personalization.selection import share
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.trainer_protocol import Collect, Evaluate

_PHASE = "training alone, with other settings"

log = structlog.get_logger()


async def best_baseline(runner: Runner, evaluator: CandidateEvaluator, repeated: Path) -> Path:
    """Return the best local-only adapter, whose scores the evaluator then holds.

    `repeated` is the evaluated adapter that repeated the federation's rounds.
    """
    context = runner.context
    received = runner.received
    outcomes = evaluator.outcomes
    best = repeated
    if context.past.is_of_own_code or not outcomes.tell_something or share(outcomes.alone) >= 1.0:
        return best
    try:
        own = await _own_head(runner)
        if own is not None and await evaluator.see_other_baseline(own):
            best = own
        # Without a head, the attempts continue `repeated`, which depends on the number of rounds.
        parent = runner.folder if own is None else own.parent
        extra = extra_stage(context.past.rounds, context.loaded.num_examples, has_own_head=own is not None)
        for factor, stage in searched_stages(extra).items():
            folder = parent / ("extra" if factor == 1 else f"extra-{factor}")
            run = ResumableRun(folder, context.alone(received.lora_rank, received.scaling), context.trainer)
            if not run.has_begun:
                await asyncio.to_thread(run.begin, await asyncio.to_thread((own or repeated).read_bytes))
            runner.progress.begin(_PHASE, [stage.plan.local_steps], run.legs_done)
            trained = await run.go([stage], runner.progress.at)
            is_better = await evaluator.see_other_baseline(trained)
            best = trained if is_better else best
            if share(evaluator.outcomes.alone) >= 1.0 or (factor > 1 and not is_better):
                break
    except (TaskFailed, NotFinite) as error:
        if isinstance(error, TaskFailed) and error.word != "diverged":
            raise
        log.info("a local-only attempt diverged", why=str(error))
    return best


async def _own_head(runner: Runner) -> Path | None:
    """Return the untrained adapter with a head computed from the training records, or None if there is none."""
    context = runner.context
    rank = runner.received.lora_rank
    order = context.past.federation.load.order
    layer = own_head_layer(context.spec, len(order.labels), order.task)
    if layer is None or not (layer.num_targets or any(context.class_counts)):
        return None
    folder = context.work / f"own-head-of-rank-{rank}"
    path, start, sums = (folder / f"{name}.safetensors" for name in ("head", "untrained", "statistics"))
    if path.exists():
        return path
    untrained = context.untrained(rank)
    await asyncio.to_thread(write_durably, start, encode(untrained))
    given = Evaluate(str(start), rank, runner.received.scaling, DTYPE, trains_core=context.trains_core)
    try:
        async with context.trainer.turn("home"):
            await context.trainer.collect(Collect(given, str(sums), min_records=1), lambda _: None)
        statistics = decode_statistics(await asyncio.to_thread(sums.read_bytes), StatisticsLayout(layer), "this site")
    finally:
        start.unlink(missing_ok=True)
        sums.unlink(missing_ok=True)
    adapter = await asyncio.to_thread(with_own_head, untrained, layer, statistics)
    if adapter is None:
        return None
    await asyncio.to_thread(write_durably, path, encode(adapter))
    return path
