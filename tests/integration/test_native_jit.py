"""Every kind of trainer imports torch with its Triton operators disabled, because they need a C compiler on a GPU."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raflora.worker.trainer_protocol import SOCKET_OPTION

pytestmark = [pytest.mark.search, pytest.mark.torch]

VARIABLE = "TORCH_DISABLE_NATIVE_JIT"
# torch reads the variable once, on import, so the program exits at that point and prints the value.
UNTIL_TORCH = f"""
import os, runpy, sys

def report(event, arguments):
    if event == "import" and arguments[0].partition(".")[0] == "torch":
        os.write(1, os.environ.get("{VARIABLE}", "unset").encode())
        os._exit(0)

sys.addaudithook(report)
del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__")
import torch
"""


def value_at_import(*arguments: str, descriptors: tuple[int, ...] = (), **variables: str) -> str:
    environment = {name: text for name, text in os.environ.items() if name != VARIABLE} | variables
    command = [sys.executable, "-c", UNTIL_TORCH, *arguments]
    return subprocess.check_output(command, env=environment, pass_fds=descriptors, text=True, timeout=60)


def test_the_trainer_process_disables_them(tmp_path: Path) -> None:
    assert value_at_import("raflora.worker.trainer", SOCKET_OPTION, str(tmp_path / "socket")) == "1"


def test_the_fork_server_disables_them() -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        number = listener.fileno()
        assert value_at_import("raflora.worker.trainer.fork_server", str(number), descriptors=(number,)) == "1"


def test_the_fork_server_of_a_simulation_disables_them() -> None:
    assert value_at_import("raflora.simulation.executors.preload") == "1"


def test_a_custom_script_has_them_disabled_unless_the_user_enables_them(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import torch")
    script = "raflora.worker.trainer.script", str(tmp_path / "train.py")
    assert value_at_import(*script) == "1"
    assert value_at_import(*script, TORCH_DISABLE_NATIVE_JIT="0") == "0"
