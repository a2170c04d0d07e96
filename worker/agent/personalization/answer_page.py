"""The page with the base model's and the adapters' answers, which a site gets when the federation ends.

It stays in the state folder, so it spends no privacy budget. A failure is only logged.
"""

from collections.abc import Mapping

import structlog

from raflora.common.errors import RafloraError
from raflora.common.system.file_stamp import FileStamp
from raflora.common.tasks import task_spec
from raflora.worker.agent.context import WorkerContext
from raflora.worker.agent.stored_texts import PAGE_FILE, opt_out_stamp
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Compare, Evaluate, Loaded

_NO_PAGE = "no page of compared answers"

log = structlog.get_logger()


async def write_answer_page(context: WorkerContext, adapter: Evaluate, name: str, opt_outs: FileStamp) -> None:
    """Have the trainer write the page. `opt_outs` is the stamp of the list with which it has loaded the data."""
    config = context.config
    load = context.trainer.order
    if load is None or config.evaluator or config.trainer.script:
        return
    if not config.compared_prompts or not task_spec(load.order.task).is_language_model:
        return
    try:
        if opt_out_stamp(config.data) != opt_outs:
            await context.trainer.stop()
        loaded = await context.trainer.load(load)
    except RafloraError as error:
        log.warning(_NO_PAGE, why=str(error))
    else:
        title = name.removeprefix("the federation's ").capitalize()
        await write_compared_answers(config, context.trainer, loaded, {title: adapter})


async def write_compared_answers(
    config: WorkerConfig, trainer: TrainerProcess, loaded: Loaded, adapters: Mapping[str, Evaluate]
) -> None:
    """Write the page for these adapters, by their titles, with the data that the trainer has loaded."""
    if not config.compared_prompts:
        return
    if not loaded.num_test_examples:
        log.info(_NO_PAGE, why="there is no test split; set data.test or data.holdout")
        return
    path = config.state_dir.absolute() / PAGE_FILE
    log.info("generating answers to compare", to_skip="set compared_prompts = 0")
    try:
        async with trainer.turn("home"):
            await trainer.collect(Compare(adapters, str(path)), lambda _: None)
    except RafloraError as error:
        log.warning(_NO_PAGE, why=str(error))
    else:
        log.info("to mark answers as right or wrong, open this page", page=str(path))
