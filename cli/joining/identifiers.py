"""The warning of `raflora doctor` and joining that a model would learn the identifiers in a site's records."""

import shlex

from raflora.common.tasks import Input
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.source import Source
from raflora.worker.deidentification.survey import survey_of
from raflora.worker.readers.seal import is_sealed


def identifier_lines(table: Table, source: Source) -> list[str]:
    """Count what the patterns find in the trained columns, if the model writes text."""
    if not table.spec.writes_text:
        return []
    if source.files and all(map(is_sealed, source.files)):
        return ["`raflora deidentify` wrote these records, and they are unchanged"]
    untrained = {*table.unread, table.config.group_column, table.config.split_column}
    untrained |= {table.config.image_column, table.config.audio_column}
    found = survey_of(table.rows, {*table.names} - untrained)
    if not found.num_found:
        return []
    searched = f"{'the first ' * (found.num_searched < len(table.rows))}{found.num_searched:,}"
    counts = ", ".join(f"{kind.plural}: {count:,}" for kind, count in found.by_kind.items())
    advice = f"Replace them first: raflora deidentify {shlex.quote(source.name)} --out clean.jsonl"
    return [
        f"! {found.num_found:,} of {searched} records seem to hold identifiers ({counts}; first: {found.first}). "
        "This quick search misses most names. The model can repeat them to every site. "
        + ("Remove these records first." if table.spec.input is Input.AUDIO else advice)
    ]
