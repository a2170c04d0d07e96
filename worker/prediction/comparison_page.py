"""Compared answers as one HTML file, on which a person marks them without knowing which model wrote them.

The page can neither load nor send anything, and runs only its own script.
"""

from base64 import b64encode
from collections.abc import Sequence
from hashlib import sha256
from html import escape
from random import SystemRandom

from raflora.worker.prediction.compared import TITLES, ComparedRecord, ScoredAnswer, summary_of

MAX_PAGE_RECORDS = 1000
_SCRIPT = """
const count = (selector) => document.querySelectorAll(selector).length;
document.querySelector("button").addEventListener("click", () => {
  for (const row of document.querySelectorAll("tr[data-model]")) {
    const answers = `div[data-model="${row.dataset.model}"]`;
    const [right, wrong] = ["right", "wrong"].map((mark) => count(`${answers} [value=${mark}]:checked`));
    [right, wrong, count(answers) - right - wrong].forEach((n, place) => (row.cells[place + 1].textContent = n));
  }
  for (const input of document.querySelectorAll("input")) input.disabled = true;
  document.documentElement.classList.remove("blind");
  scrollTo(0, 0);
});
"""
_SCRIPT_DIGEST = b64encode(sha256(_SCRIPT.encode()).digest()).decode()
_POLICY = f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{_SCRIPT_DIGEST}'"
_HEAD = f"""\
<!doctype html>
<html lang="en" class="blind">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{_POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Base model and adapter</title>"""
_START = """\
<style>
:root { color-scheme: light dark; font: 16px/1.5 system-ui, sans-serif; }
body { max-width: 80rem; margin: 2rem auto; padding: 0 1rem; }
section { border-top: 1px solid #8886; margin-top: 1.5rem; }
h2, h3 { font-size: 1rem; margin: 0.75rem 0 0; }
p { margin: 0.25rem 0; white-space: pre-wrap; overflow-wrap: anywhere; }
small { display: block; opacity: 0.75; }
.answers { display: grid; gap: 0.75rem; grid-template-columns: repeat(auto-fit, minmax(16rem, 1fr)); }
.answers > div { background: #8882; border-radius: 0.4rem; padding: 0 0.75rem 0.75rem; }
.blind .revealed, :root:not(.blind) .marking { display: none; }
.marking { position: sticky; top: 0; background: Canvas; padding: 0.5rem 0; }
button { font: inherit; padding: 0.3rem 0.8rem; }
label { display: inline-block; padding: 0.4rem 1rem 0.4rem 0; }
table { margin: 1rem 0; font-size: 1.2rem; }
th, td { padding: 0.1rem 1.5rem 0.1rem 0; text-align: left; }
</style>
<noscript><style>.blind .revealed { display: revert; } .marking, label, table { display: none; }</style></noscript>
<h1>Base model and adapter</h1>"""
_MARKING = """\
<div class="marking">
<p>No score finds a wrong fact. Mark each answer as right or wrong; the two models are in random order.
Your marks are neither sent nor saved, so print the result to keep it.</p>
<button type="button">Show the counts and the models</button>
</div>"""


def comparison_page(records: Sequence[ComparedRecord], notes: Sequence[str] = ()) -> bytes:
    """Return the page. The models' names and scores are hidden until the reader asks for the counts."""
    lines = list(notes)
    if len(records) > MAX_PAGE_RECORDS:
        lines.append(f"This page shows the first {MAX_PAGE_RECORDS} of {len(records)} prompts.")
    sections = (_section(number, record) for number, record in enumerate(records[:MAX_PAGE_RECORDS], start=1))
    parts = [_HEAD, _START, *map(_paragraph, lines), _MARKING, _results(records), *sections]
    return "\n".join([*parts, f"<script>{_SCRIPT}</script>", "</html>\n"]).encode(errors="replace")


def _results(records: Sequence[ComparedRecord]) -> str:
    rows = "".join(f'<tr data-model="{title}"><th>{title}<td><td><td>' for title in TITLES)
    table = f"<table><tr><th>Your marks<th>Right<th>Wrong<th>Not marked{rows}</table>"
    return f'<div class="revealed">{table}{"".join(map(_paragraph, summary_of(records).sentences))}</div>'


def _section(number: int, record: ComparedRecord) -> str:
    answers = list(zip(TITLES, (record.base, record.adapter), strict=True))
    SystemRandom().shuffle(answers)
    cells = "".join(_cell(f"{number}{letter}", *each) for letter, each in zip("AB", answers, strict=True))
    if record.reference is not None:
        cells += f"<div><h3>Reference</h3>{_paragraph(record.reference)}</div>"
    return f'<section><h2>Prompt {number}</h2>{_paragraph(record.prompt)}<div class="answers">{cells}</div></section>'


def _cell(name: str, model: str, answer: ScoredAnswer) -> str:
    marks = "".join(
        f'<label><input type="radio" name="{name}" value="{mark}" autocomplete="off"> {mark.title()}</label>'
        for mark in ("right", "wrong")
    )
    title = f'<h3>Answer {name}<span class="revealed">: {model}</span></h3>'
    text = _paragraph(answer.text + " [cut off]" * answer.is_cut)
    return f'<div data-model="{model}">{title}{text}{marks}<small class="revealed">{answer.caption}</small></div>'


def _paragraph(text: str) -> str:
    return f'<p dir="auto">{escape(text)}</p>'
