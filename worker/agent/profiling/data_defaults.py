"""The choices of joining, for a site that starts from a settings file: its groups, documents and `data.max_length`.

They are made at each start until the site has sent a result, and then stay.
"""

import asyncio
from contextlib import suppress
from typing import Any

import structlog

from raflora.common.tasks import CAUSAL_LM, IMAGE_TEXT, IMAGE_TEXT_TOKENS
from raflora.worker.agent.guard.agreed_protection import CONSENT_FILE
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.privacy.shared_ledger import worker_with_same_data
from raflora.worker.agent.profiling.max_length import measure_max_length
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.chosen_settings import with_choices, without_choices, write_choices
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.site_state.split_rule import read_rule

log = structlog.get_logger()


def has_choices_to_make(config: WorkerConfig) -> bool:
    """Return whether the site is new, and neither joining nor a custom script has settled how its data is read."""
    state_dir = config.state_dir
    return not (config.trainer.script or (state_dir / CONSENT_FILE).exists() or has_sent_results(state_dir))


async def with_data_defaults(config: WorkerConfig, handshake: HandshakeResult) -> WorkerConfig:
    """Choose and store what the settings leave open, and return them with it. Loading reports any bad data."""
    config = without_choices(config)
    given = config.data.model_fields_set
    chosen = await asyncio.to_thread(_from_records, config, handshake)
    if (other := worker_with_same_data(config)) and other.opt_out:
        chosen["opt_out"] = other.opt_out
    if handshake.model.task == IMAGE_TEXT:
        chosen["max_length"] = IMAGE_TEXT_TOKENS
    chosen = {key: value for key, value in chosen.items() if key not in given}
    if "max_length" not in given:
        trainer = TrainerProcess(config.policy.max_task_seconds)
        surveyed = config.model_copy(update={"data": config.data.model_copy(update={"documents": True})})
        try:
            found = await measure_max_length(surveyed if chosen.get("documents") else config, handshake, trainer)
        finally:
            await trainer.stop()
        chosen |= {"max_length": found[0]} if found else {}
    if chosen:
        log.info("chosen, because the settings leave it open", **{f"data.{key}": each for key, each in chosen.items()})
    await asyncio.to_thread(write_choices, config.state_dir, chosen)
    return with_choices(config)


def _from_records(config: WorkerConfig, handshake: HandshakeResult) -> dict[str, Any]:
    # Only a first start pays for importing the readers.
    from raflora.worker.data.columns.checks import Table, known_records, mapped_table  # noqa: PLC0415
    from raflora.worker.data.groups import likely_grouping  # noqa: PLC0415
    from raflora.worker.data.loading import columns_of, sources_of  # noqa: PLC0415
    from raflora.worker.data.records.conversations import TEXT  # noqa: PLC0415
    from raflora.worker.data.source import Layout  # noqa: PLC0415
    from raflora.worker.readers.spool import spooled  # noqa: PLC0415

    data = config.data
    task = handshake.model.task
    chosen: dict[str, Any] = {}
    with suppress(DataError):
        source, _ = sources_of(data, task, read_rule(config.state_dir))
        if source is None or source.layout is Layout.HUB:
            return chosen
        rows = spooled(source.rows(columns_of(data)), config.state_dir)
        table = mapped_table(Table(task, handshake.model.labels, rows, data))
        if task == CAUSAL_LM and table.format == TEXT:
            chosen["documents"] = True
        if grouping := likely_grouping(known_records(table)[0], data, has_classes=table.has_classes):
            chosen[grouping.key] = grouping.value
    return chosen
