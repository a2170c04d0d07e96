"""Compared answers as one HTML file, which runs no script and loads nothing."""

from collections.abc import Sequence
from html import escape

from raflora.worker.trainer.prediction.compared import TITLES, ComparedRecord, summary_of

MAX_PAGE_RECORDS = 1000
_START = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Base model and adapter</title>
<style>
:root { color-scheme: light dark; font: 16px/1.5 system-ui, sans-serif; }
body { max-width: 80rem; margin: 2rem auto; padding: 0 1rem; }
section { border-top: 1px solid #8886; margin-top: 1.5rem; }
h2, h3 { font-size: 1rem; margin: 0.75rem 0 0; }
p { margin: 0.25rem 0; white-space: pre-wrap; overflow-wrap: anywhere; }
small { opacity: 0.75; }
.answers { display: grid; gap: 0.75rem; grid-template-columns: repeat(auto-fit, minmax(16rem, 1fr)); }
.answers > div { background: #8882; border-radius: 0.4rem; padding: 0 0.75rem 0.75rem; }
</style>
<h1>Base model and adapter</h1>"""


def comparison_page(records: Sequence[ComparedRecord], notes: Sequence[str] = ()) -> bytes:
    """Return the page, with the notes and the summary above the answers."""
    lines = [*notes, *summary_of(records).sentences]
    if len(records) > MAX_PAGE_RECORDS:
        lines.append(f"This page shows the first {MAX_PAGE_RECORDS} of {len(records)} prompts.")
    sections = (_section(number, record) for number, record in enumerate(records[:MAX_PAGE_RECORDS], start=1))
    return "\n".join([_START, *map(_paragraph, lines), *sections, "</html>\n"]).encode(errors="replace")


def _section(number: int, record: ComparedRecord) -> str:
    answers = zip(TITLES, (record.base, record.adapter), strict=True)
    cells = "".join(_cell(title, answer.text, answer.caption) for title, answer in answers)
    if record.reference is not None:
        cells += _cell("Reference", record.reference, "")
    return f'<section><h2>Prompt {number}</h2>{_paragraph(record.prompt)}<div class="answers">{cells}</div></section>'


def _cell(title: str, text: str, caption: str) -> str:
    return f"<div><h3>{title}</h3>{_paragraph(text)}<small>{caption}</small></div>"


def _paragraph(text: str) -> str:
    return f'<p dir="auto">{escape(text)}</p>'
