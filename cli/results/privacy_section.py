"""The privacy section of the model card and of the printable record, and the words for a leakage test. Pure."""

from collections.abc import Iterator, Sequence

from raflora.cli.results.origin import Origin
from raflora.common.reports import leakage
from raflora.common.reports.leakage import Attack, Findings, Verdict
from raflora.common.reports.protection import SiteRecord, unit_in_words
from raflora.common.reports.report import Estimate
from raflora.common.text.disclosure import warn_of_repeating

SITE_COLUMNS = ("Site", "Its data in this adapter", "Claimed privacy budget", "Leakage test")
ATTACK_COLUMNS = ("Attack", "AUC (95 % interval)", "Found at 1 % false positives")
NO_PROOF = "A pass is evidence, not proof: a stronger attack may succeed, and only a privacy budget bounds all attacks."
_UNKNOWN = "not recorded"
_NEXT_STEPS = {
    Verdict.LEAKS: "The model reveals who was in the training data. Test an earlier round (`raflora export --round`), "
    "or train under a privacy budget (`raflora init --epsilon 8`).",
    Verdict.REVIEW: "The model continues rare passages of training texts verbatim more than of test texts. Read them "
    "at the site. If one is personal, remove it from the data and train again, or train under a privacy budget.",
    Verdict.TOO_SMALL: f"A pass needs {leakage.MIN_TEST_UNITS} or more in the test split, and intervals that end below "
    f"an AUC of {leakage.MAX_PASSING_AUC}. Hold out more in the next training.",
    Verdict.PASSED: "Keep this report with the export, and test again after any further training.",
}


def privacy_facts(origin: Origin) -> dict[str, str]:
    """Return the section's statements by their headings."""
    protection = origin.protection
    section = origin.privacy
    warm_start = f"from the adapter {origin.initial_adapter_digest}, whose training data this record does not cover"
    num_sites, num_budgets = (protection.num_sites, protection.num_private_sites) if protection else (1, 0)
    repeating = warn_of_repeating(origin.task, num_sites=num_sites, num_budgets=num_budgets)
    facts = {
        **({"Training texts": repeating} if repeating and num_sites else {}),
        "Secure aggregation": protection.aggregation_in_words if protection else _UNKNOWN,
        "Differential privacy": protection.budgets_in_words if protection else _UNKNOWN,
        "What the coordinator could see": "; ".join(section.asked_of_sites if section else ()) or _UNKNOWN,
        "Warm start": warm_start if origin.initial_adapter_digest else "none",
        "Withdrawals": _UNKNOWN,
        "Leakage test": "not tested",
    }
    if origin.site_adapter:
        facts["Warm start"] = _UNKNOWN
        facts["The federation's protection"] = "see the model card of the operator's export"
    if origin.is_site_model:
        facts["Differential privacy"] = "none for this site's records, to which the adapter was fitted without noise"
    if section is not None:
        gone = [site for site in section.sites if site.has_withdrawn]
        held = len(_withdrawn_inside(origin))
        facts["Withdrawals"] = f"{len(gone)}; this adapter holds data of {held or 'none'} of them" if gone else "none"
    if section is not None and (found := section.leakage) is not None:
        facts["Leakage test"] = f"{found.verdict} {coverage(section.sites)}. {' '.join(findings_sentences(found))}"
    return facts


def privacy_tables(origin: Origin) -> list[Sequence[Sequence[str]]]:
    """Return the section's tables, each with its heading as the first row."""
    section = origin.privacy
    attacks = [attack_row(*one) for one in section.leakage.attacks.items()] if section and section.leakage else []
    tables = ((ATTACK_COLUMNS, attacks), (SITE_COLUMNS, site_rows(section.sites if section else ())))
    return [(columns, *rows) for columns, rows in tables if rows]


def privacy_warnings(origin: Origin) -> Iterator[str]:
    """Yield what somebody who passes the export on must know."""
    if held := _withdrawn_inside(origin):
        yield f"warning: holds data of {len(held)} of the withdrawn sites; see `raflora site remove --retrain`"
    if origin.privacy and (found := origin.privacy.leakage) and found.verdict in (Verdict.LEAKS, Verdict.REVIEW):
        yield f"warning: leakage test: {found.verdict}; see the model card"


def coverage(sites: Sequence[SiteRecord]) -> str:
    """Say how many of the sites whose data the adapter holds were tested."""
    inside = [site for site in sites if site.holds_data]
    return f"at {sum(site.is_tested for site in inside)} of {len(inside)} sites"


def site_rows(sites: Sequence[SiteRecord]) -> list[tuple[str, ...]]:
    """Return a row under SITE_COLUMNS for each site."""
    rows: list[tuple[str, ...]] = []
    for site in sites:
        partial = f", {site.partial_updates} of them partial" if site.partial_updates else ""
        passes = "" if site.passes is None else f"{partial}, {float(round(site.passes, 2))} passes over its records"
        held = [f"updates of {site.updates} of its rounds{passes}"] * bool(site.updates) + [
            "head statistics"
        ] * site.is_in_head
        held += ["a basis sketch"] * site.is_in_bases
        budget = "none" if site.holds_data else _UNKNOWN
        if site.epsilon is not None:
            unit = unit_in_words(site.unit, site.group_by)
            budget = f"epsilon {site.epsilon:g}, delta {site.delta:.2g}, {unit}{', shared noise' * site.shares_noise}"
        name = site.client_id + ", withdrawn" * site.has_withdrawn
        tested = "tested" if site.is_tested else "not tested"
        rows.append((name, ", ".join(held) or "none", budget, tested))
    return rows


def attack_row(name: str, attack: Attack) -> tuple[str, ...]:
    """Return a row under ATTACK_COLUMNS."""
    found = "test split too small" if attack.found is None else _with_interval(attack.found, 100, ".1f", " %")
    return name, _with_interval(attack.auc, 1, ".3f", ""), found


def findings_sentences(found: Findings, units: str = "persons or records") -> Iterator[str]:
    """Yield the next step, what was compared, the verbatim counts, and the limits of the test."""
    yield _NEXT_STEPS[found.verdict]
    yield (
        f"The test compared {found.num_train} {units} of the training split with {found.num_test} of the test split. "
        f"It finds leakage in at most {100 * leakage.FALSE_ALARMS:g} % of the models that have none."
    )
    for split, one in zip(("training", "test"), found.verbatim or (), strict=False):
        yield (
            f"In the {split} split, the model continues {leakage.PASSAGE_TOKENS} or more tokens verbatim for "
            f"{one.by_model} of {one.units}, and the base model for {one.by_base_model}; {one.rare} are rare."
        )
    yield NO_PROOF


def _withdrawn_inside(origin: Origin) -> list[SiteRecord]:
    sites = origin.privacy.sites if origin.privacy else ()
    return [site for site in sites if site.has_withdrawn and site.holds_data]


def _with_interval(estimate: Estimate, factor: float, form: str, unit: str) -> str:
    value, low, high = (format(factor * (each or 0.0), form) for each in (estimate.value, estimate.low, estimate.high))
    return f"{value}{unit} ({low}-{high})"
