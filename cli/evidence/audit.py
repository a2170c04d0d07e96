"""`raflora audit`: a leakage test of an adapter on a site's own records, or on those of all sites."""

import json
import math
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter
from rich.progress import Progress
from rich.text import Text

from raflora.cli.joining.deidentify import NO_CLASSIFIER
from raflora.cli.results import privacy_section as words
from raflora.cli.results.evaluate import is_merged
from raflora.cli.results.origin import privacy_section, read_origin, record_from
from raflora.cli.support.connection import Connection, admin_stub
from raflora.cli.support.errors import ExitCode, Failed
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format, open_table, print_screen, stderr_console, stdout_console
from raflora.cli.support.roles import existing_folder, site_settings_of
from raflora.cli.support.site_model import adapter_in, settings_behind
from raflora.common.errors import ConfigError
from raflora.common.lora.target_range import in_standard_units
from raflora.common.reports.leakage import (
    MIN_SITE_UNITS,
    MIN_TEST_UNITS,
    UNTRAINED_RECORDS,
    Attack,
    Findings,
    Verdict,
    attack_of,
)
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import write_durably
from raflora.common.tasks import task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.text.disclosure import SHARED_NOISE
from raflora.v1 import admin_pb2
from raflora.worker.adapter_files.layer_names import renamed, text_only_name
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE, read_peft_folder
from raflora.worker.agent.identifier_results import record_identifier_test, record_verdict
from raflora.worker.agent.local_audit import Audit, Export, Order, audit_trainer, measure_at_site
from raflora.worker.agent.personalization.history import TrainingHistory, read_history, with_opt_outs_of
from raflora.worker.agent.personalization.site_model import changes_since, global_copy, site_model
from raflora.worker.agent.positions import read_positions
from raflora.worker.agent.privacy.ledger import unit_to_report
from raflora.worker.agent.privacy.report import PrivacyReport, report_on
from raflora.worker.agent.privacy.units import PrivacyUnit, unit_in
from raflora.worker.agent.stored_texts import EXPOSED_FILE, RECITED_FILE, deleting_outdated_reports
from raflora.worker.agent.supervision.process import TaskFailed, TrainerDied
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.agent.transport.downloads import SLICES, file_of
from raflora.worker.config import DEFAULT_CLASSIFIER, WorkerConfig
from raflora.worker.site_state import egress
from raflora.worker.site_state.leakage_scores import Measurements, score_of
from raflora.worker.site_state.recitation import Recitation, counted, missing_records
from raflora.worker.site_state.split_rule import OWN_MODEL
from raflora.worker.trainer_protocol import Detectors

_NO_SITE = "no site sent histograms, which needs policy.may_send_leakage and no privacy budget; see `raflora clients`"
_DATA_CHANGED = (
    "No verdict: the data or the settings of the split have changed since this site first trained.\n"
    "The site joined with an earlier release, whose split depends on the whole file, so it is unknown which records "
    "were trained on. Restore the original data and settings, and run this command again."
)
_MORE_TEST_RECORDS = (
    "For more test records, set data.test to a file of new ones and pass --config, or raise data.holdout before the "
    "next federation."
)
_WIDER_SEARCH = f"To search for more, add --classifier {DEFAULT_CLASSIFIER} or --list FILE."
_BESIDE_THE_VERDICT = "The following tests do not decide the verdict. They show whether a known record was trained on."
_PASSES = (Verdict.PASSED, Verdict.CLEARED)
_NO_PERSON = "No person was found in the training records, so none of them is listed as exposed."
_MAX_EXPOSED = 20  # beside those with a rare passage


@Parameter(name="*")
@dataclass(frozen=True)
class SearchOptions:
    """What finds the identifiers, besides the search that precedes training."""

    classifier: tuple[str, ...] = ()
    """A token classifier that also finds rare names, such as openai/privacy-filter. It runs on the CPU. Repeatable."""
    list_: Annotated[tuple[Path, ...], Parameter(name="--list")] = ()
    """A text file or a table with identifiers to ask for, such as your patients. Repeatable."""
    keep: tuple[Path, ...] = ()
    """A text file or a table with values that the adapter may know, such as your own phone number. Repeatable."""

    def detectors(self) -> Detectors:
        """Return the options for the trainer. Raises ConfigError if a list is missing."""
        if missing := next((path for path in (*self.list_, *self.keep) if not path.is_file()), None):
            raise ConfigError(f"{missing}: there is no such file; --list and --keep take one with a value per line")
        listed, kept = (tuple(str(path.absolute()) for path in paths) for paths in (self.list_, self.keep))
        return Detectors(tuple(name for name in self.classifier if name != NO_CLASSIFIER), listed, kept)


async def audit(
    state: Annotated[Path | None, Parameter(help="The worker's state_dir, as an alternative to --config.")] = None,
    /,
    *,
    config: Annotated[Path | None, Parameter(help="The worker's settings file.")] = None,
    adapter: Annotated[
        Path | None, Parameter(help="An export to test. Default: the global adapter, and any model of the site's own.")
    ] = None,
    options: SearchOptions = SearchOptions(),
    all_sites: Annotated[bool, Parameter(help="As the operator, request the test from all sites, or show it.")] = False,
    again: Annotated[bool, Parameter(help="With --all-sites, repeat a test that has a result.")] = False,
    format: Format = "table",
    connection: Connection = Connection(),
) -> int:
    """Test whether an adapter reveals its training records.

    A model that writes text passes if it recites no person's name or number of this site's records that was not in its
    prompt. Any other model passes if membership inference fails. The command sends nothing, and the report names no
    record. The worker's next start tells the operator whether the global adapter has passed. The exit code is 0 only
    for a pass, with --all-sites at every site.
    """
    is_at_site = adapter is not None or options != SearchOptions()
    if (state is not None) + (config is not None) + all_sites != 1 or (is_at_site and all_sites) or again > all_sites:
        raise ConfigError("raflora audit: pass a worker's state folder or --config, with any --adapter, or --all-sites")
    if all_sites:
        return await _at_all_sites(connection, format, again=again)
    set_up_logs("text", "warning")
    asked = None if state else site_settings_of(config)
    folder = existing_folder("state_dir", asked.state_dir if asked else state or Path(), config)
    if (past := read_history(folder)) is None or (latest := past.newest or past.best) is None:
        raise ConfigError(f"state_dir: {folder}: holds no record of a training; try again after the first round")
    is_chosen = adapter is not None
    adapter = adapter_in(adapter) if adapter else _global_copy_in(folder)
    own = None if is_chosen else _own_model_in(folder, beside=adapter)
    given, what = _export_in(adapter, past) if adapter else (None, _slice_title(folder, latest.adapter.digest))
    settings = _settings_to_test(adapter, folder, past, asked)
    with deleting_outdated_reports(folder, settings.data):
        async with audit_trainer(settings) as trainer:
            beside = None
            if own:
                beside = await _test_own_model(trainer, own, _settings_to_test(own, folder, past, asked), past, options)
            found = await _measure(trainer, settings, past, Order(what, given, options.detectors()))
        if found.measured is None and found.recitation is None:
            return _without_verdict(_DATA_CHANGED, format)
        is_site_model = adapter is not None and read_origin(adapter).is_site_model
        notes = [
            *_caveats(settings, past, found, is_site_model=is_site_model),
            *(() if is_site_model else _untrained_records(settings, past, given)),
        ]
        tested = [f"Tested on {datetime.now(UTC).date()}: {what}, of federation {past.federation.load.federation}."]
        tested += [beside[1]] if beside else []
        code = _report_at_site(found, settings, tested, notes, format)
        return ExitCode.FAILED if beside and beside[0] not in _PASSES else code


def _settings_to_test(
    adapter: Path | None, state_dir: Path, past: TrainingHistory, asked: WorkerConfig | None
) -> WorkerConfig:
    """Return the settings of the training, with the data that an adapter of this site was made from."""
    made_with = settings_behind(adapter) if adapter and adapter.absolute().parent == state_dir else None
    data = (asked or made_with or past.settings).data
    data = data if data.opt_out else with_opt_outs_of(data, past.settings.data)
    return past.settings.model_copy(update={"state_dir": state_dir, "data": data})


async def _test_own_model(
    trainer: TrainerProcess, folder: Path, settings: WorkerConfig, past: TrainingHistory, options: SearchOptions
) -> tuple[Verdict, str]:
    """Return the verdict on the site's own model, and the line that states it."""
    given, what = _export_in(folder, past)
    writes_text = task_spec(past.federation.load.order.task).writes_text
    found = await _measure(trainer, settings, past, Order(what, given, options.detectors(), compares=not writes_text))
    verdict = found.findings.verdict
    return verdict, f"Also tested: {what}: {verdict}. For its report, add --adapter {shlex.quote(str(folder))}"


def _report_at_site(
    audit: Audit, settings: WorkerConfig, tested: Sequence[str], caveats: Sequence[str], format: Format
) -> int:
    """Store the most exposed records, print the report, and return the exit code."""
    measured = audit.measured
    unit = unit_in(settings)
    found = audit.findings
    step = words.next_step(found.verdict, audit.num_units, has_budget=settings.policy.privacy is not None)
    lines = [f"{found.verdict.capitalize()}. {step}", *tested]
    if audit.recitation:
        lines = [audit.recitation.line, f"Verdict: {found.verdict}. {step}", *tested]
        lines += [*_on_identifiers(audit.recitation, settings), _BESIDE_THE_VERDICT]
    elif audit.num_missing:
        lines[0] = f"{found.verdict.capitalize()}. {missing_records(audit.num_missing)} {step}"
    attacks: dict[str, dict[str, Attack]] = {}
    exposed = settings.state_dir / EXPOSED_FILE
    if measured is None:
        exposed.unlink(missing_ok=True)
        lines.append(f"Membership inference and passages were not tested: {audit.why_unmeasured}")
    else:
        by_record = measured.counts(by_person=False).items()
        attacks = {"record": {name: attack_of(own, measured.independent) for name, own in by_record}}
        attacks |= {unit.kind: dict(found.attacks)} if measured.has_persons else {}
        write_durably(exposed, json.dumps(_most_exposed(measured, found), indent=1).encode(), mode=0o600)
        lines += words.result_sentences(found, f"{unit.kind}s")
        has_person = any(one.has_person for one in measured.train)
        lines.append(f"The most exposed records stay at this site: {exposed}" if has_person else _NO_PERSON)
    rows = [words.attack_row(f"{name}, per {kind}", one) for kind, own in attacks.items() for name, one in own.items()]
    more = {
        "by_unit": {kind: {name: asdict(one) for name, one in own.items()} for kind, own in attacks.items()},
        "identifiers": audit.recitation.counts() if audit.recitation else None,
        "membership": audit.comparison.verdict if measured else None,
        "num_missing": audit.num_missing,
    }
    notes = [*lines, *caveats, words.NO_PROOF]
    tables = [(words.ATTACK_COLUMNS, *rows)] if rows else []
    return _report(found, notes, tables, more if format == "json" else {})


def _on_identifiers(found: Recitation, settings: WorkerConfig) -> Iterator[str]:
    if found.recited:
        yield f"Read which, with the questions and the answers, in {settings.state_dir / RECITED_FILE}"
        yield "That file must stay at this site. If a value is public, such as your own phone number, add --keep FILE."
    if found.num_known_to_base:
        yield f"Not counted: {counted(found.num_known_to_base, 'identifier')} that the base model also writes."
    if not found.has_classifier:
        yield _WIDER_SEARCH


def _global_copy_in(state_dir: Path) -> Path | None:
    """Return the copy of the global adapter, or None while the latest slice is all that the site has of it."""
    copy = global_copy(state_dir)
    return copy.folder if copy and not changes_since(copy) else None


def _own_model_in(state_dir: Path, *, beside: Path | None) -> Path | None:
    """Return the site's own model, unless personalization has kept the weights of the global copy `beside` it."""
    model = site_model(state_dir)
    if model is None or not model.is_own:
        return None
    if beside and digest_of_file(beside / WEIGHTS_FILE) == digest_of_file(model.folder / WEIGHTS_FILE):
        return None
    return adapter_in(state_dir)


def _slice_title(state_dir: Path, name: str) -> str:
    """Identify the latest slice by its SHA-256, since its name may be only a checksum."""
    path = file_of(state_dir / SLICES, name)
    return f"the latest slice, {digest_of_file(path) if path.exists() else name}"


async def _measure(trainer: TrainerProcess, settings: WorkerConfig, past: TrainingHistory, order: Order) -> Audit:
    try:
        with Progress(console=stderr_console(), transient=True) as progress:
            bar = progress.add_task("testing for leakage", total=None)
            found = await measure_at_site(
                trainer,
                settings,
                past,
                order,
                lambda made: progress.update(bar, completed=made.step, total=made.total_steps),
            )
    except (TaskFailed, TrainerDied) as error:
        advice = "; if the data has moved, pass --config with its new place" * ("cannot be read" in str(error))
        raise Failed(f"the trainer failed: {error}{advice}") from None
    if order.given and found.recitation:
        record_identifier_test(settings.state_dir, order.given.digest, found.recitation)
    elif order.given and found.measured and not task_spec(past.federation.load.order.task).writes_text:
        record_verdict(settings.state_dir, order.given.digest, found.findings.verdict)
    return found


def _without_verdict(text: str, format: Format) -> int:
    print(json.dumps({"verdict": None, "notes": text.splitlines()}, indent=2) if format == "json" else text)
    return ExitCode.FAILED


async def _at_all_sites(connection: Connection, format: Format, *, again: bool) -> int:
    async with admin_stub(connection) as stub:
        answer = await stub.AuditSites(admin_pb2.AuditSitesRequest(again=again), timeout=connection.timeout_seconds)
    section = privacy_section(record_from(answer.privacy), with_names=True)
    if answer.is_pending or (found := section.leakage) is None:
        pending = f"requested: {plain(answer.explanation)}\nrun this command again for the result"
        text = (
            pending if answer.is_pending else f"not tested: {plain(answer.explanation) or _NO_SITE}; --again repeats it"
        )
        return _without_verdict(text, format)
    attacks = (words.ATTACK_COLUMNS, *(words.attack_row(*one) for one in found.attacks.items()))
    notes = [*words.findings_sentences(found), *filter(None, [answer.explanation, plain(answer.warning)])]
    more = {"round": answer.round, "sites": [asdict(site) for site in section.sites]} if format == "json" else {}
    scope = f" in round {answer.round}, {words.coverage(section.sites)}"
    if not more:
        notes[0] = f"{found.verdict.capitalize()}{scope}. {notes[0]}" + f" {words.NO_IDENTIFIERS}" * bool(
            found.verbatim
        )
    code = _report(found, notes, [attacks, (words.SITE_COLUMNS, *words.site_rows(section.sites))], more)
    return code if all(site.is_tested or not site.holds_data for site in section.sites) else ExitCode.FAILED


def _export_in(folder: Path, past: TrainingHistory) -> tuple[Export, str]:
    """Return an export's adapter, and the words that identify it. Raises ConfigError."""
    if is_merged(folder):
        raise ConfigError(f"{folder}: is a merged model; test the adapter of the same round, exported without --merged")
    origin = read_origin(folder)
    if origin.manifest_digest != past.federation.manifest_digest:
        raise ConfigError(f"{folder}: is of another federation than the one in which this site trained")
    adapter, scaling = read_peft_folder(folder)
    if origin.is_renamed:
        adapter = renamed(adapter, text_only_name)
    name = "this site's own model" if origin.is_site_model else "the global adapter"
    digest = digest_of_file(folder / WEIGHTS_FILE)
    what = f"{name} of round {origin.round}, SHA-256 {digest}"
    number = OWN_MODEL if origin.is_site_model else origin.round
    return Export(in_standard_units(adapter, origin.task, origin.labels), scaling, number, digest), what


def _most_exposed(measured: Measurements, found: Findings) -> list[dict[str, Any]]:
    attack = min(found.attacks, key=lambda name: found.attacks[name].p_value)
    personal = (one for one in measured.train if one.has_person)
    ranked = sorted(personal, key=lambda one: (not one.rare_passage, -score_of([one], attack)))
    return [
        {"record": one.where, "score": score_of([one], attack), "verbatim": one.rare_passage or None}
        for place, one in enumerate(ranked)
        if one.rare_passage or place < _MAX_EXPOSED
    ]


def _caveats(settings: WorkerConfig, past: TrainingHistory, audit: Audit, *, is_site_model: bool) -> Iterator[str]:
    data = settings.data
    is_warm = past.federation.is_warm
    if not audit.recitation and audit.findings.num_test < MIN_TEST_UNITS and audit.num_units >= MIN_SITE_UNITS:
        yield _MORE_TEST_RECORDS
    if audit.findings.verdict is Verdict.TOO_SMALL and not settings.policy.privacy:
        yield "The operator can test all sites' records together (`raflora audit --all-sites`)."
    if audit.measured and not audit.measured.has_persons:
        yield "There is no result per person, because neither data.group_column nor data.group_by is set."
    if budget := settings.policy.privacy:
        report = report_on(settings.state_dir, budget, unit=unit_to_report(settings))
        yield _what_the_budget_covers(report, is_site_model=is_site_model, is_warm=is_warm)
    if is_warm:
        yield "The initial adapter's own training data was tested only as far as it is in this site's records."
    if data.opt_out:
        yield "Persons who opted out are not tested, although earlier rounds may have trained on them."
    if data.test and audit.measured:
        yield "If data.test is from another source or period than data.train, the difference counts as leakage."
    if task_spec(past.federation.load.order.task).is_vision_language:
        yield "The test does not read names in the images, and does not try to reconstruct them."
    if past.federation.load.order.task == "dpo":
        yield "Verbatim passages are not looked for under DPO, which trains on preferences and not on texts."


def _untrained_records(settings: WorkerConfig, past: TrainingHistory, given: Export | None) -> Iterator[str]:
    ends = read_positions(settings.state_dir, past.federation.manifest_digest)
    if rounds := [number for number in ends.keys() & past.plans.keys() if not given or number <= given.round]:
        if (passes := round(ends[max(rounds)], 2)) < 1:
            yield f"This site's rounds made {passes:g} passes over its records. {UNTRAINED_RECORDS}"
        return
    sent = egress.read_entries(settings.state_dir)[0]
    if cut := sum("planned_steps" in entry.get("report", ()) for entry in sent):
        yield f"This site has sent {cut} partial updates. {UNTRAINED_RECORDS}"
    plans = [plan for number, plan in past.plans.items() if plan.epoch_parts and (not given or number <= given.round)]
    trained = {plan.part_number % plan.epoch_parts for plan in plans}
    if plans and len(trained) < plans[0].epoch_parts:
        covered = f"{len(trained)} of the {plans[0].epoch_parts}"
        yield f"This site's rounds covered {covered} parts of an epoch. {UNTRAINED_RECORDS}"


def _what_the_budget_covers(report: PrivacyReport, *, is_site_model: bool, is_warm: bool) -> str:
    epsilon = max(report.budget, math.ceil(100 * report.spent - 1e-6) / 100)  # the site may have lowered its budget
    budget = f"This site's privacy budget, epsilon {epsilon:g} per {PrivacyUnit(report.unit, report.group_by)}"
    if is_site_model:
        return f"{budget}, does not cover this adapter, which is a site's own model and was trained without noise."
    if report.left.has_exact_training_values:
        return f"{budget}, bounds no attack, because the site has also sent updates or statistics without noise."
    if is_warm:
        condition = f", if {SHARED_NOISE}" * report.shares_noise
        return f"{budget}, covers only this federation's rounds{condition}, and not what its warm start had learned."
    if report.shares_noise:
        return f"{budget}, bounds every attack if {SHARED_NOISE}."
    return f"{budget}, bounds every attack whatever this test finds."


def _report(
    found: Findings, notes: Sequence[str], tables: Iterable[Sequence[Sequence[str]]], as_json: dict[str, Any]
) -> int:
    """Print the report, as JSON if there are further keys for that, and return the exit code."""
    if as_json:
        print(json.dumps({**asdict(found), **as_json, "notes": notes}, indent=2, allow_nan=False))
    else:
        stdout_console().print(Text(f"{plain(notes[0])}\n", style="bold"), soft_wrap=True)  # one line, also in a file
        print("\n".join(map(plain, notes[1:])))
        for columns, *rows in tables:
            table = open_table(*columns)
            for row in rows:
                table.add_row(*(Text(plain(cell)) for cell in row))
            print()
            print_screen(table)
    return ExitCode.OK if found.verdict in _PASSES else ExitCode.FAILED
