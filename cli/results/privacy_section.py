"""The privacy section of the model card and of the printable record, and the words for a leakage test. Pure."""

from collections.abc import Iterator, Sequence

from raflora.cli.results.origin import Origin
from raflora.common.reports import clearance, leakage
from raflora.common.reports.leakage import Attack, Findings, Verdict
from raflora.common.reports.protection import SiteRecord, unit_in_words
from raflora.common.reports.report import Estimate
from raflora.common.text.disclosure import warn_of_repeating

SITE_COLUMNS = ("Site", "Its data in this adapter", "Claimed privacy budget", "Leakage test")
ATTACK_COLUMNS = ("Attack", "AUC (95 % interval)", "Found at 1 % false positives")
NO_PROOF = "These tests give evidence, not proof: other questions or a stronger attack may reveal more."
_UNKNOWN = "not recorded"
NO_IDENTIFIERS = "This test asks for no identifiers; each site does that with `raflora audit`."
_NEXT_STEPS = {
    Verdict.RECITES: "Anyone who has the adapter can get them. Have the worker replace them (data.replace_identifiers, "
    "data.personal_values) and train in a new federation, since changing the data does not change this adapter.",
    Verdict.LEAKS: "Somebody who has a record can tell whether it was trained on. If that must stay secret, test an "
    "earlier round (`raflora export --round`).",
    Verdict.REVIEW: "The model repeats text that may be personal. Read it at the site. If it is, replace or remove it, "
    "and train in a new federation. If it identifies nobody, that text is harmless, but the verdict stays.",
    Verdict.INCOMPLETE: "If no classifier has read the records, name one with --classifier. "
    "If records are missing, restore the data of the training, with any private folder of "
    "`raflora deidentify`, and run the test again. An adapter that was trained on a person who has since opted out "
    "cannot pass.",
    Verdict.TOO_SMALL: f"Ruling out membership inference takes {leakage.MIN_TEST_UNITS} or more in the test split, and "
    f"intervals that end below an AUC of {leakage.MAX_PASSING_AUC}. Hold out more in the next training.",
    Verdict.CLEARED: "Share these weights once every site has cleared them. They still know what the records say, "
    "and a rare illness or story can point to a person.",
    Verdict.PASSED: "Keep this report with the export, and test again after any further training.",
}
_TOO_SMALL_SITE = "With so few records, membership inference cannot be ruled out. Assume that it is possible."
_ROUGH = " With so small a test split, the share of the cases is only a rough estimate."
_BUDGET = " A privacy budget (`raflora init --epsilon 8`) also bounds this, at a cost in quality."


def privacy_facts(origin: Origin) -> dict[str, str]:
    """Return the section's statements by their headings."""
    protection = origin.protection
    section = origin.privacy
    warm_start = f"from the adapter {origin.initial_adapter_digest}, whose training data this record does not cover"
    num_sites, num_budgets = (protection.num_sites, protection.num_private_sites) if protection else (1, 0)
    num_budgets = 0 if origin.initial_adapter_digest else num_budgets  # no budget covers what a warm start knew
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
        facts["Leakage test"] = f"{_UNKNOWN}; the report of `raflora audit` stays at the site"
        facts["The federation's protection"] = "see the model card of the operator's export"
    if origin.is_site_model:
        facts["Differential privacy"] = "none for this site's records, to which the adapter was fitted without noise"
    if section is not None:
        gone = [site for site in section.sites if site.has_withdrawn]
        held = len(withdrawn_inside(origin))
        facts["Withdrawals"] = f"{len(gone)}; this adapter holds data of {held or 'none'} of them" if gone else "none"
    if section is not None and (found := section.leakage) is not None:
        facts["Leakage test"] = f"{found.verdict} {coverage(section.sites)}. {' '.join(findings_sentences(found))}"
    if section is not None and (reports := _own_tests(section.sites)):
        facts["Leakage test"] = f"{facts['Leakage test']} {reports}" if section.leakage else reports
    return facts


def _own_tests(sites: Sequence[SiteRecord]) -> str:
    """Say what the sites report of their own tests."""
    words = [site.clearance for site in sites if site.holds_data]
    reports = ((words.count(word), text) for word, text in clearance.IN_WORDS.items())
    return " ".join(f"{count} of {len(words)} sites report that it {text}." for count, text in reports if count)


def privacy_tables(origin: Origin) -> list[Sequence[Sequence[str]]]:
    """Return the section's tables, each with its heading as the first row."""
    section = origin.privacy
    attacks = [attack_row(*one) for one in section.leakage.attacks.items()] if section and section.leakage else []
    tables = ((ATTACK_COLUMNS, attacks), (SITE_COLUMNS, site_rows(section.sites if section else ())))
    return [(columns, *rows) for columns, rows in tables if rows]


def withdrawn_inside(origin: Origin) -> list[SiteRecord]:
    """Return the withdrawn sites whose data the adapter holds."""
    sites = origin.privacy.sites if origin.privacy else ()
    return [site for site in sites if site.has_withdrawn and site.holds_data]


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
        own = {clearance.CLEARED: "passed its own test", clearance.LEAKAGE: "failed its own test"}
        tested = "tested" if site.is_tested else own.get(site.clearance, "not tested")
        rows.append((name, ", ".join(held) or "none", budget, tested))
    return rows


def attack_row(name: str, attack: Attack) -> tuple[str, ...]:
    """Return a row under ATTACK_COLUMNS."""
    found = "test split too small" if attack.found is None else _with_interval(attack.found, 100, ".1f", " %")
    return name, _with_interval(attack.auc, 1, ".3f", ""), found


def findings_sentences(found: Findings) -> Iterator[str]:
    """Yield the next step after a test at all sites, its results and its limits."""
    yield next_step(found.verdict, found.num_train + found.num_test)
    yield from result_sentences(found, "persons or records")
    yield f"{NO_IDENTIFIERS} {NO_PROOF}" if found.verbatim else NO_PROOF


def next_step(verdict: Verdict, num_units: int, *, has_budget: bool = False) -> str:
    """Return the advice that fits so many persons or records."""
    if num_units < leakage.MIN_SITE_UNITS:
        if verdict is Verdict.REVIEW:  # it hides the verdict TOO_SMALL
            return f"{_NEXT_STEPS[verdict]} {_TOO_SMALL_SITE}"
        return _TOO_SMALL_SITE if verdict is Verdict.TOO_SMALL else _NEXT_STEPS[verdict]
    return _NEXT_STEPS[verdict] + _BUDGET * (verdict in (Verdict.RECITES, Verdict.LEAKS) and not has_budget)


def result_sentences(found: Findings, units: str) -> Iterator[str]:
    """Say what membership inference and the search for passages have found."""
    best = max(attack.auc.value for attack in found.attacks.values())
    yield (
        f"Membership inference: given a trained and an untrained record, an attack picks the trained one in "
        f"{100 * best:.0f} % of the cases, and guessing in 50 %. It compared {found.num_train} {units} of the training "
        f"split with {found.num_test} of the test split. The chance of a false alarm is at most "
        f"{100 * leakage.FALSE_ALARMS:g} %." + _ROUGH * (found.num_test < leakage.MIN_TEST_UNITS)
    )
    if found.verbatim:
        train, test = found.verbatim
        yield (
            f"Passages: the model repeats a rare passage about a person for {train.rare} of {train.units} in the "
            f"training split, and for {test.rare} of {test.units} in the test split. Facts without a person and common "
            "phrases do not count, but the invented persons that replace real ones do."
        )


def _with_interval(estimate: Estimate, factor: float, form: str, unit: str) -> str:
    value, low, high = (format(factor * (each or 0.0), form) for each in (estimate.value, estimate.low, estimate.high))
    return f"{value}{unit} ({low}-{high})"
