"""Compared answers as one HTML file, on which a person marks them without knowing which model wrote them.

The page can neither load nor send anything, and runs only its own script.
"""

from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from random import SystemRandom
from string import ascii_uppercase

from raflora.common.text.templates import render_page
from raflora.worker.prediction.compared import TITLES, ComparedRecord, ScoredAnswer, summary_of

MAX_PAGE_RECORDS = 1000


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
    summaries = {
        name: summary_of([replace(record, adapter=answer) for record, answer in zip(records, answers, strict=True)])
        for name, answers in list(models.items())[1:]
    }
    prompts = [
        (record, [(name, models[name][place]) for name in SystemRandom().sample(list(models), len(models))])
        for place, record in enumerate(records[:MAX_PAGE_RECORDS])
    ]
    script = Path(__file__).with_suffix(".js").read_bytes()
    page = render_page(
        Path(__file__).with_suffix(".html"),
        notes=lines,
        models=models,
        summaries=summaries,
        prompts=prompts,
        letters=ascii_uppercase,
        page_key=sha256(ascii(prompts).encode()).hexdigest(),  # under which the browser keeps the marks
        script=script.decode(),
        script_digest=b64encode(sha256(script).digest()).decode(),
    )
    return page.encode(errors="replace")
