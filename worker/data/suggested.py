"""The data settings that a site's records suggest: how they are grouped, and whether they are documents."""

from collections.abc import Sequence
from contextlib import suppress

from raflora.common.tasks import CAUSAL_LM
from raflora.worker.config import WorkerConfig
from raflora.worker.data.columns.checks import Table, known_records, mapped_table
from raflora.worker.data.groups import likely_grouping
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.data.records.conversations import TEXT
from raflora.worker.data.source import Layout
from raflora.worker.readers.rows import DataError
from raflora.worker.readers.spool import spooled
from raflora.worker.site_state.split_rule import read_rule


def suggested_settings(config: WorkerConfig, task: str, labels: Sequence[str]) -> dict[str, bool | str]:
    """Return keys of `[data]` with their values. Loading reports any data that cannot be read."""
    data = config.data
    found: dict[str, bool | str] = {}
    with suppress(DataError):
        source, _ = sources_of(data, task, read_rule(config.state_dir))
        if source is None or source.layout is Layout.HUB:
            return found
        table = mapped_table(Table(task, labels, spooled(source.rows(columns_of(data)), config.state_dir), data))
        if task == CAUSAL_LM and table.format == TEXT:
            found["documents"] = True
        if grouping := likely_grouping(known_records(table)[0], data, has_classes=table.has_classes):
            found[grouping.key] = grouping.value
    return found
