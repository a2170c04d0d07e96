# ruff: noqa: E501
"""The page on which a site reviews a run. It has no script and loads nothing, and the records' texts stay text."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from jinja2 import Environment, StrictUndefined

from raflora.common.version import software_version
from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.report import NOT_ANONYMOUS
from raflora.worker.deidentification.tally import REPLACED, UNCLEAR, Example, Tally
from raflora.worker.readers.rows import replace_surrogates

_MOST_LISTED = 500  # values in a table
_MOST_FREQUENT = 30
_SHOWN = 3000  # characters of an example
_BEFORE = 500  # of these, before its first identifier
_TEMPLATE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>Review of replaced identifiers</title>
<style>
body { font: 16px/1.5 system-ui, sans-serif; max-width: 58rem; margin: 2rem auto; padding: 0 1rem; color: #1c1c1c; }
table { border-collapse: collapse; margin: .5rem 0; }
th, td { text-align: left; vertical-align: top; padding: .2rem 1.2rem .2rem 0; border-bottom: 1px solid #ddd; }
td, p, li { overflow-wrap: anywhere; }
.number { text-align: right; }
.warning { background: #fff4d6; border-left: 4px solid #b57b00; padding: .6rem 1rem; }
.record { border: 1px solid #ccc; padding: .4rem 1rem; margin: .8rem 0; }
.record p { margin: .3rem 0; white-space: pre-wrap; }
small { color: #595959; }
del { background: #ffdcd9; }
ins { background: #d5f2d9; text-decoration: none; margin-left: .2em; }
</style>
<h1>Review of replaced identifiers</h1>
<p class="warning"><b>This page shows original names and numbers, beside what the records say of these persons. Keep it at your site.</b></p>
{% macro values(rows, total) %}{% if rows %}<table>
<tr><th>Value</th><th>Kind</th><th class="number">Records</th><th>First place</th></tr>
{% for row in rows %}<tr><td dir="auto">{{ row.value }}</td><td>{{ row.kind }}</td><td class="number">{{ row.num_records | count_of }}</td><td dir="auto"><small>{{ row.passage }}</small></td></tr>
{% endfor %}</table>{% if total > rows | length %}<p>These are {{ rows | length }} of {{ total | count_of }}.</p>{% endif %}{% else %}<p>There are none.</p>{% endif %}{% endmacro %}
<p>{{ tally.by_kind.total() | count_of }} identifiers were replaced with invented values, in
{{ tally.num_changed | count_of }} of {{ tally.num_records | count_of }} records of {{ guide.source }}.
No record has left this machine. <small>Written on {{ time }} by raFLoRA {{ version }}.</small></p>
<p><b>{{ not_anonymous }}</b> Ages, illnesses, occupations, organizations, most towns and the content of images stay.</p>
{% if guide.notes %}<ul>{% for note in guide.notes %}<li>{{ note }}</li>{% endfor %}</ul>{% endif %}
<table>
<tr><th>Kind</th><th class="number">Replaced occurrences</th><th class="number">Kept values</th></tr>
{% for kind in kinds %}<tr><td>{{ kind.plural }}</td><td class="number">{{ tally.by_kind[kind] | count_of }}</td><td class="number">{{ tally.kept_by_kind[kind] | count_of }}</td></tr>
{% endfor %}</table>
<table>{% for heading, words in guide.method %}<tr><th>{{ heading | capitalize }}</th><td>{{ words }}</td></tr>{% endfor %}</table>
<h2 id="kept">Kept as your organization's</h2>
<p>Your answers say these values to several different persons, so the model learns them, and every site can read them.
If one is private, write it into a file, one value per line, and {{ guide.listing }}.</p>
{% if tally.shared %}<table>
<tr><th>Value</th><th>Kind</th><th class="number">Records</th></tr>
{% for one in tally.shared %}<tr><td dir="auto">{{ one.value.text }}</td><td>{{ one.value.kind }}</td><td class="number">{{ one.num_records | count_of }}</td></tr>
{% endfor %}</table>{% else %}<p>There are none.</p>{% endif %}
<h2 id="unclear">Unclear whose they are</h2>
<p>Your answers state these values, but the records do not show that they are public. They are replaced, and the worker
teaches neither them nor their replacements. To teach the public ones, write them into a file, one per line, and {{ guide.keeping }}.</p>
{{ values(unclear, tally.num_unclear) }}
<h2 id="suspected">Suspected misses</h2>
<p>These words look like names, but no detector has marked them, so they stay. Others may be missed without a trace.
Write any person's into a file, one per line, and {{ guide.listing }}.</p>
{{ values(suspects[:most], suspects | length) }}
<h2 id="frequent">Most often replaced values</h2>
<p>A product, a drug or an eponym among them can be kept like an unclear value.</p>
{{ values(frequent, 0) }}
<h2>Where personal data remains</h2>
<table>{% for path, words in guide.places %}<tr><td>{{ path }}</td><td>{{ words }}</td></tr>
{% endfor %}<tr><td>This page</td><td><code>raflora delete-texts</code> deletes it, and so does the worker when a person opts out.</td></tr></table>
<h2 id="examples">Examples</h2>
<p>These are {{ examples | length }} of {{ tally.num_records | count_of }} records, drawn at random: a few with each kind,
and a few in which nothing was found. Each <del>original</del> is followed by its <ins>replacement</ins>.</p>
{% for example, lines, num_cut in examples %}<div class="record">
<p><b>{{ example.where }}</b>{% if not example.replacements %}: nothing was found{% endif %}</p>
{% for name, pieces in lines %}<p dir="auto"><small>{{ name }}</small> {% for text, new, why in pieces %}{% if why %}<del title="{{ why }}">{{ text }}</del><ins>{{ new }}</ins>{% else %}{{ text }}{% endif %}{% endfor %}</p>
{% endfor %}{% if num_cut %}<p><small>{{ num_cut | count_of }} more characters were searched, but are not shown.</small></p>{% endif %}
</div>
{% endfor %}</html>
"""

Piece = tuple[str, str, str]  # a text; and for an identifier, its replacement and how it was found


@dataclass(frozen=True)
class Guide:
    """The words in which the worker's page differs from the command's."""

    source: str
    method: Sequence[tuple[str, str]]  # headings and sentences
    notes: Sequence[str]
    keeping: str  # the step that keeps the values of a file
    listing: str  # the step that replaces them
    places: Sequence[tuple[str, str]]  # the files with personal data, and what each holds


def page_of(tally: Tally, guide: Guide) -> bytes:
    """Return the page."""
    environment = Environment(autoescape=True, undefined=StrictUndefined)
    environment.filters["count_of"] = "{:,}".format
    page = environment.from_string(_TEMPLATE).render(
        tally=tally,
        guide=guide,
        kinds=list(Kind),
        unclear=tally.listed(UNCLEAR, _MOST_LISTED),
        suspects=tally.suspects(),
        most=_MOST_LISTED,
        frequent=tally.listed(REPLACED, _MOST_FREQUENT),
        examples=[(example, *_shown(example)) for example in tally.examples()],
        not_anonymous=NOT_ANONYMOUS,
        time=datetime.now(UTC).isoformat(timespec="seconds"),
        version=software_version(),
    )
    return replace_surrogates(page).encode()


def _shown(example: Example) -> tuple[list[tuple[str, list[Piece]]], int]:
    """Return the texts around the first identifier, and the number of characters that are left out."""
    total = len(example.content)
    first = max(0, min(example.replacements[0][0].start - _BEFORE, total - _SHOWN)) if example.replacements else 0
    ranges: list[tuple[str, int, int]] = []
    for name, start, end in example.lines:
        if ranges and example.content[ranges[-1][2] : start] == " ":  # the words of one sentence
            ranges[-1] = name, ranges[-1][1], end
        else:
            ranges.append((name, start, end))
    cut = ((name, max(start, first), min(end, first + _SHOWN)) for name, start, end in ranges)
    return [(name, list(_pieces(example, start, end))) for name, start, end in cut if start < end], max(
        0, total - _SHOWN
    )


def _pieces(example: Example, start: int, end: int) -> Iterator[Piece]:
    for finding, new in example.replacements:
        if start <= finding.start < end:
            yield example.content[start : finding.start], "", ""
            yield example.content[finding.start : finding.end], new, f"{finding.kind}, found by: {finding.detector}"
            start = finding.end
    yield example.content[start:end], "", ""
