"""The choices of joining, for a site that starts from a settings file: its groups, documents and `data.max_length`.

They are made at each start until the site has sent a result, and then stay.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import structlog

from raflora.common.tasks import CAUSAL_LM, IMAGE_TEXT, IMAGE_TEXT_TOKENS
from raflora.worker.agent.guard.agreed_protection import CONSENT_FILE
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.privacy.shared_ledger import worker_with_same_data
from raflora.worker.agent.profiling.max_length import measure_max_length
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.site_state.chosen_settings import with_choices, without_choices, write_choices
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.trainer_protocol import Preview

log = structlog.get_logger()


def has_choices_to_make(config: WorkerConfig) -> bool:
    """Return whether the site is new, and neither joining nor a custom script has settled how its data is read."""
    state_dir = config.state_dir
    return not (config.trainer.script or (state_dir / CONSENT_FILE).exists() or has_sent_results(state_dir))


async def with_data_defaults(config: WorkerConfig, handshake: HandshakeResult) -> WorkerConfig:
    """Choose and store what the settings leave open, and return them with it. Loading reports any bad data."""
    config = without_choices(config)
    given = config.data.model_fields_set
    trainer = TrainerProcess(config.policy.max_task_seconds)
    try:
        chosen = await _suggested(config, handshake, trainer)
        chosen = {key: value for key, value in chosen.items() if key not in given}
        surveyed = config.model_copy(update={"data": config.data.model_copy(update=chosen)})
        if "max_length" not in given and (found := await measure_max_length(surveyed, handshake, trainer)):
            chosen["max_length"] = found[0]
    finally:
        await trainer.stop()
    if chosen:
        log.info("chosen, because the settings leave it open", **{f"data.{key}": each for key, each in chosen.items()})
    await asyncio.to_thread(write_choices, config.state_dir, chosen)
    return with_choices(config)


async def _suggested(config: WorkerConfig, handshake: HandshakeResult, trainer: TrainerProcess) -> dict[str, Any]:
    """Return what follows from the task, from another worker on the same data, and from the records."""
    data = config.data
    task = handshake.model.task
    found: dict[str, Any] = {"max_length": IMAGE_TEXT_TOKENS} if task == IMAGE_TEXT else {}
    if (other := worker_with_same_data(config)) and other.opt_out:
        found["opt_out"] = Path(other.opt_out)
    if not (data.group_column or data.group_by) or (task == CAUSAL_LM and data.documents is None):
        quiet = config.model_copy(update={"log_level": "error"})
        request = Preview(quiet.model_dump_json(), handshake.order_for(1), is_survey=True, suggests=True)
        with suppress(TaskFailed):
            found |= (await trainer.preview(request)).suggested
    return found
