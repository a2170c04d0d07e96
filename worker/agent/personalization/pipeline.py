"""The personalization pipeline: fine-tune locally, select and export, then compare with a local-only baseline.

This module never contacts the coordinator, and nothing that it produces leaves the site.
"""

import asyncio
import json
import shlex
import shutil
from dataclasses import replace
from math import inf
from pathlib import Path

import structlog
from pydantic import TypeAdapter

from raflora.common.errors import InvalidRequest
from raflora.common.reports.retention import Retention
from raflora.common.system.durable import write_durably
from raflora.worker.adapter_files.model_record import record_in, write_origin
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.data_digest import DataDigests, discard_stale_runs, has_other_opt_outs
from raflora.worker.agent.personalization.export import GLOBAL_COPY, HOME, OFFERED
from raflora.worker.agent.personalization.gain import Gain
from raflora.worker.agent.personalization.history import TrainingHistory, absolute_data, held_out, is_same_split
from raflora.worker.agent.personalization.local_pass.run import LocalPass
from raflora.worker.agent.personalization.progress import ProgressReporter
from raflora.worker.agent.personalization.retention import check_retention, reuse_retention
from raflora.worker.agent.personalization.runner import KeptModel, Runner, stored_for_trainer
from raflora.worker.agent.personalization.selection import FEW_RECORDS
from raflora.worker.agent.personalization.site_model import (
    GAIN_FILE,
    Sources,
    changes_since,
    settle_replacement,
    site_model,
    write_sources,
)
from raflora.worker.agent.personalization.training import CLASS_PRIOR_FILE, TOGETHER_FILE, CandidateTraining
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.trainer_protocol import CheckRetention, Evaluate

_KEPT = "kept.safetensors"
_DIGEST_PREFIX_LENGTH = 12  # length of the digest prefix that identifies a global adapter
_OTHER_RECORDS = (
    "Your settings now hold out different records, which may have been used in training; for a new result, set "
    "data.test to new records."
)

log = structlog.get_logger()


async def personalize_adapter(bench: PersonalizationContext, handed: Evaluate) -> Gain:
    """Personalize this global adapter and write `state_dir/home`. Raises TaskFailed, TrainerDied and similar errors.

    A model from the same global adapter stays, unless the opt-outs have changed or it had too little time. Other test
    records, or a later request for the comparison, only score it.
    """
    state_dir = bench.config.state_dir
    await asyncio.to_thread(settle_replacement, state_dir)
    known = await asyncio.to_thread(_read_gain, state_dir / HOME, _run_dir(bench, handed).name)
    if known is None or has_other_opt_outs(known.train_digest, bench.digests.train):
        return await make_model(bench, handed)
    model = await asyncio.to_thread(site_model, state_dir)
    if model and (changes := await asyncio.to_thread(changes_since, model, bench.config.data)):
        command = f"raflora personalize {shlex.quote(str(state_dir))} --again"
        log.warning("this site's model is kept", changed=changes, to_make_a_new_one=command)
        return known
    if cached := gain_for_data(known, bench.config.data, bench.past.spared, bench.digests):
        if _has_more_time(cached, bench.config):
            return await make_model(bench, handed)
        if not (cached.is_deferred and bench.compares):
            return cached
    return known if _is_only_comparison(known, bench) else await _score_model(bench, handed, known)


async def make_model(context: PersonalizationContext, start: Evaluate) -> Gain:
    """Make the site's model from this global adapter. An earlier one stays in use until this one is complete."""
    await asyncio.to_thread(settle_replacement, context.config.state_dir)
    for name in OFFERED.values():  # they may be made from other data
        await asyncio.to_thread(_delete_offered, context.config.state_dir / name)
    gain = await _compare_candidates(context, start, None)
    if context.loaded.is_chat_model:
        gain = replace(gain, retention=await _retention_of_output(context))
    if gain.knowledge and (record := await asyncio.to_thread(record_in, context.output)):
        await asyncio.to_thread(write_origin, context.output, replace(record, knowledge=gain.knowledge))
    name = _run_dir(context, start).name
    await asyncio.to_thread(write_sources, context.output, Sources.of(name, context.digests, context.config))
    await asyncio.to_thread(_write_gain, context.output, name, gain)
    await asyncio.to_thread(settle_replacement, context.config.state_dir)
    return gain


def _delete_offered(folder: Path) -> None:
    if (record := record_in(folder)) and record.site_adapter in OFFERED:
        shutil.rmtree(folder)


async def _retention_of_output(context: PersonalizationContext) -> Retention | None:
    if known := await asyncio.to_thread(reuse_retention, context.config.state_dir / GLOBAL_COPY, context.output):
        return known
    log.info("asking this site's model general questions")
    file = context.work / _KEPT
    try:
        located = await asyncio.to_thread(stored_for_trainer, context.output, context.past.federation.load.order, file)
        return await check_retention(context.trainer, CheckRetention(located, has_system_message=True), context.output)
    finally:
        file.unlink(missing_ok=True)


async def _score_model(context: PersonalizationContext, start: Evaluate, known: Gain) -> Gain:
    """Compare the site's model on other records. That is stored only for the worker's own, or as a first comparison."""
    folder = context.config.state_dir / HOME
    file = context.work / _KEPT
    try:
        located = await asyncio.to_thread(stored_for_trainer, folder, context.past.federation.load.order, file)
        model = KeptModel(known.kept, known.personalization, located, is_compared=not known.is_deferred)
        gain = await _compare_candidates(context, start, model)
    finally:
        file.unlink(missing_ok=True)
    gain = replace(gain, max_seconds=known.max_seconds, retention=known.retention)
    is_own_split = absolute_data(context.config.data).test == absolute_data(context.past.settings.data).test
    if is_own_split or not (known.num_records or known.models):
        await asyncio.to_thread(_write_gain, folder, _run_dir(context, start).name, gain)
    return gain


async def _compare_candidates(context: PersonalizationContext, start: Evaluate, model: KeptModel | None) -> Gain:
    """Train the missing candidates and score all. Without a finished `model`, also choose and export one."""
    run_dir = _run_dir(context, start)
    await asyncio.to_thread(discard_stale_runs, context.work, context.digests.train, context.config.data)
    progress = ProgressReporter(context.config.state_dir, context.seconds_per_step)
    runner = Runner(context, start, run_dir, progress, model)
    if context.past.has_local_pass:
        await asyncio.to_thread(_tidy, run_dir)  # an interrupted run for an earlier adapter has large checkpoints
    try:
        gain = await (LocalPass if context.past.has_local_pass else CandidateTraining)(runner).run()
    finally:
        progress.end()
    await asyncio.to_thread(_tidy, run_dir)
    digests = context.digests
    return replace(gain, records=held_out(context.config.data), train_digest=digests.train, test_digest=digests.test)


def _run_dir(context: PersonalizationContext, start: Evaluate) -> Path:
    return context.work / Path(start.slice_path).stem[:_DIGEST_PREFIX_LENGTH]


def _is_only_comparison(gain: Gain, context: PersonalizationContext) -> bool:
    """Return whether this result compares the same adapters on a test file, and the holdout is too small for that."""
    has_small_holdout = not context.config.data.test and context.loaded.num_test_examples <= FEW_RECORDS
    return has_small_holdout and gain.num_records > 0 and gain.train_digest == context.digests.train


def lacks_baseline(gain: Gain, config: WorkerConfig) -> bool:
    """Return whether a request would add the baseline to this result."""
    return gain.is_deferred or _has_more_time(gain, config)


def _has_more_time(gain: Gain, config: WorkerConfig) -> bool:
    return not gain.num_records and 0 < gain.max_seconds < (config.max_personalization_seconds or inf)


def gain_for_data(gain: Gain, data: DataConfig, spared: str | None, digests: DataDigests | None = None) -> Gain | None:
    """Return the stored gain for these data settings, or None if other records call for a new one.

    A holdout of the training data is a valid test split only if no round trained on it, that is, if it is `spared`.
    """
    if digests and has_other_opt_outs(gain.train_digest, digests.train):
        return None
    asked = held_out(data)
    is_same = is_same_split(gain.records, asked)
    if is_same and not (digests and gain.is_of_other_content(digests)):
        return gain
    # With the same split, the training file has changed, and with it the held-out part.
    if data.test or (not is_same and spared is not None and is_same_split(asked, spared)):
        return None
    return replace(gain, sentence=f"{gain.sentence} {_OTHER_RECORDS}")


def _tidy(run_dir: Path) -> None:
    """Delete intermediate files and earlier runs. The trained candidates stay, for evaluation on other records."""
    earlier = [folder for folder in run_dir.parent.glob("?" * _DIGEST_PREFIX_LENGTH) if folder != run_dir]
    for folder in earlier:
        shutil.rmtree(folder, ignore_errors=True)
    for name in (TOGETHER_FILE, CLASS_PRIOR_FILE):
        (run_dir / name).unlink(missing_ok=True)


def _write_gain(folder: Path, of: str, gain: Gain) -> None:
    write_durably(folder / GAIN_FILE, json.dumps({"of": of, **gain.as_json()}, indent=2).encode() + b"\n")


def last_gain(state_dir: Path, known: TrainingHistory | None = None) -> Gain | None:
    """Return the stored gain, or None. If `known` is given, the gain must belong to the adapter to start from."""
    if known is None:
        return _read_gain(state_dir / HOME, "")
    start = known.best or known.newest
    return _read_gain(state_dir / HOME, start.adapter.digest[:_DIGEST_PREFIX_LENGTH]) if start else None


def stored_gain_key(state_dir: Path) -> str:
    """Return a key for the global adapter and test records of the stored gain, or "" if there is none."""
    try:
        content = json.loads((state_dir / HOME / GAIN_FILE).read_bytes())
        return " ".join([content["of"], *(str(content.get(key)) for key in ("records", "train_digest", "is_deferred"))])
    except OSError, ValueError, KeyError, TypeError:
        return ""


def _read_gain(folder: Path, of: str) -> Gain | None:
    """Read the stored gain. Return None if it is missing, or if `of` is set and names another global adapter."""
    try:
        content = json.loads((folder / GAIN_FILE).read_bytes())
        made_of = content.pop("of")
        content = {name: value for name, value in content.items() if value is not None}
        return TypeAdapter(Gain).validate_python(content) if of in ("", made_of) else None
    except OSError, ValueError, KeyError, TypeError, AttributeError, InvalidRequest:
        return None
