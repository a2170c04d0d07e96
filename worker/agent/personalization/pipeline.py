"""The personalization pipeline: fine-tune locally, train a local-only baseline, then select, export and summarize.

This module never contacts the coordinator, and nothing that it produces leaves the site.
"""

import asyncio
import json
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from pathlib import Path

import structlog

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encode
from raflora.common.lora.core_matrix import as_lora, from_lora
from raflora.common.lora.remainder import Remainder
from raflora.common.reports.knowledge import Knowledge
from raflora.common.reports.retention import Retention
from raflora.common.system.durable import write_durably
from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.model_record import record_in, write_origin
from raflora.worker.agent.final_adapter import read_result
from raflora.worker.agent.personalization.class_prior import with_class_prior
from raflora.worker.agent.personalization.context import PersonalizationContext
from raflora.worker.agent.personalization.data_digest import (
    DataDigests,
    discard_stale_runs,
    has_other_opt_outs,
)
from raflora.worker.agent.personalization.evaluation import CandidateEvaluator
from raflora.worker.agent.personalization.export import (
    GLOBAL_COPY,
    HOME,
    ExportContents,
    with_remainder,
    write_personalized,
)
from raflora.worker.agent.personalization.gain import BASE, Gain, ModelScore
from raflora.worker.agent.personalization.history import TrainingHistory, absolute_data, held_out, is_same_split
from raflora.worker.agent.personalization.kept_model import KeptModel, stored_for_trainer
from raflora.worker.agent.personalization.local_only.baseline_search import best_baseline
from raflora.worker.agent.personalization.local_pass.candidates import score_part
from raflora.worker.agent.personalization.local_pass.plan import Choice
from raflora.worker.agent.personalization.local_pass.report import WARM_START, gain_of
from raflora.worker.agent.personalization.local_pass.run import LocalPass
from raflora.worker.agent.personalization.messages import (
    first_sentence,
    gain_sentence,
    lacking_classes_note,
    rare_classes_note,
)
from raflora.worker.agent.personalization.progress import ProgressReporter
from raflora.worker.agent.personalization.retention import check_retention, reuse_retention
from raflora.worker.agent.personalization.selection import (
    FEW_RECORDS,
    Outcomes,
    Personalization,
    choose,
    share,
    too_few_to_compare,
)
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.site_model import (
    GAIN_FILE,
    Sources,
    changes_since,
    settle_replacement,
    site_model,
    write_sources,
)
from raflora.worker.agent.personalization.training import CandidateTraining
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.trainer_protocol import LOSS, TEST, CheckRetention, Evaluate

_KEPT = "kept.safetensors"
_CLASS_PRIOR = "class-prior.safetensors"
_DIGEST_PREFIX_LENGTH = 12  # length of the digest prefix that identifies a global adapter
_NOT_YET = "Not fine-tuned locally yet: wait for the worker to finish, or resume with `raflora personalize`."
_OTHER_RECORDS = (
    "Your settings now hold out different records, which may have been used in training; for a new result, set "
    "data.test to new records."
)

log = structlog.get_logger()


async def personalize_adapter(bench: PersonalizationContext, handed: Evaluate) -> Gain:
    """Personalize this global adapter and write `state_dir/home`. Raises TaskFailed, TrainerDied and similar errors.

    A model from the same global adapter stays, unless the opt-outs have changed or it had too little time. Other test
    records only score it.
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
        return await make_model(bench, handed) if needs_more_time(cached, bench.config) else cached
    return known if _is_only_comparison(known, bench) else await _score_model(bench, handed, known)


async def make_model(context: PersonalizationContext, start: Evaluate) -> Gain:
    """Make the site's model from this global adapter. An earlier one stays in use until this one is complete."""
    await asyncio.to_thread(settle_replacement, context.config.state_dir)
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
        gain = await _compare_candidates(context, start, KeptModel(known.kept, known.personalization, located))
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
    if context.past.has_local_pass:
        await asyncio.to_thread(_tidy, run_dir)  # an interrupted run for an earlier adapter has large checkpoints
        gain = await LocalPass(context, start, run_dir, model).run()
    else:
        gain = await _fine_tune(context, start, run_dir, model)
    await asyncio.to_thread(_tidy, run_dir)
    digests = context.digests
    return replace(gain, records=held_out(context.config.data), train_digest=digests.train, test_digest=digests.test)


def _run_dir(context: PersonalizationContext, start: Evaluate) -> Path:
    return context.work / Path(start.slice_path).stem[:_DIGEST_PREFIX_LENGTH]


def _is_only_comparison(gain: Gain, context: PersonalizationContext) -> bool:
    """Return whether this result compares the same adapters on a test file, and the holdout is too small for that."""
    has_small_holdout = not context.config.data.test and context.loaded.num_test_examples <= FEW_RECORDS
    return has_small_holdout and gain.num_records > 0 and gain.train_digest == context.digests.train


def needs_more_time(gain: Gain, config: WorkerConfig) -> bool:
    """Return whether a time limit has left this result incomplete, and these settings allow more."""
    return not gain.num_records and 0 < gain.max_seconds < (config.max_personalization_seconds or inf)


async def _fine_tune(bench: PersonalizationContext, handed: Evaluate, run_dir: Path, model: KeptModel | None) -> Gain:
    """Personalize a model that has no local pass (training.py)."""
    together = run_dir / "together.safetensors"
    received, _ = await asyncio.to_thread(_read, bench, handed)
    await asyncio.to_thread(write_durably, together, encode(received))
    evaluator = CandidateEvaluator(bench, handed, model)
    progress = ProgressReporter(bench.config.state_dir, bench.seconds_per_step)
    class_prior = await asyncio.to_thread(_write_class_prior, bench, received, run_dir / _CLASS_PRIOR)
    personalization = CandidateTraining(bench, handed, run_dir, evaluator, progress, class_prior)
    try:
        paths = await personalization.made_before(together) or await _make(personalization, together, received)
        if Kept.ALONE in paths:
            paths = {**paths, Kept.ALONE: await best_baseline(personalization, paths[Kept.ALONE])}
        gain = _gain(evaluator.outcomes)
        if _reports_answers(bench):
            gain = await _with_scored_answers(personalization, paths, gain)
    finally:
        progress.end()
    return await asyncio.to_thread(_export, personalization, paths, gain)


def _reports_answers(context: PersonalizationContext) -> bool:
    """Return whether this is a language model of a private federation, with enough test records for a table."""
    order = context.past.federation.load.order
    is_by_loss = context.past.evaluation.method == LOSS and not context.past.settings.trainer.script
    has_records = context.loaded.num_test_examples > too_few_to_compare(has_local_pass=True)
    return order.has_noised_sums and task_spec(order.task).writes_answers and is_by_loss and has_records


async def _with_scored_answers(personalization: CandidateTraining, paths: Mapping[Kept, Path], gain: Gain) -> Gain:
    """Report the chosen adapter as after a local pass: by each model's generated answers."""
    context = personalization.bench
    located: dict[str, Evaluate] = {kept: personalization.judge.located(kept, path) for kept, path in paths.items()}
    located[BASE] = replace(located[Kept.TOGETHER], is_base=True)
    scores = {name: await score_part(context, each, TEST) for name, each in located.items()}
    notes = [WARM_START] if context.past.federation.is_warm and Kept.ALONE in scores else []
    scored = gain_of(Choice(gain.kept), scores, context.loaded.num_test_examples, notes)
    return replace(scored, personalization=gain.personalization)


def _write_class_prior(context: PersonalizationContext, received: Adapter, path: Path) -> Path | None:
    """Write the global adapter with the site's class prior. Return None if the model or the task allows none."""
    counts = context.loaded.class_counts
    is_closed_form = context.past.freezes_head
    shifted = with_class_prior(received, context.spec, counts, has_closed_form_head=is_closed_form)
    if shifted is None:
        return None
    write_durably(path, encode(shifted))
    return path


async def _make(personalization: CandidateTraining, together: Path, received: Adapter) -> Mapping[Kept, Path]:
    """Train all candidates, keeping the best one so far in the output folder."""
    context = personalization.bench
    global_adapter = personalization.handed
    evaluator = personalization.judge
    paths = {Kept.TOGETHER: together}
    if context.output.name == HOME:  # the site has no model, and the rest takes as long as its federated training
        await asyncio.to_thread(_write, context, global_adapter, paths, Gain(_NOT_YET, Kept.TOGETHER))
    first = await personalization.first(together)
    if first is not None:
        paths[Kept.HOME] = first
        outcomes = evaluator.outcomes
        known_by_now = Gain(first_sentence(outcomes), choose(outcomes), personalization=outcomes.personalization)
        await asyncio.to_thread(_export, personalization, paths, known_by_now)
    if personalization.needs_baseline:
        paths[Kept.ALONE] = await personalization.alone()
    paths[Kept.HOME] = await personalization.home(paths.get(Kept.ALONE, together), received)
    return paths


def _export(personalization: CandidateTraining, paths: Mapping[Kept, Path], gain: Gain) -> Gain:
    """Export the selected adapter, and return the gain with a note on the classes that this adapter neglects."""
    context = personalization.bench
    if personalization.class_prior is not None and gain.personalization is Personalization.CLASS_PRIOR:
        paths = {**paths, Kept.HOME: personalization.class_prior}
    names = context.class_names
    counts = context.class_counts
    result = personalization.judge.result_of(gain.kept)
    note = rare_classes_note(result, names) if result is not None and gain.num_records else ""
    note += lacking_classes_note(gain.kept, names, counts)
    lacking = tuple(name for name, count in zip(names, counts, strict=False) if not count)
    gain = replace(gain, sentence=gain.sentence + note, lacking_classes=lacking)
    if personalization.judge.model is None:
        _write(context, personalization.handed, paths, gain)
    return gain


def gain_for_data(gain: Gain, data: DataConfig, spared: str | None, digests: DataDigests | None = None) -> Gain | None:
    """Return the stored gain for these data settings, or None if other records call for a new one.

    A holdout of the training data is a valid test split only if no round trained on it, that is, if it is `spared`.
    """
    if digests and has_other_opt_outs(gain.train_digest, digests.train):
        return None
    asked = held_out(data)
    if is_same_split(gain.records, asked) and not (digests and gain.is_of_other_content(digests)):
        return gain
    if (
        is_same_split(gain.records, asked) and not data.test
    ):  # the training file has changed, and with it the held-out part
        return replace(gain, sentence=f"{gain.sentence} {_OTHER_RECORDS}")
    return (
        None
        if data.test or (spared is not None and is_same_split(asked, spared))
        else replace(gain, sentence=f"{gain.sentence} {_OTHER_RECORDS}")
    )


def _tidy(run_dir: Path) -> None:
    """Delete intermediate files and earlier runs. The trained candidates stay, for evaluation on other records."""
    earlier = [folder for folder in run_dir.parent.glob("?" * _DIGEST_PREFIX_LENGTH) if folder != run_dir]
    for folder in (run_dir / "first", *earlier):
        shutil.rmtree(folder, ignore_errors=True)
    for name in ("together.safetensors", _CLASS_PRIOR):
        (run_dir / name).unlink(missing_ok=True)


def _gain(outcomes: Outcomes) -> Gain:
    kept = choose(outcomes)
    sentence = gain_sentence(outcomes)
    if not outcomes.tell_something:
        return Gain(sentence, kept)
    federated: Sequence[float] = outcomes.of(Kept.HOME if kept is Kept.ALONE else kept)
    return Gain(
        sentence=sentence,
        kept=kept,
        num_records=len(outcomes.home),
        alone=share(outcomes.alone),
        together=share(outcomes.together),
        home=share(outcomes.home),
        give_or_take=min(1.0, outcomes.difference(federated, than=outcomes.alone).give_or_take),
        personalization=outcomes.personalization,
        metric=outcomes.metric,
    )


def _read(context: PersonalizationContext, global_adapter: Evaluate) -> tuple[Adapter, Remainder]:
    """Read the global adapter in the form that this site trains: its rank slice and the frozen remainder."""
    adapter, remainder = read_result(global_adapter, context.spec)
    if context.trains_core and not global_adapter.trains_core:
        adapter = from_lora(adapter, context.spec)
    return adapter, remainder


def _write(context: PersonalizationContext, global_adapter: Evaluate, paths: Mapping[Kept, Path], gain: Gain) -> None:
    """Export the selected adapter to the output folder."""
    adapter = context.adapter_in(paths[gain.kept], global_adapter.lora_rank)
    scaling = global_adapter.scaling
    if context.trains_core:
        adapter = as_lora(adapter, context.spec, scaling=scaling)
        scaling = 1.0
    elif gain.kept is not Kept.ALONE:
        adapter = with_remainder(adapter, _read(context, global_adapter)[1], scaling=scaling)
    where = context.loaded.base_model or context.config.model.path
    digest = context.loaded.base_model_digest
    made = ExportContents(
        adapter, scaling, gain.kept, where, digest, gain.sentence, gain.personalization, context.loaded.preprocessing
    )
    made = replace(made, has_baseline=Kept.ALONE in paths, prompting=context.loaded.prompting)
    write_personalized(context.output, made, context.past)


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
        return f"{content['of']} {content.get('records', '')} {content.get('train_digest', '')}"
    except (OSError, ValueError, KeyError, TypeError):
        return ""


def _read_gain(folder: Path, of: str) -> Gain | None:
    """Read the stored gain. Return None if it is missing, or if `of` is set and names another global adapter."""
    try:
        content = json.loads((folder / GAIN_FILE).read_bytes())
        made_of = content.pop("of")
        kept = Kept(content.pop("kept"))
        personalization = Personalization(content.pop("personalization", Personalization.FINE_TUNING))
        content = {name: value for name, value in content.items() if value is not None}
        content["lacking_classes"] = tuple(content.get("lacking_classes", ()))
        content["models"] = tuple(ModelScore(**each) for each in content.get("models", ()))
        content["retention"] = Retention.from_json(content["retention"]) if "retention" in content else None
        content["knowledge"] = Knowledge(**content["knowledge"]) if "knowledge" in content else None
        return Gain(kept=kept, personalization=personalization, **content) if of in ("", made_of) else None
    except (OSError, ValueError, KeyError, TypeError, AttributeError, InvalidRequest):
        return None
