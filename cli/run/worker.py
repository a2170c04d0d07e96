"""`raflora worker`: takes part in one or more federations until they finish."""

from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.diagnosis.checks import Verdict
from raflora.cli.diagnosis.hub import require_hub
from raflora.cli.diagnosis.machine import check_data, check_model, check_script
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.run.terminal.screen import wants_screen, worker_screen
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.multi_worker import files_of, run_together
from raflora.cli.support.roles import settings_of
from raflora.cli.support.site_settings import moved_paths, record_settings
from raflora.common.errors import ConfigError
from raflora.common.settings import failpoints_plan
from raflora.common.system.failpoints import arm_as_planned
from raflora.common.system.memory import keep_memory_flat
from raflora.worker.agent.run import run_worker
from raflora.worker.config import WorkerConfig


async def worker(
    *,
    config: Annotated[
        tuple[Path, ...],
        Parameter(help="Settings file, or a folder of them. Repeatable. `raflora config worker` lists the keys."),
    ] = (),
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting: KEY=VALUE. Repeatable.")] = (),
    joining: JoinOptions = JoinOptions(),
) -> int:
    """Run a worker that trains on this site's data.

    With several settings files, the worker takes part in one federation per file, with GPU time-sharing. To join for
    the first time, pass `--join TOKEN --data FILE`: the worker shows the settings it inferred and writes them to a
    file. In a terminal, it shows one progress line and its result, and logs to `worker.log` in its state folder.
    """
    keep_memory_flat()  # applies only to this process; the trainer process has its own setting
    arm_as_planned(failpoints_plan())
    files = files_of(config)
    if joining != JoinOptions():
        if files:
            raise ConfigError("--config reads settings and --join writes them; pass only one of the two")
        files = (await ensure_settings(joining, set_),)
    if len(files) > 1:
        return await run_together(files, lambda file: _settings_in(file, set_))
    settings = _settings_in(files[0] if files else None, set_)
    await run_worker(settings, worker_screen(settings) if wants_screen(settings) else nullcontext())
    return ExitCode.OK


def _settings_in(file: Path | None, overrides: tuple[str, ...]) -> WorkerConfig:
    """Load and record a worker's settings. Raises ConfigError if they are invalid or name something that is missing.

    This runs before the coordinator is contacted, so that a worker that cannot load does not use up a join token.
    """
    settings = settings_of(WorkerConfig, file, overrides=overrides)
    if moved := moved_paths(settings, file):
        settings = settings_of(WorkerConfig, file, overrides=(*moved, *overrides))
    script = settings.trainer.script
    checks = (check_script(script),) if script else (check_model(settings.model), *check_data(settings.data))
    for check in checks:
        if check.verdict is Verdict.FAILED:
            raise ConfigError(f"{check.name}: {check.found}; {check.advice}")
    if not script:
        require_hub(settings.model)
    record_settings(settings, file, overrides)
    return settings
