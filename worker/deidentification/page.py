# ruff: noqa: E501
"""The page on which a site reviews a run. It has no script and loads nothing, and the records' texts stay text."""

from collections.abc import Iterator, Sequence

from jinja2 import Environment, StrictUndefined

from raflora.worker.deidentification.findings import Kind
from raflora.worker.deidentification.report import NOT_ANONYMOUS, Report
from raflora.worker.deidentification.tally import Example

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
<p>{{ report.replaced.values() | sum | count_of }} identifiers were replaced with invented values, in
{{ report.changed_records | count_of }} of {{ report.records | count_of }} records of {{ report.source }}.
The result is {{ report.out }}. No record has left this machine.
<small>Written on {{ report.time }} by raFLoRA {{ report.version }}.</small></p>
<p><b>{{ not_anonymous }}</b> Ages, illnesses, occupations, organizations, most towns and the content of images stay.</p>
{% if report.notes %}<ul>{% for note in report.notes %}<li>{{ note }}</li>{% endfor %}</ul>{% endif %}
<h2>What was replaced</h2>
<p>The counts say what was found. How much was missed is unknown, and only reading the records can show it.</p>
<table>
<tr><th>Kind</th><th class="number">Occurrences</th></tr>
{% for kind, count in report.replaced.items() %}<tr><td>{{ kind.plural }}</td><td class="number">{{ count | count_of }}</td></tr>
{% endfor %}</table>
<h2>How the records were searched</h2>
<table>{% for heading, words in report.method() %}<tr><th>{{ heading | capitalize }}</th><td>{{ words }}</td></tr>{% endfor %}</table>
<h2>What to check</h2>
<ol>
<li>Look in the <a href="#examples">examples</a> for identifiers that are not marked. Write them into a file, one per
line, and run the command again with <code>--list FILE</code>.</li>
<li>Look in the <a href="#frequent">most often replaced values</a> for what the model should learn, such as your own
phone number, a drug or an eponym. Protect those with <code>--keep FILE</code>.</li>
</ol>
<h2>Where personal data remains</h2>
<table>
<tr><td>{{ report.source }}</td><td>The input, which is unchanged.</td></tr>
<tr><td>{{ report.out }}</td><td>The records to train on, with whatever was missed{% if report.group_column %}, and with
the original {{ report.group_column }}, which is not trained{% endif %}.</td></tr>
<tr><td>{{ report.originals }}, and this page</td><td>Each original value with its replacement.
<code>raflora delete-texts</code> with the cleaned file or the state folder deletes both. When a person opts out, the worker removes their values and deletes
this page.</td></tr>
<tr><td>{{ report.secret }}</td><td>The secret that selects the replacements. Its holder can test a guess of an
original value.</td></tr>
</table>
<h2 id="frequent">Most often replaced values</h2>
{% if frequent %}<table>
<tr><th>Value</th><th>Kind</th><th class="number">Records</th></tr>
{% for value, kind, count in frequent %}<tr><td dir="auto">{{ value }}</td><td>{{ kind }}</td><td class="number">{{ count | count_of }}</td></tr>
{% endfor %}</table>{% else %}<p>Nothing was replaced.</p>{% endif %}
<h2 id="examples">Examples</h2>
<p>These are {{ examples | length }} of {{ report.records | count_of }} records, drawn at random: a few with each kind,
and a few in which nothing was found. Each <del>original</del> is followed by its <ins>replacement</ins>.</p>
{% for example, lines, num_cut in examples %}<div class="record">
<p><b>Line {{ example.line }}</b>{% if not example.replacements %}: nothing was found{% endif %}</p>
{% for name, pieces in lines %}<p dir="auto"><small>{{ name }}</small> {% for text, new, why in pieces %}{% if why %}<del title="{{ why }}">{{ text }}</del><ins>{{ new }}</ins>{% else %}{{ text }}{% endif %}{% endfor %}</p>
{% endfor %}{% if num_cut %}<p><small>{{ num_cut | count_of }} more characters were searched, but are not shown.</small></p>{% endif %}
</div>
{% endfor %}</html>
"""

Piece = tuple[str, str, str]  # a text; and for an identifier, its replacement and how it was found


def page_of(report: Report, frequent: Sequence[tuple[str, Kind, int]], examples: Sequence[Example]) -> str:
    """Return the page."""
    environment = Environment(autoescape=True, undefined=StrictUndefined)
    environment.filters["count_of"] = "{:,}".format
    shown = [(example, *_shown(example)) for example in examples]
    return environment.from_string(_TEMPLATE).render(
        report=report, frequent=frequent, examples=shown, not_anonymous=NOT_ANONYMOUS
    )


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
