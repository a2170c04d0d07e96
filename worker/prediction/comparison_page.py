"""Compared answers as one HTML file, on which a person marks them without knowing which model wrote them.

The page can neither load nor send anything, and runs only its own script.
"""

from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from html import escape
from random import SystemRandom
from string import ascii_uppercase

from raflora.worker.prediction.compared import TITLES, ComparedRecord, ScoredAnswer, summary_of

MAX_PAGE_RECORDS = 1000
_SCRIPT = """
const count = (selector) => document.querySelectorAll(selector).length;
const storageKey = `raflora-marks-${document.querySelector("[data-page]").dataset.page}`;
const inputs = [...document.querySelectorAll("input")];
const warn = () => (document.querySelector("#unsaved").hidden = false);
try {
  JSON.parse(localStorage.getItem(storageKey) ?? "[]").forEach((isSet, place) => (inputs[place].checked = isSet));
} catch {
  warn();
}
document.addEventListener("change", () => {
  try {
    localStorage.setItem(storageKey, JSON.stringify(inputs.map((input) => input.checked)));
  } catch {
    warn();
  }
});
document.querySelector("button").addEventListener("click", () => {
  for (const row of document.querySelectorAll("tr[data-model]")) {
    const answers = `div[data-model="${row.dataset.model}"]`;
    const [right, wrong] = ["right", "wrong"].map((mark) => count(`${answers} [value=${mark}]:checked`));
    [right, wrong, count(answers) - right - wrong].forEach((n, place) => (row.cells[place + 1].textContent = n));
  }
  for (const input of inputs) input.disabled = true;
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
<title>Compared answers</title>"""
_START = """\
<style>
:root { color-scheme: light dark; font: 16px/1.5 system-ui, sans-serif; }
body { max-width: 80rem; margin: 2rem auto; padding: 0 1rem; }
section { border-top: 1px solid #8886; margin-top: 1.5rem; }
h2, h3 { font-size: 1rem; margin: 0.75rem 0 0; }
p { margin: 0.25rem 0; white-space: pre-wrap; overflow-wrap: anywhere; }
small { display: block; opacity: 0.75; }
.answers { display: grid; gap: 0.75rem; grid-template-columns: repeat(auto-fit, minmax(14rem, 1fr)); }
.answers > div { background: #8882; border-radius: 0.4rem; padding: 0 0.75rem 0.75rem; }
.blind .revealed, :root:not(.blind) .marking { display: none; }
.marking { position: sticky; top: 0; background: Canvas; padding: 0.5rem 0; }
button { font: inherit; padding: 0.3rem 0.8rem; }
label { display: inline-block; padding: 0.4rem 1rem 0.4rem 0; }
table { margin: 1rem 0; font-size: 1.2rem; }
th, td { padding: 0.1rem 1.5rem 0.1rem 0; text-align: left; }
</style>
<noscript><style>.blind .revealed { display: revert; } .marking, label, table { display: none; }</style></noscript>
<h1>Compared answers</h1>"""
_MARKING = """\
<div class="marking" data-page="{digest}">
<p>No score finds a wrong fact. Mark each answer as right or wrong; the models are in random order.
This browser keeps your marks, without any text, and sends them nowhere.</p>
<p id="unsaved" hidden><strong>This browser refuses to keep them, so print the result.</strong></p>
<button type="button">Show the counts and the models</button>
</div>"""


def comparison_page(
    records: Sequence[ComparedRecord],
    notes: Sequence[str] = (),
    *,
    title: str = TITLES[1],
    others: Mapping[str, Sequence[ScoredAnswer]] | None = None,
) -> bytes:
    """Return the page. The models' names and scores are hidden until the reader asks for the counts.

    `title` names the records' adapter, and `others` has the answers of further adapters by their titles.
    """
    lines = list(notes)
    if len(records) > MAX_PAGE_RECORDS:
        lines.append(f"This page shows the first {MAX_PAGE_RECORDS} of {len(records)} prompts.")
    models = {TITLES[0]: [each.base for each in records], **(others or {}), title: [each.adapter for each in records]}
    sections = "\n".join(
        _section(place + 1, record, [(name, answers[place]) for name, answers in models.items()])
        for place, record in enumerate(records[:MAX_PAGE_RECORDS])
    )
    marking = _MARKING.format(digest=sha256(sections.encode(errors="replace")).hexdigest())
    parts = [_HEAD, _START, *map(_paragraph, lines), marking, _results(records, models), sections]
    return "\n".join([*parts, f"<script>{_SCRIPT}</script>", "</html>\n"]).encode(errors="replace")


def _results(records: Sequence[ComparedRecord], models: Mapping[str, Sequence[ScoredAnswer]]) -> str:
    rows = "".join(f'<tr data-model="{title}"><th>{title}<td><td><td>' for title in map(escape, models))
    parts = [f"<table><tr><th>Your marks<th>Right<th>Wrong<th>Not marked{rows}</table>"]
    for title, answers in list(models.items())[1:]:
        own = [replace(record, adapter=answer) for record, answer in zip(records, answers, strict=True)]
        parts += [f"<h3>{escape(title)}</h3>", *map(_paragraph, summary_of(own).sentences)]
    return f'<div class="revealed">{"".join(parts)}</div>'


def _section(number: int, record: ComparedRecord, answers: Sequence[tuple[str, ScoredAnswer]]) -> str:
    shuffled = zip(ascii_uppercase, SystemRandom().sample(answers, len(answers)), strict=False)
    cells = "".join(_cell(f"{number}{letter}", *each) for letter, each in shuffled)
    if record.reference is not None:
        cells += f"<div><h3>Reference</h3>{_paragraph(record.reference)}</div>"
    return f'<section><h2>Prompt {number}</h2>{_paragraph(record.prompt)}<div class="answers">{cells}</div></section>'


def _cell(name: str, model: str, answer: ScoredAnswer) -> str:
    marks = "".join(
        f'<label><input type="radio" name="{name}" value="{mark}" autocomplete="off"> {mark.title()}</label>'
        for mark in ("right", "wrong")
    )
    model = escape(model)
    title = f'<h3>Answer {name}<span class="revealed">: {model}</span></h3>'
    text = _paragraph(answer.text + " [cut off]" * answer.is_cut)
    return f'<div data-model="{model}">{title}{text}{marks}<small class="revealed">{answer.caption}</small></div>'


def _paragraph(text: str) -> str:
    return f'<p dir="auto">{escape(text)}</p>'
