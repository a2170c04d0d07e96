"""Commands as their users run them, each a process, with what they cost: `raflora init`, a coordinator and workers."""

import json
import os
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from socket import socket
from typing import Any

import tomlkit

from raflora.common.settings import environment_with

RAFLORA = (sys.executable, "-m", "raflora")


@dataclass(frozen=True)
class Site:
    """What a site brings."""

    name: str
    records: Sequence[Mapping[str, Any]]
    rank: int
    settings: Sequence[str] = ()  # for its worker's `--set`


@dataclass(frozen=True)
class Cost:
    """What a process has used, with those that it started."""

    seconds: float  # of CPU time
    peak_gb: float  # of the largest process


def run_federation(
    folder: Path, sites: Sequence[Site], init: Sequence[str], sections: Mapping[str, Any] | None = None
) -> dict[str, Cost]:
    """Run it to its end, and return the cost of `init` and of each site. A site's state and log are under its name.

    `sections` take the place of those that `init` has written.
    """
    folder.mkdir(parents=True)
    with socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    costs = {"init": run(folder, "init", [*RAFLORA, "init", "fed", "--name", "localhost", "--port", str(port), *init])}
    if sections:
        file = folder / "fed/federation.toml"
        file.write_text(tomlkit.dumps({**tomllib.loads(file.read_text()), **sections}))
    for site in sites:
        write_records(folder / f"{site.name}.jsonl", site.records)
        run(folder, "add", [*RAFLORA, "site", "add", site.name, "--folder", "fed", "--out", f"{site.name}.token"])
    with ExitStack() as stack:
        _started(stack, folder, "coordinator", [*RAFLORA, "coordinator", "--config", "fed/federation.toml"])
        workers = {site.name: _started(stack, folder, site.name, _joining(site)) for site in sites}
        return costs | {name: _finished(worker, folder / f"{name}.log") for name, worker in workers.items()}


def run(folder: Path, name: str, command: Sequence[str], typed: str = "") -> Cost:
    """Run a command in the folder, with its output in NAME.log."""
    with ExitStack() as stack:
        return _finished(_started(stack, folder, name, command, typed), folder / f"{name}.log")


def write_records(path: Path, records: Iterable[Mapping[str, Any]]) -> None:
    """Write a JSON Lines file."""
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def _joining(site: Site) -> list[str]:
    files = ["--join", f"{site.name}.token", "--data", f"{site.name}.jsonl"]
    return [*RAFLORA, "worker", *files, "--rank", str(site.rank), "--yes", *(f"--set={each}" for each in site.settings)]


def _started(
    stack: ExitStack, folder: Path, name: str, command: Sequence[str], typed: str = ""
) -> subprocess.Popen[bytes]:
    log = stack.enter_context((folder / f"{name}.log").open("wb"))
    environment = environment_with(OMP_NUM_THREADS="1")  # the sites share this machine's cores
    process = subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=log, stderr=log, env=environment)
    stack.callback(process.wait)
    stack.callback(process.terminate)
    assert process.stdin is not None
    with process.stdin:
        process.stdin.write(typed.encode())
    return process


def _finished(process: subprocess.Popen[bytes], log: Path) -> Cost:
    _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"a command has failed; see {log}")
    return Cost(round(usage.ru_utime + usage.ru_stime, 2), round(usage.ru_maxrss * 1024 / 1e9, 2))
