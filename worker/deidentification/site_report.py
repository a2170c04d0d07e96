"""What a site is told of the worker's replacement: the lines of joining, which hold no value, and the page."""

from collections.abc import Iterator

from raflora.common.tasks import Input, task_spec
from raflora.worker.deidentification.page import Guide, page_of
from raflora.worker.deidentification.report import (
    DOUBTED,
    UNREAD,
    UNTRUE,
    WITHOUT_CLASSIFIER,
    found_by_in_words,
    kinds_in_words,
)
from raflora.worker.deidentification.site_search import Found, SiteSearch

_KEEPING = "--set data.public_values=FILE"
_WITH_A_BUDGET = "with a privacy budget, records are not compared, so only the values in data.public_values are kept"
_RECORDINGS = (
    "The recordings still hold the identifiers. Their transcripts are unchanged, but those words are not taught."
)


def lines_of(found: Found, site: SiteSearch) -> Iterator[str]:
    """Say what is replaced and what is kept."""
    tally = found.tally
    if tally.num_changed:
        verb = "not taught" if task_spec(site.task).input is Input.AUDIO else "replaced"
        records = f"{tally.num_changed:,} of {tally.num_records:,} records"
        yield f"identifiers {verb} in {records}: {kinds_in_words(tally.by_kind)}"
    else:
        searching = "detectors" if found.classified else "patterns"
        yield f"the {searching} find no person in these records, so nothing is replaced"
    if tally.num_doubted:
        yield f"! {DOUBTED.format(count=tally.num_doubted)}"
    if tally.num_untrue:
        yield f"! {UNTRUE.format(count=tally.num_untrue)}; to keep a name that is nobody's: {_KEEPING}"
    if tally.num_unread:
        yield f"! {UNREAD.format(count=tally.num_unread)}; name a classifier for it in data.identifier_classifiers"
    if tally.num_changed and not found.classified:
        yield "found by the patterns alone, which miss rare names (data.identifier_classifiers)"
    if tally.shared:
        yield f"kept as your organization's own: {kinds_in_words(tally.kept_by_kind)}"
    if tally.num_unclear:
        budget = f"; {_WITH_A_BUDGET}" * site.is_independent
        yield (
            f"! {tally.num_unclear:,} value(s) in your answers may be yours or a person's, and are not taught; to "
            f"teach the public ones, list them in a file and add {_KEEPING}{budget}"
        )
    if suspects := tally.suspects():
        yield f"{len(suspects):,} value(s) look like names, but stay (to replace: --set data.personal_values=FILE)"


def site_page(found: Found, site: SiteSearch) -> bytes:
    """Return the page for the site's review."""
    config = site.config
    source = " and ".join(filter(None, (config.train, config.test)))
    classifiers = config.identifier_classifiers if found.classified else ()
    notes = [WITHOUT_CLASSIFIER] * (not classifiers) + [_RECORDINGS] * (task_spec(site.task).input is Input.AUDIO)
    guide = Guide(
        source=source,
        method=[("found by", found_by_in_words(found.tally.by_detector, classifiers))],
        notes=notes + [f"{_WITH_A_BUDGET.capitalize()}."] * site.is_independent,
        keeping=f"add {_KEEPING} to the worker's command",
        listing="add --set data.personal_values=FILE to the worker's command",
        places=[(source, "Your records, which are unchanged.")],
    )
    return page_of(found.tally, guide)
