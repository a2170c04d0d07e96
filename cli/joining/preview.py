"""What a site sees before it consents: the counts of its own data, and everything that will leave it."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.machine import check_model
from raflora.cli.joining.lines import Line, printable
from raflora.cli.joining.shared_noise import shared_noise_lines
from raflora.cli.reports.data_text import count_and_share, length_names
from raflora.cli.support.formatting import plain
from raflora.common.errors import ConfigError
from raflora.common.modes import Protection
from raflora.common.privacy.noise import DEFAULT_DELTA
from raflora.common.recipe.round_plan import MAX_EPOCH_PARTS, MAX_ROUNDS, min_batches_for
from raflora.common.reports.counts import CountsStatus, class_names, explain_status
from raflora.common.reports.data_findings import site_findings
from raflora.common.reports.data_summary import LENGTH_EDGES, DataSummary
from raflora.common.reports.leakage import MIN_SITE_UNITS, MIN_TEST_UNITS
from raflora.common.reports.preprocessing import CHAT, TEMPLATE
from raflora.common.reports.quantities import (
    ANSWER_SUMS,
    CALIBRATION,
    CHRF_SUMS,
    DATA_SUMMARY,
    HEAD_STATISTICS,
    KNOWN_FACTS,
    LEAKAGE_COUNTS,
    LOSS_SPREAD,
    NOISED_COUNTS,
    QUANTITIES,
    RIGHT_REPLIES,
    UNLEARNED,
    Quantity,
    Wording,
)
from raflora.common.secure_aggregation.roster import MIN_BATCHES
from raflora.common.tasks import Target, task_spec
from raflora.common.text import disclosure
from raflora.common.text.formatting import some_and_count
from raflora.worker.agent.guard.policy import freezes_token_layers, has_builtin_steps
from raflora.worker.agent.guard.report_offer import (
    is_summing,
    limits_of,
    offer_by_settings,
    offers_clearance,
    offers_preprocessing,
    offers_retention,
)
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.personalization.selection import too_few_to_compare
from raflora.worker.agent.privacy.counts import has_noised_counts
from raflora.worker.agent.privacy.ledger import entries_in, unit_of_ledger
from raflora.worker.agent.privacy.report import report_on
from raflora.worker.agent.privacy.units import too_few_to_audit, unit_in
from raflora.worker.agent.profiling.max_length import measure_max_length, truncates_texts
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.data.columns.checks import Table, known_records, mapped_table, setting
from raflora.worker.data.columns.unread import review
from raflora.worker.data.groups import Grouping, likely_grouping
from raflora.worker.data.inventory import inventory_lines
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.progress import progress_log, with_progress
from raflora.worker.data.source import Layout, Source
from raflora.worker.deidentification.private_folder import SITE_PAGE_FILE
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.readers.reading import file_of
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.spool import spooled
from raflora.worker.scoring.known_answers import read_questions
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.site_state.split_rule import read_rule
from raflora.worker.trainer_protocol import Preview, Previewed

NOT_COUNTED = "not counted"
_MAX_LISTED = 30  # classes
_ERASE_LINE = "\x1b[2K"
_SMALL_SITE = 1000  # records
_USED_UP = 0.97  # of a budget
_DESPITE_THE_SUM = {DATA_SUMMARY: ", except for the test records' digest"}
_READABLE = "the coordinator can read"
_SCORES = "test scores"
# The short names of the quantities, with what they reveal. Any other is named by its title.
_NAMES = {
    HEAD_STATISTICS: "statistics of features and targets (they reveal class counts)",
    DATA_SUMMARY: "a data summary",
    LEAKAGE_COUNTS: "leakage counts",
    **dict.fromkeys((KNOWN_FACTS, RIGHT_REPLIES, UNLEARNED), "fact counts"),
    **dict.fromkeys((CALIBRATION, ANSWER_SUMS, CHRF_SUMS, LOSS_SPREAD, NOISED_COUNTS), _SCORES),
}


async def length_and_data_lines(config: WorkerConfig, handshake: HandshakeResult) -> tuple[int, list[str]]:
    """Choose `data.max_length`, and return it with the `data_lines` under it. It is 0 if none is chosen."""
    trainer = TrainerProcess(config.policy.max_task_seconds)
    found = None
    try:
        if truncates_texts(handshake.model.task) and check_model(config.model).verdict is not Verdict.FAILED:
            step = "Loading the libraries and the tokenizer, and measuring the records' lengths"
            with _announced(step):
                found = await measure_max_length(config, handshake, trainer)
        if found is None:
            return 0, await data_lines(config, handshake, trainer)
        length, why = found
        config = config.model_copy(update={"data": config.data.model_copy(update={"max_length": length})})
        chosen = Line(f"data.max_length = {length}: {why} (for another: --set data.max_length=N)")
        return length, [*await data_lines(config, handshake, trainer), chosen]
    finally:
        await trainer.stop()


@contextmanager
def _announced(step: str) -> Iterator[None]:
    """Say what takes time. A terminal shows that only while it lasts."""
    is_terminal = sys.stderr.isatty()
    print(f"{step} ...", end="\r" if is_terminal else "\n", file=sys.stderr, flush=True)
    try:
        yield
    finally:
        print(_ERASE_LINE * is_terminal, end="", file=sys.stderr, flush=True)


def _request(config: WorkerConfig, handshake: HandshakeResult) -> Preview:
    quiet = config.model_copy(update={"log_level": "error"})  # the worker logs the same warnings when it starts
    return Preview(quiet.model_dump_json(), handshake.order_for(1))


async def data_lines(
    config: WorkerConfig, handshake: HandshakeResult, trainer: TrainerProcess | None = None
) -> list[str]:
    """Count the site's data as the worker will, in a trainer process. If that fails, return the reason instead.

    Raises ConfigError if the data is unusable and the site has a budget, opt-outs, a folder or a model that writes
    text, or if a language model cannot read it.
    """
    if config.trainer.script:
        return ["not counted, and no identifier is replaced, because a custom training script reads the data"]
    if (check := check_model(config.model)).verdict is Verdict.FAILED:
        return [f"{NOT_COUNTED}: {plain(check.found)}"]
    trainer = trainer or TrainerProcess(config.policy.max_task_seconds)
    try:
        with _announced("Preparing and counting the records"):
            found = await trainer.preview(_request(config, handshake))
    except TaskFailed as error:
        # Nobody should consent to a control that cannot work, or without seeing what a chat template drops.
        spec = task_spec(handshake.model.task)
        needs_counts = config.policy.privacy or config.data.opt_out or spec.writes_text
        is_file = file_of(Source(config.data.train).path).is_file()
        is_model_unusable = error.word == "model_error" and (spec.is_language_model or spec.is_vision_language)
        if (error.word == DataError.reason and (needs_counts or not is_file)) or is_model_unusable:
            raise ConfigError(str(error)) from None
        return [f"{NOT_COUNTED}: {plain(str(error))}"]
    task = handshake.model.task
    lines = [*_counts(found.summary, class_names(task, handshake.model.labels), task)]
    if found.num_test_groups and not (config.data.test or config.data.has_groups or config.evaluator):
        lines[0] += f"; {found.num_test_groups:,} more are held out"
    if found.teaches:
        lines.append(f"the file teaches {found.teaches}")
    if found.opt_outs:
        lines.append(found.opt_outs if found.opt_outs.endswith(": 0") else f"! {found.opt_outs}")
    lines += _test_split_lines(config, handshake, found.num_test_groups, found.summary.num_records)
    lines += _small_site_lines(config, handshake, found.summary.num_records)
    lines += [f"! {note}" for note in found.notes]
    lines += found.identifiers
    if found.example and sys.stdout.isatty():  # any other output may end in a log
        lines += [Line("one example as the model reads it, with the trained tokens in [[ ]]:"), Line(found.example)]
    return printable([*lines, *_system_message_lines(config, found)])


def _test_split_lines(
    config: WorkerConfig, handshake: HandshakeResult, num_tested: int, num_trained: int
) -> Iterator[str]:
    """Say in one line what the test split is too small for."""
    if num_tested >= MIN_TEST_UNITS or config.evaluator:
        return
    if not num_tested and not config.data.test and handshake.order_for(1).trains_all_facts:
        yield "no record is held out, so that every fact is trained; to test other wordings, set data.questions"
        return
    spec = task_spec(handshake.model.task)
    can_spare = num_trained + num_tested >= MIN_SITE_UNITS
    reasons = [too_few_to_audit(num_tested, unit_in(config))] if can_spare and not spec.writes_text else []
    few = too_few_to_compare(has_local_pass=handshake.has_recipe_5 and spec.writes_answers)
    if num_tested <= few and not config.data.has_groups:
        reasons.append(f"a comparison with training alone needs more than {few} test records")
    if reasons:
        yield f"! {'; '.join(reasons)}; raise data.holdout now, or set data.test"


def _small_site_lines(config: WorkerConfig, handshake: HandshakeResult, num_records: int) -> Iterator[str]:
    """Mention balanced weights, which are recipe 5's default. A site does not know the other sites' sizes."""
    is_exposed = handshake.has_recipe_5 and config.policy.privacy is None and not config.evaluator
    if is_exposed and num_records < _SMALL_SITE:
        yield disclosure.SMALL_SITE


def _system_message_lines(config: WorkerConfig, found: Previewed) -> Iterator[str]:
    if config.data.system_message and found.prompt_format not in (CHAT, TEMPLATE):
        yield "! data.system_message has no effect, because it needs a language model and records with prompts"
    if not config.data.system_message and found.prompt_format == CHAT and not config.evaluator:
        yield Line(
            "if the answers have your own name, sign-off or hours, write these into a system message, or the model "
            "may give another site's: --set data.system_message='You answer for NAME.'",
            "if the answers have your name or sign-off, set data.system_message",
        )


def review_lines(site: WorkerConfig) -> list[str]:
    """Name the page of the replaced identifiers, if preparing the records has written one."""
    page = site.state_dir / SITE_PAGE_FILE
    return [plain(f"review what is replaced, kept and perhaps missed: {page}")] if page.exists() else []


def folder_lines(site: WorkerConfig, task: str) -> list[str]:
    """List the training folder as the worker understands it. A file has no list."""
    train, test = sources_of(site.data, task, read_rule(site.state_dir))
    if train is None or site.trainer.script:
        return []
    progress_log.setLevel("INFO")
    try:
        return [plain(line) for line in inventory_lines(train, test, columns_of(site.data))]
    except DataError:  # reading the records reports it
        return []


def record_lines(
    site: WorkerConfig, task: str, labels: Sequence[str], *, may_group: bool
) -> tuple[Grouping | None, list[str]]:
    """Return the groups that the test split should follow, and lines about them, the files and all that is unread.

    Raises ConfigError if a file cannot be read, or as `_review_lines` does.
    """
    config = site.data
    source, _ = sources_of(config, task, read_rule(site.state_dir))
    try:
        if config.questions:
            read_questions(config.questions)
        if source is None or source.layout is Layout.HUB:
            return None, []
        progress_log.setLevel("INFO")
        rows = spooled(with_progress(source.rows(columns_of(config)), "looking for groups"), site.state_dir)
    except DataError as error:
        if site.trainer.script:
            return None, []
        raise ConfigError(str(error)) from None
    lines = [] if source.layout is Layout.FILE else [f"read: {source.description}"]
    lines += [plain(f"! {note}") for note in (*source.reading_notes, *source.warnings)]
    with suppress(DataError):  # `data_lines` reports it
        table = mapped_table(Table(task, labels, rows, config))
        known, unknown = known_records(table)
        lines += [plain(f"! {unknown}")] if unknown else []
        if found := likely_grouping(known, config, has_classes=table.has_classes) if may_group else None:
            lines.append(
                f"{len(set(filter(None, found.groups))):,} groups by {plain(found.name)}; a held-out test split "
                f"keeps each group whole (data.{found.key}; to decline: {setting('group_by', 'none')})"
            )
        if not site.trainer.script:
            grouped = config.model_copy(update={found.key: found.value} if found else {})
            lines += _review_lines(replace(table, config=grouped), is_new=not has_sent_results(site.state_dir))
        return found, lines
    return None, lines


def _review_lines(table: Table, *, is_new: bool) -> list[str]:
    """Show what is not read. Raises ConfigError if a new site's model would lack input or learn a placeholder."""
    findings = review(table)
    if is_new and (blocking := [str(one) for one in findings if one.is_blocking]):
        raise ConfigError(plain(f"data: {'; and '.join(blocking[:_MAX_LISTED])}"))
    more = [f"! {len(findings) - _MAX_LISTED} more columns or keys are not read"] if findings[_MAX_LISTED:] else []
    return [*(plain(f"! {one}") for one in findings[:_MAX_LISTED]), *more]


def upload_lines(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    """List everything that this site sends under these settings."""
    policy = config.policy
    is_private = handshake.protection is Protection.PRIVATE
    if is_private and not config.evaluator:
        yield from _noised_sums(config, handshake)
    elif not config.evaluator:
        yield from _updates(config, handshake)
    if handshake.protection.is_masked:
        yield Line(disclosure.MASKING, "public keys", reader=_READABLE)
    yield from () if is_private else _sums(config, handshake)
    if offers_preprocessing(config, handshake):
        settings = disclosure.describe_preprocessing(handshake.model.task)
        full = f"{settings} (to decline: --set policy.may_send_preprocessing=false)"
        yield Line(full, "preprocessing settings (published in exports)", reader=_READABLE)
    if policy.may_send_metrics and is_summing(config, handshake) and not is_private:
        seen = disclosure.SUMMED.format(handshake.min_organisations)
        yield Line(f"{disclosure.describe_metrics(handshake.model.task)}; {seen}", _SCORES, reader=_summed(handshake))
    elif policy.may_send_metrics and not is_summing(config, handshake):
        yield Line(disclosure.describe_metrics(handshake.model.task), _SCORES, reader=_READABLE)
    yield from _final_reports(config, handshake)
    yield Line(disclosure.PROGRESS, "record counts, progress", reader=_READABLE)
    yield Line(disclosure.TECHNICAL, "site and device details, digests", reader=_READABLE)
    if _warning(config, handshake):
        yield Line("not the records themselves, but see the warning below", "not the records themselves")
    else:
        yield "never your records"


def privacy_lines(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    """State who else can read the site's updates, and its privacy budget or what the lack of one means."""
    is_private = handshake.protection is Protection.PRIVATE
    if not (handshake.protection.is_masked or config.evaluator):  # the members can change after a site has consented
        yield Line(
            f"! {disclosure.READABLE_UPDATES} {disclosure.ROUNDS_OF_TWO}",
            "! The operator can read your updates. In a round of two organizations, so can the other one.",
        )
    if handshake.protection is Protection.SECURE and handshake.has_extra_core and not config.evaluator:
        shared = disclosure.SHARED_RANK.format(handshake.min_organisations)
        own = f"your rank {config.rank} can limit all sites; `raflora probe` may fit a higher one by offloading"
        yield Line(f"{shared}, so {own}", own) if 0 < config.rank < handshake.model.global_rank else shared
    if (budget := config.policy.privacy) is None:
        if is_private and not config.evaluator:
            yield f"! no privacy budget, although the federation proposes epsilon {handshake.epsilon:g}"
        if warning := _warning(config, handshake):
            yield Line(
                f"! {warning}",
                "! The adapter can repeat training texts to anyone who has it, including other sites, even with "
                "secure aggregation. Remove what they may not read.",
            )
        yield from _listed_words(config, handshake)
        return
    yield from printable(_budget_lines(config, budget))
    if handshake.initial_adapter_digest:
        yield "! the budget does not cover what the initial adapter of the warm start has already learned"
    usual = f"at most {DEFAULT_DELTA:g}" if is_private or has_noised_counts(config) else "a tenth of 1 / records"
    delta = format(budget.delta, "g") if budget.delta else usual
    yield Line(f"delta, the probability that the guarantee fails, is {delta}")
    if is_private:
        yield f"the federation proposes epsilon {handshake.epsilon:g} (for another budget: --epsilon N; 0 for none)"
        yield from shared_noise_lines(config)
        yield "what was sent stays in the model if the site withdraws; leave out opt-outs now, with data.opt_out"


def consent_settings(config: WorkerConfig, handshake: HandshakeResult) -> list[str]:
    """Return the settings that record the consent, so that the site sends only what and how `upload_lines` says."""
    offer = offer_by_settings(config, handshake)
    sends = {one.setting: one.name in offer.sent for one in offer.statuses if one.switch}
    sends |= {"may_send_preprocessing": True} if offers_preprocessing(config, handshake) else {}
    sends |= {"may_send_retention": True} if offers_retention(config, handshake) else {}
    sends |= {"may_send_clearance": True} if offers_clearance(config) else {}
    sends |= {"may_send_own_results": False} if is_summing(config, handshake) else {}
    settings = [f"policy.{setting}={str(does).lower()}" for setting, does in sends.items()]
    if handshake.protection.is_masked and not config.evaluator:
        settings += ["policy.require_masked=true", f"policy.min_organisations={handshake.min_organisations}"]
    return settings


def _final_reports(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    policy = config.policy
    if policy.may_send_gain and policy.may_send_metrics:
        yield Line(disclosure.GAIN, "your gain (scores alone and together)", reader=_READABLE)
    if offers_retention(config, handshake):
        full = f"{disclosure.RETENTION} (to decline: --set policy.may_send_retention=false)"
        yield Line(full, "scores on built-in questions", reader=_READABLE)
    if offers_clearance(config):
        full = f"{disclosure.CLEARANCE} (to decline: --set policy.may_send_clearance=false)"
        yield Line(full, "your clearance", reader=_READABLE)


def _summed(handshake: HandshakeResult, noise: str = "") -> str:
    return f"the coordinator sees, {noise}summed over {handshake.min_organisations} or more organizations"


def _name_of(quantity: Quantity) -> str:
    return _NAMES.get(quantity, quantity.title)


def _updates(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    details: list[str] = []
    if handshake.plans_rounds and has_builtin_steps(config):
        details += _planned_rounds(config, handshake)
    elif config.policy.privacy is None:
        details.append(disclosure.PARTIAL_UPDATES.format(batches=MIN_BATCHES))
    full = disclosure.describe_update(
        trains_core=handshake.trains_core,
        has_extra_core=handshake.has_extra_core,
        modules_to_save=handshake.model.modules_to_save,
        fewest=handshake.min_organisations,
    )
    name = "model updates" + " (some from few records)" * bool(details)
    yield Line(full, name, reader=_summed(handshake) if handshake.min_organisations else _READABLE)
    yield from map(Line, details)


def _planned_rounds(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    fewest = max(config.policy.min_examples, (MIN_BATCHES - 1) * handshake.batch_size + 1)
    yield disclosure.SHORT_ROUNDS.format(rounds=MAX_ROUNDS, records=fewest)
    if handshake.max_passes:
        # A site that cannot fill all parts of a pass repeats some. It is not told their number before it joins.
        batch_size = max(1, handshake.batch_size)
        in_part = batch_size * min_batches_for(config.policy.min_examples, batch_size)
        yield disclosure.MAX_PASSES.format(
            passes=handshake.max_passes,
            records=MAX_EPOCH_PARTS * in_part,
            unit="records or packed sequences" if config.data.packing else "records",
            repeats=MAX_EPOCH_PARTS,
        )


def _listed_words(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    warning = disclosure.warn_of_listed_words(handshake.model.task, is_masked=handshake.protection.is_masked)
    if not warning or config.evaluator:
        return
    yield Line(
        f"! {warning} Every site gets each round's adapter. In a round of a hundred short records, most names are "
        "found, even if they occur only once.",
        f"! {warning}",
    )
    if not freezes_token_layers(config.policy, handshake) and handshake.protection is not Protection.PRIVATE:
        yield Line(
            "! this federation does not freeze the layers that see only the token, from which words are listed most "
            "directly (to decline: --set policy.may_train_token_layers=false)",
            "! The model's first layers may be trained too. Their updates list words most directly.",
        )


def _warning(config: WorkerConfig, handshake: HandshakeResult) -> str:
    """Return the warning about this site's own training texts, which no other site's budget protects."""
    has_budget = config.policy.privacy is not None
    return "" if config.evaluator else disclosure.warn_of_repeating(handshake.model.task, num_budgets=has_budget)


def _budget_lines(config: WorkerConfig, budget: PrivacyPolicy) -> Iterator[str]:
    """State the unit of the budget and what it spans. Raises ConfigError if a shared ledger has nothing left."""
    shared = config.privacy_ledger.expanduser() if isinstance(config.privacy_ledger, Path) else None
    folder = shared.parent if shared else config.state_dir
    unit = unit_of_ledger(entries_in(folder), config)
    yield f"differential privacy with epsilon {budget.epsilon:g} per {unit}"
    if unit.kind == "group":
        confirm = setting("groups_are_persons", True)
        yield f"! a person in several such groups is protected less (if each is one person: {confirm})"
    if unit.group_by:
        yield f"the coordinator is told the name {unit.group_by!r}, but no ID"
    if has_noised_counts(config):
        yield Line(f"it is told the sizes of both splits with noise, counted per {unit}; that takes 1 % of the budget")
    if shared is None:
        yield Line(f"the budget spans all that the worker in {config.state_dir} trains; any other worker has its own")
        return
    spent = report_on(folder, budget).spent
    separate = "--set privacy_ledger=own, and the two epsilons then add up"
    if spent > _USED_UP * budget.epsilon:
        raise ConfigError(
            f"another federation has spent epsilon {spent:.2f} of {budget.epsilon:g} on this data ({shared}); allow a "
            f"larger total with --epsilon N, or give this federation a separate budget with {separate}"
        )
    yield (
        f"the budget spans this federation and those in {shared}, which have the same data and have spent epsilon "
        f"{spent:.2f} so far (to decline: {separate})"
    )


def _counts(summary: DataSummary, names: Sequence[str], task: str) -> Iterator[str]:
    records = summary.num_records
    empty = f", {count_and_share(summary.num_empty, records)} empty" if summary.lengths else ""
    yield f"{records:,} records, {count_and_share(summary.num_duplicates, records)} duplicates{empty}"
    for split, counts in (("training", summary.class_counts), ("test", summary.test_class_counts)):
        if counts:
            total = sum(counts)
            if task_spec(task).target is Target.LABEL_SET:  # the summary does not hold the number of test records
                total = records if split == "training" else 0
            pairs = zip(names, counts, strict=True)
            listed = [f"{name} {count_and_share(n, total) if total else format(n, ',')}" for name, n in pairs]
            yield Line(f"{split}: {some_and_count(listed, _MAX_LISTED)}")
    if summary.lengths:
        bins = zip(length_names(LENGTH_EDGES), summary.lengths, strict=True)
        yield Line(f"tokens: {', '.join(f'{name}: {count:,}' for name, count in bins if count)}")
        truncated = f"truncated at {summary.max_length} tokens: {count_and_share(summary.num_truncated, records)}"
        yield truncated if summary.num_truncated else Line(truncated)
    if absent := [name for name, count in zip(names, summary.class_counts, strict=False) if not count]:
        yield f"! no training examples of {some_and_count(absent, _MAX_LISTED)}"
    yield from (f"! {finding}" for finding in site_findings(summary))


def _sums(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    offer = offer_by_settings(config, handshake)
    limits = limits_of(config.policy)
    fewest = handshake.min_organisations
    has_counts = offer.counts is CountsStatus.SENT
    is_summed = is_summing(config, handshake)
    wording = Wording(handshake.model.task, "you have", has_counts, limits.min_cell_size, is_summed)
    for one, status in offer.statuses.items():
        seen = "; ".join(filter(None, ("the coordinator can read this", one.left_out(limits))))
        reader = _READABLE
        if fewest and (one.is_uploaded or is_summed):
            seen = disclosure.SUMMED.format(fewest) + _DESPITE_THE_SUM.get(one, "")
            reader = _summed(handshake)
        sent = f"{one.words(wording)}; {seen} (to decline: --set policy.{one.setting}=false)"
        if status is CountsStatus.SENT:
            yield Line(sent, _name_of(one), reader=reader)
        else:
            yield Line(f"no {one.title}: {explain_status(status)}")


def _noised_sums(config: WorkerConfig, handshake: HandshakeResult) -> Iterator[str]:
    sent = [QUANTITIES[name] for name in offer_by_settings(config, handshake).sent]
    noise = "with noise" if config.policy.privacy else "without noise"
    how = f"{noise}; {disclosure.SUMMED.format(handshake.min_organisations)}"
    reader = _summed(handshake, f"{noise} and ")
    *head, steps = disclosure.describe_noised_sums(has_head=HEAD_STATISTICS in sent)
    yield from (Line(f"{words}, {how}", _name_of(HEAD_STATISTICS), reader=reader) for words in head)
    yield Line(f"{steps}, {how}", "gradients", reader=reader)
    wording = Wording(handshake.model.task, "you have", has_class_counts=False, is_summed=True)
    for one in sent:
        if one is not HEAD_STATISTICS:
            decline = f" (to decline: --set policy.{one.setting}=false)" if one.switch else ""
            yield Line(f"{one.words(wording)}, {how}{decline}", _name_of(one), reader=reader)
