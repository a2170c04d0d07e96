"""`raflora worker`: takes part in a federation, or in several, until they are finished."""

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.machine import check_data, check_model, check_script
from raflora.cli.joining.join import Joining, settings_by
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.multi_worker import files_of, run_together
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.common.settings import failpoints_plan
from raflora.common.system.failpoints import arm_as_planned
from raflora.common.system.memory import keep_memory_flat
from raflora.worker.config import WorkerConfig
from raflora.worker.run import run_worker


async def worker(
    *,
    config: Annotated[
        tuple[Path, ...],
        Parameter(
            help="The settings file; `raflora config worker` lists the keys. Repeatable, and a folder is all in it."
        ),
    ] = (),
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="KEY=VALUE overrides one key; repeatable.")] = (),
    joining: Joining = Joining(),
) -> int:
    """Trains this site's data at this site's rank, for the coordinator that the settings name.

    With several settings files it takes part in as many federations, which take turns on a GPU.
    The first time `--join TOKEN --data FILE` does without settings: it shows what it understood, and writes them.
    """
    keep_memory_flat()  # of this process, the agent; the trainer is another one and decides for itself
    arm_as_planned(failpoints_plan())
    files = files_of(config)
    if joining != Joining():
        if files:
            raise ConfigError("--config has settings, and --join writes them; leave one out")
        files = (await settings_by(joining, set_),)
    if len(files) > 1:
        return await run_together(files, lambda file: _settings_in(file, set_))
    await run_worker(_settings_in(files[0] if files else None, set_))
    return ExitCode.OK


def _settings_in(file: Path | None, overrides: tuple[str, ...]) -> WorkerConfig:
    """Raises ConfigError, also if model, data or script are not there.

    Before anybody is asked: a worker that cannot load must not use a join token up.
    """
    settings = settings_of(WorkerConfig, file, overrides=overrides)
    script = settings.trainer.script
    checks = (check_script(script),) if script else (check_model(settings.model), *check_data(settings.data))
    for check in checks:
        if check.verdict is Verdict.FAILED:
            raise ConfigError(f"{check.name}: {check.found}; {check.advice}")
    return settings
