"""`raflora privacy`: reports what a site has sent, the epsilon it has spent, and what epsilon does not cover."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raflora.cli.joining.consent import read_consent
from raflora.cli.support.formatting import counted, plain, plain_lines
from raflora.cli.support.output import Format, open_table, print_screen
from raflora.cli.support.roles import existing_folder, site_settings_of
from raflora.common.errors import ConfigError
from raflora.common.privacy.queries import Query
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.text.disclosure import SHARED_NOISE, warn_of_repeating
from raflora.common.text.formatting import human_bytes
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.personalization.export import HOME
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.privacy.ledger import LedgerEntry, unit_to_report
from raflora.worker.agent.privacy.report import PERSONALIZED, PrivacyReport, report_on
from raflora.worker.config import WorkerConfig

_SHOWN = 25  # the most recent releases in the table
_RELEASED: Mapping[str, str] = {
    Query.MEAN: "head: mean features",
    Query.MOMENTS: "head: second moments",
    Query.CLASSES: "head: class sums",
    Query.GRADIENTS: "sum of gradients",
    Query.TEST: "test counts",
}
_NO_CONSENT = "This folder has no record of consent. `raflora docs data-egress` lists all that can leave a site."
_TWO_BUDGETS = " Training and test records each have this budget; the figure is that of the side that has spent more."
_EIGHT_BITS = (
    "rounds trained with 8-bit weights, which these settings select: on a GPU their true epsilon can be larger than "
    "recorded, and the worker rejects these settings"
)


def privacy(
    state: Annotated[Path | None, Parameter(help="The worker's state_dir, as an alternative to --config.")] = None,
    /,
    *,
    config: Annotated[Path | None, Parameter(help="The worker's settings file.")] = None,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting: KEY=VALUE. Repeatable.")] = (),
    more: Annotated[bool, Parameter(help="Also show all that the site agreed to when it joined.")] = False,
    format: Format = "table",
) -> None:
    """Report what this site has sent and its privacy budget.

    Shows how much of the privacy budget is spent and what the budget does not cover. Reads only the worker's local
    files and changes nothing.
    """
    if (state is None) == (config is None):
        raise ConfigError("raflora privacy: pass either the worker's state folder or its settings with --config")
    if state is not None:
        if not state.is_dir():
            raise ConfigError(f"{state.absolute()}: there is no such folder; a worker's state_dir is expected")
        last = past.settings if (past := read_history(state)) else None  # the worker's, when it last joined
        last = last and last.model_copy(update={"state_dir": state})
        report = report_on(state, last.policy.privacy, unit=unit_to_report(last)) if last else report_on(state, None)
        settings = last
    else:
        set_up_logs("text", "error")  # keep the log line about reading the policy file out of the report
        settings, caveats = _with_policy(site_settings_of(config, set_))
        state = existing_folder("state_dir", settings.state_dir, config)
        report = report_on(state, settings.policy.privacy, unit=unit_to_report(settings))
        report = replace(report, not_covered=(*report.not_covered, *caveats))
    if settings and settings.home == "off" and not (state / HOME).exists():
        report = replace(report, not_covered=tuple(each for each in report.not_covered if each != PERSONALIZED))
    if (past := read_history(state)) and report.left.other_updates:
        warning = warn_of_repeating(past.federation.load.order.task)
        report = replace(report, not_covered=(*filter(None, [warning]), *report.not_covered))
    consent = {"consent": read_consent(state)} if more else {}
    if format == "json":
        print(json.dumps({**asdict(report), "state_dir": str(state.absolute()), **consent}, indent=2, allow_nan=False))
        return
    print_screen(_screen(report, state.absolute()))
    if more:
        print(f"\n{plain_lines(consent['consent']).rstrip() or _NO_CONSENT}")


def _with_policy(settings: WorkerConfig) -> tuple[WorkerConfig, tuple[str, ...]]:
    """Return the settings with their effective policy, and a caveat if they select 8-bit weights under DP-SGD."""
    try:
        return with_policy_file(settings), ()
    except ConfigError:
        # The 8-bit check is the only one that is skipped for an evaluator, so any other error is raised again.
        return with_policy_file(settings.model_copy(update={"evaluator": True})), (_EIGHT_BITS,)


def _screen(report: PrivacyReport, folder: Path) -> RenderableType:
    left = report.left
    statistics = ", head statistics" if left.head_statistics else ""
    statistics += ", input moments" if left.updates_with_moments else ""
    statistics += ", a basis sketch" if left.basis_sketches else ""
    statistics += f", {counted(left.noised_sums, 'noised sum')} for the head or of test counts" * bool(left.noised_sums)
    parts: list[RenderableType] = [
        Text(_budget_summary(report), style="bold"),
        Text(),
        Text(
            f"Sent so far: {counted(left.private_updates + left.other_updates, 'update')} "
            f"({human_bytes(left.update_bytes)}), {counted(left.evaluations, 'exact evaluation')}"
            f"{statistics}. The records themselves are not sent."
        ),
        Text(f"Based on the files in {plain(str(folder))}."),
    ]
    if report.trainings:
        parts += [Text(), _table(report.trainings[-_SHOWN:])]
    if earlier := len(report.trainings[:-_SHOWN]):
        parts.append(Text(f"Not shown: {counted(earlier, 'earlier release')}; --format json lists all."))
    heading = "Not covered by epsilon:" if report.budget else "No privacy budget covers:"
    parts += [Text(), Text(heading), *(Text(f"  - {plain(what)}") for what in report.not_covered)]
    return Group(*parts)


def _table(entries: Sequence[LedgerEntry]) -> Table:
    table = open_table("time", "federation", ">round", "released", ">noise multiplier")
    for each in entries:
        sampled = f"{counted(each.steps, 'DP-SGD step')} on {100 * each.sampling_rate:.1f} % of {each.num_examples:,}"
        released = _RELEASED.get(each.query, each.query) or sampled
        cells = each.time[:16].replace("T", " "), each.manifest_digest[:12], f"{each.round}", released
        table.add_row(*(Text(plain(cell)) for cell in cells), f"{each.noise:.2f}")
    return table


def _budget_summary(report: PrivacyReport) -> str:
    if not report.budget:
        return "No differential privacy: policy.privacy is not set, and nothing was trained with DP-SGD."
    what = "release" if any(each.query for each in report.trainings) else "training run"
    alone = "no useful guarantee" if report.spent_alone is None else f"epsilon {report.spent_alone:.2f}"
    shared = f"\nThat holds if {SHARED_NOISE}. If no other site is honest: {alone}."
    by = f", by {plain(report.group_by)}" if report.group_by else ""
    counts = f" and {counted(len(report.counts), 'noised count')}" if report.counts else ""
    spans = (
        f"\nThe budget is shared with other workers, in {plain(report.shared_ledger)}." if report.shared_ledger else ""
    )
    return (
        f"{report.unit.capitalize()}-level differential privacy{by}: "
        f"epsilon {report.spent:.2f} of {report.budget:g} is spent"
        + (f" at delta {report.delta:.2g}" if report.delta else "")
        + f", in {counted(len(report.trainings), what)}{counts}."
        + _TWO_BUDGETS * any(each.query == Query.TEST for each in report.trainings)
        + shared * report.shares_noise
        + spans
        + _beyond_the_budget(report)
    )


def _beyond_the_budget(report: PrivacyReport) -> str:
    """Return the sentences without which the first one would mislead."""
    words = ""
    if (most := max((each.epsilon for each in report.trainings), default=0.0)) > report.budget:
        words += f"\nAn earlier setting, or a worker that shares this ledger, allowed epsilon {most:g}."
    if report.left.has_exact_training_values:
        words += "\nThis site has also sent updates or statistics without noise, which no epsilon covers."
    return words
