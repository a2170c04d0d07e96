"""`raflora doctor`: check everything that can prevent a worker or coordinator from working, and name the cause."""

import asyncio
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from rich.table import Table
from rich.text import Text

from raflora.cli.diagnosis.checks import Check, Verdict, as_json, failed, ok, warning, worst
from raflora.cli.diagnosis.coordinator import check_coordinator
from raflora.cli.diagnosis.hub import check_hub
from raflora.cli.diagnosis.machine import (
    check_data,
    check_device,
    check_disk,
    check_gpu_sharing,
    check_group,
    check_model,
    check_private,
    check_script,
    check_versions,
)
from raflora.cli.diagnosis.network import (
    Target,
    check_certificate_files,
    check_connections,
    check_identity,
    check_join_token,
    check_store,
    is_human_identity,
)
from raflora.cli.diagnosis.self_test import run_self_test
from raflora.cli.joining.data_findings import show_data
from raflora.cli.joining.worker_settings import Teaches
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.formatting import split_labels
from raflora.cli.support.multi_worker import files_of
from raflora.cli.support.output import Format, open_table, print_screen
from raflora.cli.support.roles import YOUR_SCRIPT, Role, role_of, site_settings_of
from raflora.common.errors import BadJoinToken, ConfigError
from raflora.common.settings import load_settings
from raflora.common.tasks import task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.tasks import labels_error
from raflora.worker.agent.auth.certificates import identity_in, join_token_of, pem_of
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import ModelRequest
from raflora.worker.agent.transport.address import tls_of
from raflora.worker.config import CUSTOM, WorkerConfig
from raflora.worker.data.columns.checks import CAUSAL_LM, TEXTS
from raflora.worker.policy_config import KNOWN_TASKS

_COLORS = {Verdict.OK: "green", Verdict.WARNING: "yellow", Verdict.FAILED: "bold red"}


@Parameter(name="*")
@dataclass(frozen=True)
class DataOptions:
    """Options for checking data before a site has a token."""

    data: Path | None = None
    """Instead, show what joining would show of this file, folder or pattern. It needs no token or coordinator."""
    model: str = ""
    """With --data: the federation's base model, as a folder or Hub ID."""
    task: str = ""
    """With --data: the federation's task. Default: sequence-classification with --labels, otherwise causal-lm."""
    labels: tuple[str, ...] = ()
    """With --data: the federation's model.labels, such as no,yes."""
    teaches: Teaches = None


async def doctor(
    *,
    config: Annotated[
        Path | None, Parameter(help="A worker or coordinator settings file, or a folder of such files.")
    ] = None,
    role: Annotated[Role | None, Parameter(help="The role of the settings. Default: detected from the file.")] = None,
    set_: Annotated[tuple[str, ...], Parameter(name="--set", help="Override a setting as KEY=VALUE. Repeatable.")] = (),
    self_test: Annotated[
        bool,
        Parameter(negative="", help="Instead, train tiny models on this machine's device and compare with the CPU."),
    ] = False,
    device: Annotated[
        str | None, Parameter(help="The device for --self-test. Default: model.device of --config, or auto.")
    ] = None,
    checked: DataOptions = DataOptions(),
    format: Format = "table",
    connection: Connection = Connection(),
) -> int:
    """Diagnose setup and connection problems.

    Checks versions, settings, address, proxy, DNS, TCP, TLS, identity, clock, disk, model, data and GPU, without
    changing anything. With --config, it checks that worker or coordinator on this machine. Otherwise, it checks the
    connection to the coordinator given by the flags. Failed checks include advice, and make the exit code 1.
    Data that joining would refuse makes it 2.

    --self-test needs no coordinator and downloads nothing. Paste its report into a bug report about a GPU.
    """
    if checked != DataOptions():
        if config is not None or self_test or format != "table":
            raise ConfigError(
                "--data cannot be combined with --config, --self-test or --format; use --set for settings"
            )
        await _check_data(checked, set_)
        return ExitCode.OK
    if self_test:
        if device is None and (config is not None or set_):
            device = site_settings_of(config, set_).model.device
        return _report(await asyncio.to_thread(lambda: list(run_self_test(device or "auto"))), format)
    if device is not None:
        raise ConfigError("--device belongs to --self-test; otherwise use --set model.device=DEVICE")
    files = files_of([config]) if config is not None and config.is_dir() else (config,)
    checks = [check for file in files for check in await _checks(file, role, set_, connection)]
    return _report(checks, format)


async def _check_data(checked: DataOptions, set_: tuple[str, ...]) -> None:
    if checked.data is None or not checked.model:
        raise ConfigError("--data FILE and --model MODEL must be used together")
    labels = split_labels(checked.labels)
    task = checked.task or (TEXTS if labels else CAUSAL_LM)
    if task not in (known := [name for name in KNOWN_TASKS if name != CUSTOM]):
        raise ConfigError(f"--task {task}: expected one of {', '.join(known)}")
    if problem := labels_error(task, labels):
        raise ConfigError(f"--{problem}")
    is_chat = task_spec(task).is_language_model  # as `raflora init` writes it
    model = ModelRequest(
        checked.model, "", task, labels, ("all-linear",), (), global_rank=1, seed=0, prefers_chat=is_chat
    )
    teaches = (f"data.teaches={checked.teaches}",) if checked.teaches else ()
    await show_data(checked.data, model, (*teaches, *set_))


def _report(checks: list[Check], format: Format) -> int:
    if format == "json":
        print(json.dumps(as_json(checks), indent=2))
    else:
        print_screen(_screen(checks))
    return ExitCode.FAILED if worst(checks) is Verdict.FAILED else ExitCode.OK


async def _checks(
    config: Path | None, role: Role | None, overrides: tuple[str, ...], connection: Connection
) -> list[Check]:
    if config is None and role is None:
        return [*check_versions(), *await _observer(connection)]
    if replace(connection, timeout_seconds=Connection().timeout_seconds) != Connection():
        raise ConfigError("the settings define the connection; omit --coordinator, --identity and the TLS flags")
    try:
        role = role or role_of(config)
        settings = _settings(role, config, overrides)
    except ConfigError as error:
        return [failed("settings", str(error), _advice(config))]
    checks = [ok("settings", f"{config or 'the environment'}: {role} settings"), *check_versions(role)]
    if isinstance(settings, WorkerConfig):
        return checks + await _worker(settings, connection.timeout_seconds)
    return checks + await asyncio.to_thread(list, check_coordinator(settings, time.time()))


def _advice(config: Path | None) -> str:
    if config is not None and not config.exists():
        return "pass the settings file with --config"
    return "`raflora config worker --all` and `raflora config coordinator --all` list all settings"


def _settings(role: Role, config: Path | None, overrides: tuple[str, ...]) -> WorkerConfig | CoordinatorConfig:
    """Load the settings as the worker or coordinator would. Raises ConfigError if they are invalid."""
    if role == "coordinator":
        return load_settings(CoordinatorConfig, config, overrides=overrides)
    set_up_logs("text", "error")  # loading a policy file logs a message that does not belong in the report
    return with_policy_file(site_settings_of(config, overrides))


async def _observer(connection: Connection) -> list[Check]:
    """Run the checks that need only the connection flags."""
    try:
        identity = connection.shown_identity
        tls = connection.tls
        address = connection.address
    except ConfigError as error:
        return [failed("settings", str(error))]
    checks: list[Check] = []
    if identity is not None:
        checks += check_identity(identity, time.time())
    elif tls is not None:
        checks += check_certificate_files(tls, time.time())
    is_observer = identity is not None and is_human_identity(identity)
    return checks + await check_connections(Target(address, tls, connection.timeout_seconds, looks_on=is_observer))


async def _worker(config: WorkerConfig, timeout_seconds: float) -> list[Check]:
    checks, target = _credentials(config, timeout_seconds)
    if target is not None:
        checks += await check_connections(replace(target, site=config))
    if config.coordinator.store:
        checks.append(await asyncio.to_thread(check_store, config.coordinator.store))
    checks += await asyncio.to_thread(list, _site(config))
    return checks + await check_gpu_sharing(config)


def _credentials(config: WorkerConfig, timeout_seconds: float) -> tuple[list[Check], Target | None]:
    """Check the worker's credentials. Also return its connection target, or None if the credentials are unusable."""
    where = config.coordinator
    now = time.time()
    folder = identity_in(config.state_dir)
    if where.tls is None and not where.insecure and folder.is_complete:
        address = where.address if "address" in where.model_fields_set else folder.address or where.address
        return list(check_identity(folder, now)), Target(address, folder.tls, timeout_seconds)
    try:
        token = join_token_of(where)
    except (BadJoinToken, ConfigError) as error:
        advice = "copy the whole line again, or ask the operator for a new one"
        return [failed("join token", str(error), advice)], None
    if token is not None and (where.tls is not None or where.insecure):
        other = "[coordinator.tls]" if where.tls is not None else "insecure = true"
        return [failed("identity", f"a join token and {other} contradict each other", "remove one of them")], None
    if token is not None:
        address = where.address if "address" in where.model_fields_set else token.address or where.address
        checks = [check_join_token(token, now), ok("identity", "none yet; the worker will enroll with the join token")]
        if where.join_token_file is not None:
            checks += check_private("join token", {"the token": where.join_token_file}, warning)
        return checks, Target(address, pem_of(token), timeout_seconds, is_join_token=True)
    try:
        tls = tls_of(where)
    except ConfigError as error:
        return [failed("identity", str(error))], None
    target = Target(where.address, tls, timeout_seconds)
    if tls is not None:
        return list(check_certificate_files(tls, now)), target
    if where.insecure:
        advice = "use this only inside a private network or a tunnel"
        return [warning("identity", "none: insecure = true, so all traffic is sent without TLS", advice)], target
    return [ok("identity", "none: the coordinator is on this machine, without TLS")], target


def _site(config: WorkerConfig) -> Iterator[Check]:
    yield from check_disk("state_dir", config.state_dir)
    if config.trainer.script == YOUR_SCRIPT:
        yield ok(
            "script",
            "no [model] and [data]: fine for a script that calls raflora.federate, but `raflora worker` needs both",
        )
        return
    if config.trainer.script:
        yield check_script(config.trainer.script)
        return
    yield check_model(config.model)
    yield from check_hub(config.model)
    yield from check_data(config.data, config.state_dir)
    yield check_device(config.model)
    if config.launch.is_group or config.launch.shard_base:
        yield check_group(config)


def _screen(checks: list[Check]) -> Table:
    table = open_table(shows_header=False)
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for check in checks:
        details = Text(check.found)
        if check.advice:
            details.append(f"\n-> {check.advice}", style="bold")
        table.add_row(Text(str(check.verdict), style=_COLORS[check.verdict]), Text(check.name), details)
    return table
