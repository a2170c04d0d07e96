"""A real secure federation, as the site of the lowest rank sees it in a terminal and the operator in the status."""

import asyncio
import json
import os
import pty
import re
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from chat_base import chat_of, save_chat_base
from coordinators import serving
from gguf_servers import free_port
from trainer_fork_server import without_torch

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
SETTINGS = ("rounds.num_rounds=2", "adapter.global_rank=8", "evaluation.scored_answers=0")
STEPS = ("training.local_steps=4", "training.batch_size=4")
OPERATOR = "--identity=fed/operator"


def in_terminal(typed: bytes, *arguments: str) -> str:
    """Run a command in a terminal of 100 columns, and return all that it wrote."""
    master, terminal = pty.openpty()
    command = [*without_torch("raflora.cli.main"), *arguments]
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
    written = b""
    with subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment) as process:
        os.close(terminal)
        with os.fdopen(master, "r+b", buffering=0) as screen, suppress(OSError):  # Linux ends a terminal with EIO
            while data := screen.read(1 << 16):
                written += data
                if written.endswith(b"[y/N] "):
                    answer, _, typed = typed.partition(b"\n")
                    screen.write(answer + b"\n")
    assert process.returncode == 0, written.decode()
    return written.decode()


def remaining(written: str) -> str:
    """Return what stays on the screen, where each line replaces the erased ones before it."""
    lines = (line.rpartition("\x1b[2K")[2] for line in written.split("\r\n"))
    return re.sub(r"\x1b\[[\d;?]*\w|\r", "", "\n".join(lines))


async def test_a_site_sees_one_screen_one_line_and_a_table(tmp_path, monkeypatch, capsys) -> None:
    async def run(*arguments: str) -> str:
        capsys.readouterr()
        assert await asyncio.to_thread(main, list(arguments)) == 0
        return " ".join(capsys.readouterr().out.split())

    monkeypatch.chdir(tmp_path)
    base = str(save_chat_base(tmp_path / "base"))
    await run("init", "fed", "--model", base, "--name=localhost", f"--port={free_port()}", "--secure-aggregation")
    for name in ("small", "b", "c"):
        chats = (chat_of(f"secret {name} {number}", "ok") for number in range(60))
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
        await run("site", "add", name, "--folder=fed", f"--out={name}.token")
    config = settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=(*SETTINGS, *STEPS))
    async with serving(config), asyncio.TaskGroup() as workers:
        for name in "bc":
            joining = JoinOptions(f"{name}.token", Path(f"{name}.jsonl"), base, rank=8, yes=True)
            file = await ensure_settings(joining, ('home="off"', "compared_prompts=0"))
            others = workers.create_task(work(settings_of(WorkerConfig, file)))
        options = (
            "--data=small.jsonl",
            f"--model={base}",
            "--rank=2",
            "--set=compared_prompts=0",
            "--set=data.holdout=0.4",
        )
        written = await asyncio.to_thread(in_terminal, b"?\ny\ny\n", "worker", "--join=small.token", *options)
        await others
        status, clients = await run("status", OPERATOR), await run("clients", OPERATOR)

    short, full, rest = remaining(written).split("Join with these settings?")
    assert len(short.splitlines()) <= 24
    assert len(short.split()) < 0.4 * len(full.split())
    assert short.count(" ! ") == full.count(" ! ") > 0
    consent = await run("privacy", "small", "--more")
    assert " ".join(full[full.index("uploads  ") :].split()) in consent
    assert "the gain over local-only training" in consent

    assert "round 2 of 2: " in written
    assert "writing conversations for replay" in written
    assert "personalizing: " in written
    assert "submitted" not in written
    assert rest.count("small/worker.log") == rest.count("! this site holds the federation's rank down") == 1
    assert re.search(r"(?m)^Personalized adapter +[\d.]+ % +[\d.]+", rest)
    log = (tmp_path / "small/worker.log").read_text()
    assert "submitted" in log
    assert "role=trainer" in log
    assert "secret small" not in log + consent

    assert "global rank 8, trained at rank 2" in status
    assert "limits training to rank 2, the rank of small;" in status
    assert re.search(r"Gain over local-only training: .* small .*│.* What protects it", status)
    assert " b 2 8 " in clients
