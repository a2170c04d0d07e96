"""The requests that score an adapter."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

from raflora.common.errors import InvalidRequest
from raflora.worker.site_state.split_rule import Use
from raflora.worker.trainer.dp.trial import needs_single_examples
from raflora.worker.trainer.general_chat import site_chat
from raflora.worker.trainer.handlers.session import Session
from raflora.worker.trainer.measuring.answer_scoring import AnswerSample
from raflora.worker.trainer.measuring.evaluation import (
    EvaluationOptions,
    TestData,
    counts_by,
    evaluate_by,
    example_sums,
    outcomes_by,
)
from raflora.worker.trainer.measuring.fact_check import check_facts
from raflora.worker.trainer.measuring.held_out import held_out_scores
from raflora.worker.trainer.measuring.retention import BATCH, RetentionCheck
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.model.task_files import locate_reference
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.out_of_memory import MicroBatch
from raflora.worker.trainer_protocol import (
    FACTS_FILE,
    GENERATION,
    TEST,
    CheckFacts,
    CheckRetention,
    Collected,
    Compare,
    Evaluate,
    Evaluated,
    ScoreAnswers,
)


def evaluate(session: Session, request: Evaluate) -> Evaluated:
    """Evaluate an adapter on the held-out records."""
    session.write_warm_conversations()  # in a training round, their time would count as the round's overhead
    session.load_slice(request)
    tests = TestData(session.data, session.preparation, session.config.data, session.seed)
    progress = session.progress("evaluating")
    generates = request.part == TEST if request.part else request.plan.method == GENERATION
    sizes = session.generating if generates else session.evaluating
    usual = EvaluationOptions(session.evaluating.at_most or session.config.batch_size, progress)

    def at_once(size: int) -> Evaluated:
        # Until memory runs out, let each evaluation method choose its own batch size.
        limit = min(size, usual.batch) if sizes.at_most else usual.memory_batch
        pace = EvaluationOptions(limit, progress, session.group, size)
        if request.part:
            with adapters_off(session.model.live, with_saved=True) if request.is_base else nullcontext():
                return held_out_scores(request, session.model, tests, pace)
        if request.by_record:
            return outcomes_by(request.plan, session.model, tests, pace)
        if request.counting is not None or request.wants_sums:
            found = counts_by(request.plan, session.model, tests, pace, request.counting)
            further = example_sums(request.plan, session.model, tests, pace, request.quantities)
            return replace(found, sums={**found.sums, **further})
        return Evaluated(*evaluate_by(request.plan, session.model, tests, pace))

    evaluated = session.fit(
        sizes,
        at_once,
        batch_size=session.answer_batch if generates else usual.batch,
        doing=f"evaluating at LoRA rank {request.lora_rank}",
    )
    return replace(evaluated, test_digest=tests.digest_under(request.plan))


def score_answers(session: Session, request: ScoreAnswers) -> Evaluated:
    """Score the answers of an adapter, and those of the model from which the federation started."""
    session.load_slice(request.given)
    model = session.model
    config = session.config
    if config.policy.privacy is not None:
        session.records.note(Use.TESTED, request.given.round)
    with head_frozen(model):
        is_single = request.is_noised and needs_single_examples(model)
    tests = TestData(session.data, session.preparation, config.data, session.seed)
    sample = AnswerSample(model, tests, request, max(config.policy.min_class_records, config.policy.min_cell_size))
    progress = session.progress("scoring answers")
    answer = partial(sample.answers, report=progress)
    batch_size = 1 if is_single else session.answer_batch
    after = session.fit(session.generating, answer, batch_size=batch_size, doing="scoring answers")
    if request.is_warm:
        session.load_slice(locate_reference(config.state_dir))
    with nullcontext() if request.is_warm else adapters_off(model.live, with_saved=True):
        before = session.fit(session.generating, answer, batch_size=batch_size, doing="scoring answers")
    return Evaluated(sample.num_records, sums=sample.totals(before=before, after=after))


def count_facts(session: Session, request: CheckFacts) -> Evaluated:
    """Count the site's facts that an adapter knows, and write the list of those that it misses."""
    session.load_slice(request.given)
    model = session.model
    progress = session.progress("evaluating")
    check = partial(check_facts, model, session.data.references.facts, session.preparation.collator)
    found = session.fit(
        session.evaluating,
        lambda size: check(EvaluationOptions(size, progress, session.group), session.questions),
        batch_size=session.evaluation_batch,
        doing="asking for facts",
    )
    if text := found.report(request.title):
        session.write_private(session.config.state_dir / FACTS_FILE, text.encode())
    return Evaluated(0, sums=found.knowledge.sums)


def check_retention(session: Session, request: CheckRetention) -> Evaluated:
    """Ask a chat model the general questions that its base model answers."""
    session.load_slice(request.given)
    model = session.model
    chat = session.chat
    if chat and not request.has_system_message:
        chat = site_chat(model, chat.tokenizer, session.data.preprocessing)
    if chat is None:
        raise InvalidRequest("trainer: CheckRetention, but this is no chat model")
    check = session.checks.setdefault(chat.beginning, RetentionCheck(model, chat))
    progress = session.progress("evaluating")
    retention = session.fit(
        MicroBatch(halvings=session.halvings),
        partial(check.measure, report=progress),
        batch_size=BATCH,
        doing="answering general questions",
    )
    return Evaluated(0, retention=retention)


def compare(session: Session, request: Compare) -> Collected:
    """Write the page on which the site compares the answers of its adapters."""
    from raflora.worker.prediction.site_comparison import site_page  # noqa: PLC0415

    model = session.model
    progress = session.progress("comparing answers")
    page = session.fit(
        session.generating,
        lambda batch: site_page(
            model,
            session.data.test_rows,
            session.config,
            batch,
            progress,
            preparation=session.preparation,
            adapters={title: partial(session.load_alone, given) for title, given in request.adapters.items()},
        ),
        batch_size=session.answer_batch,
        doing="comparing answers",
    )
    session.write_private(Path(request.page_path), page)
    return Collected()
