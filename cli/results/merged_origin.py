"""The record of an adapter that `raflora.merge` makes from federations' adapters. It inherits their findings."""

from collections.abc import Collection, Sequence
from dataclasses import fields, replace
from pathlib import Path

from raflora.cli.results.origin import Origin, PrivacySection
from raflora.cli.results.risks import Risk
from raflora.cli.results.sharing import check_may_leave, findings_on, read_source, recorded_risks
from raflora.common.reports.clearance import UNTESTED
from raflora.worker.adapter_files.model_record import ModelRecord


def merged_origin(folders: Sequence[Path], earlier: Sequence[ModelRecord], accepted: Collection[Risk]) -> Origin:
    """Return the record for a merge of these exports and earlier merges. Raises Failed or ConfigError.

    It has none of their scores or passed tests, since these hold for other weights.
    """
    sources = [read_source(folder) for folder in folders]
    findings = [each for source in sources for each in findings_on(source.origin, source)]
    check_may_leave(findings, accepted, is_command=False)
    origins = [*(source.origin for source in sources), *(each for each in earlier if isinstance(each, Origin))]
    first = max(origins, key=lambda origin: (origin.is_site_model, bool(origin.site_adapter)))
    sites = [replace(site, clearance=UNTESTED) for each in origins if each.privacy for site in each.privacy.sites]
    budgets = [*(source.budget for source in sources), *(each.site_budget for each in origins)]
    return replace(
        Origin(**{field.name: getattr(first, field.name) for field in fields(ModelRecord)}),
        method="merged by raflora.merge",
        adapter_digest="",
        retention=None,
        knowledge=None,
        privacy=PrivacySection(tuple(dict.fromkeys(sites)), None) if sites else None,
        accepted_risks=tuple(sorted(set(recorded_risks(findings)).union(*(each.accepted_risks for each in origins)))),
        site_budget=max(filter(None, budgets), key=lambda budget: budget.epsilon, default=None),
    )
