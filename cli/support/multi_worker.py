"""`raflora worker` with several settings files: one service that runs a worker for each of the site's federations.

The workers share a process and a log, but fail independently: an error in one does not stop the others.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import structlog

from raflora.cli.support.errors import ExitCode, error_message, exit_code_of
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.system.processes import on_sigterm
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.privacy.ledger import FILE as LEDGER
from raflora.worker.agent.privacy.shared_ledger import data_path, is_same_ledger, separate_budgets
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

FIRST_PAUSE_SECONDS = 30.0  # delay before a failed worker restarts; doubles after each failure
LONGEST_PAUSE_SECONDS = 600.0
_FINAL = (ExitCode.USAGE, ExitCode.REFUSED)  # failures that a retry cannot fix
_STAYS = "this worker stays down until the service is started again; the others go on"

log = structlog.get_logger()


def files_of(named: Sequence[Path]) -> tuple[Path, ...]:
    """Return the settings files, expanding each folder. Raises ConfigError if a folder contains none."""
    found: list[Path] = []
    for path in named:
        inside = sorted(path.glob("*.toml")) if path.is_dir() else [path]
        if not inside:
            raise ConfigError(f"{path.absolute()}: contains no settings; expected one .toml file per worker")
        found += inside
    return tuple(found)


async def run_together(files: Sequence[Path], settings_in: Callable[[Path], WorkerConfig]) -> ExitCode:
    """Run one worker per file until all have exited or SIGTERM arrives. Return the first failure's exit code.

    Raises ConfigError if no file is valid, or if two workers conflict.
    """
    workers, wrong = _settings_of_all(files, settings_in)
    if not workers:
        raise ConfigError("\n".join(f"{file}: {error}" for file, error in wrong.items()))
    _check_no_conflicts(workers)
    first = next(iter(workers.values()))
    set_up_logs(first.log_format, first.log_level)
    workers = _with_shared_ledgers(workers)
    for file, error in wrong.items():
        log.error(f"{error}; {_STAYS}", settings=str(file))
    running = [asyncio.create_task(_run_with_restarts(file, config)) for file, config in workers.items()]

    def end() -> None:
        for task in running:
            task.cancel()

    with on_sigterm(end):
        try:
            await asyncio.wait(running)
        except asyncio.CancelledError:  # Ctrl-C
            end()
            await asyncio.wait(running)
            raise
    failed = [code for task in running if not task.cancelled() and (code := task.result())]
    return ExitCode.USAGE if wrong else next(iter(failed), ExitCode.OK)


def _settings_of_all(
    files: Sequence[Path], settings_in: Callable[[Path], WorkerConfig]
) -> tuple[Mapping[Path, WorkerConfig], Mapping[Path, ConfigError]]:
    """Return the valid settings and the errors of the invalid ones, each by file."""
    workers = {}
    wrong = {}
    for file in files:
        try:
            workers[file] = settings_in(file)
        except ConfigError as error:
            wrong[file] = error
    return workers, wrong


def _check_no_conflicts(workers: Mapping[Path, WorkerConfig]) -> None:
    """Raise ConfigError, naming both files, if two workers would use the same folder or port."""
    seen: dict[tuple[str, str], Path] = {}
    for file, config in workers.items():
        port = config.metrics.listen.rpartition(":")[2].lstrip("0")
        for key, value in (("state_dir", str(config.state_dir.resolve())), ("port of metrics.listen", port)):
            other = seen.setdefault((key, value), file) if value else file
            if other != file:
                raise ConfigError(f"{other} and {file} have the same {key}, {value}; give each worker its own")


def _with_shared_ledgers(workers: Mapping[Path, WorkerConfig]) -> Mapping[Path, WorkerConfig]:
    """Give the workers that have the same data one ledger. Raises ConfigError if two have one already."""
    found = dict(workers)
    first: dict[str, Path] = {}
    for file, config in sorted(workers.items(), key=lambda item: not (item[1].state_dir / LEDGER).exists()):
        if config.privacy_ledger is not None or not (data := _data_under_budget(config)):
            continue
        own = config.state_dir.absolute() / LEDGER
        shared = first.setdefault(data, own)
        if shared != own and not own.exists():
            shared.parent.mkdir(parents=True, exist_ok=True)
            found[file] = config.model_copy(update={"privacy_ledger": shared})
            log.info("one privacy budget spans the federations with this data", settings=str(file), ledger=str(shared))
        elif not is_same_ledger(own.parent, shared.parent):
            raise separate_budgets(shared, str(file))
    return found


def _data_under_budget(config: WorkerConfig) -> str:
    try:
        return data_path(with_policy_file(config))
    except ConfigError:  # the worker reports it when it starts
        return ""


async def _run_with_restarts(file: Path, config: WorkerConfig) -> ExitCode:
    """Run one worker, restart it after transient failures, and return its exit code."""
    structlog.contextvars.bind_contextvars(settings=str(file))
    pause_seconds = FIRST_PAUSE_SECONDS
    while True:
        try:
            with lock_state_dir(config.state_dir):
                await work(config, is_from_file=True)
            return ExitCode.OK
        except RafloraError as error:
            if exit_code_of(error) in _FINAL:
                log.error(f"{error_message(error)}; {_STAYS}")
                return exit_code_of(error)
            why = error_message(error)
        except Exception as error:
            # A bug or a full disk in one worker must not stop the others.
            log.exception("unexpected")
            why = type(error).__name__
        log.error(f"{why}; this worker is started again", in_seconds=pause_seconds)
        await asyncio.sleep(pause_seconds)
        pause_seconds = min(LONGEST_PAUSE_SECONDS, 2 * pause_seconds)
