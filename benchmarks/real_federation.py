"""A federation as its users run it: `raflora init`, a coordinator and a worker per site, each a process."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from socket import socket
from typing import Any

from raflora.common.settings import environment_with

_RAFLORA = (sys.executable, "-m", "raflora")


@dataclass(frozen=True)
class Site:
    """What a site brings."""

    name: str
    records: Sequence[Mapping[str, Any]]
    rank: int


def run_federation(folder: Path, sites: Sequence[Site], init: Sequence[str]) -> None:
    """Run it to its end. Each site's state and log are in `folder`, under its name."""
    folder.mkdir(parents=True)
    with socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    _call(folder, "init", "fed", "--name", "localhost", "--port", str(port), *init)
    for site in sites:
        (folder / f"{site.name}.jsonl").write_text("".join(json.dumps(record) + "\n" for record in site.records))
        _call(folder, "site", "add", site.name, "--folder", "fed", "--out", f"{site.name}.token")
    with ExitStack() as stack:
        _started(stack, folder, "coordinator", "coordinator", "--config", "fed/federation.toml")
        workers = {site.name: _started(stack, folder, site.name, *_joining(site)) for site in sites}
        for name, worker in workers.items():
            if worker.wait():
                raise SystemExit(f"{name} has failed; see {folder / name}.log")


def _joining(site: Site) -> list[str]:
    return ["worker", "--join", f"{site.name}.token", "--data", f"{site.name}.jsonl", "--rank", str(site.rank), "--yes"]


def _call(folder: Path, *arguments: str) -> None:
    subprocess.run([*_RAFLORA, *arguments], cwd=folder, check=True, stdout=subprocess.DEVNULL)


def _started(stack: ExitStack, folder: Path, name: str, *arguments: str) -> subprocess.Popen[bytes]:
    log = stack.enter_context((folder / f"{name}.log").open("wb"))
    environment = environment_with(OMP_NUM_THREADS="1")  # the sites share this machine's cores
    process = subprocess.Popen([*_RAFLORA, *arguments], cwd=folder, stdout=log, stderr=log, env=environment)
    stack.callback(process.wait)
    stack.callback(process.terminate)
    return process
