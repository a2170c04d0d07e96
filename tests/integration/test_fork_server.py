"""Processes forked by the fork server behave like directly started ones (common/system/fork_server.py)."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raflora.common.system.fork_client import READY
from raflora.common.system.fork_server import via_fork_server

SECONDS = 60
ROOT = Path(__file__).parents[2]
SERVER_PROGRAM = """
import os, signal, socket, sys, time
from raflora.common.system.fork_server import serve
from raflora.common.settings import read_at_import
environment = read_at_import()
LOADED = os.getpid()
serve(socket.socket(fileno=int(sys.argv[1])), environment)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])  # a handler would miss one just before a read
print(os.getpid() != LOADED, os.getcwd(), os.environ.get("COLOUR"), sys.argv, flush=True)
print("on stderr", file=sys.stderr)
for line in sys.stdin:
    if line.startswith("exit"):
        sys.exit(int(line.split()[1]))
    if line.startswith("die"):
        signal.sigwait([signal.SIGUSR1])
        print("heard", flush=True)
        os.kill(os.getpid(), signal.SIGSEGV)
    if line.startswith("fork") and os.fork() == 0:
        print("two", flush=True)
        time.sleep(1000)
"""
COMMAND = (sys.executable, "-c", "print('by itself')", "-m", "a.module", "an argument")


class ForkServer:
    """A fork server process and its socket."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "socket"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(self.path))
            listener.listen()
            command = (sys.executable, "-c", SERVER_PROGRAM, str(listener.fileno()))
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, pass_fds=(listener.fileno(),), cwd=ROOT, start_new_session=True
            )

    def start(self, **options: object) -> subprocess.Popen[str]:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = via_fork_server(self.path, COMMAND)
        return subprocess.Popen(command, text=True, start_new_session=True, **pipes, **options)  # type: ignore[call-overload,no-any-return]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    server = ForkServer(tmp_path_factory.mktemp("server"))
    yield server
    server.process.communicate(timeout=SECONDS)  # closes its standard input
    assert server.process.returncode == 0


def test_a_child_has_the_arguments_pipes_folder_and_environment_of_its_client(
    server: ForkServer, tmp_path: Path
) -> None:
    with server.start(cwd=tmp_path, env={**os.environ, "COLOUR": "blue"}) as process:
        said, complained = process.communicate("exit 7\n", timeout=SECONDS)
    assert said == f"True {tmp_path} blue ['a.module', 'an argument']\n"
    assert (complained, process.returncode) == ("on stderr\n", 7)


def test_signals_reach_the_child_and_its_exit_status_is_returned(server: ForkServer) -> None:
    with server.start() as process:
        assert process.stdout is not None
        process.stdout.readline()
        os.killpg(process.pid, signal.SIGUSR1)
        assert process.communicate("die\n", timeout=SECONDS)[0] == "heard\n"
    assert process.returncode == -signal.SIGSEGV


def test_a_kill_ends_the_child_and_what_it_started(server: ForkServer) -> None:
    with server.start() as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdout.readline()
        process.stdin.write("fork\n")
        process.stdin.flush()
        assert process.stdout.readline() == "two\n"
        os.killpg(process.pid, signal.SIGKILL)
        assert process.stdout.read() == ""  # returns once no process holds the pipe
    assert process.returncode == -signal.SIGKILL


def test_a_client_that_disconnects_before_its_request_does_no_harm(server: ForkServer) -> None:
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(str(server.path))
        assert line.recv(1) == READY
    with server.start() as process:
        process.communicate("exit 3\n", timeout=SECONDS)
    assert process.returncode == 3


def test_a_process_with_different_library_variables_starts_directly(server: ForkServer) -> None:
    with server.start(env={**os.environ, "HF_HUB_OFFLINE": "only here"}) as process:
        assert process.communicate(timeout=SECONDS) == ("by itself\n", "")


def test_without_a_fork_server_a_process_starts_directly(tmp_path: Path) -> None:
    command = via_fork_server(tmp_path / "nobody", COMMAND)
    assert subprocess.run(command, capture_output=True, timeout=SECONDS, check=True).stdout == b"by itself\n"
    assert via_fork_server(None, COMMAND) == COMMAND


@pytest.mark.parametrize("is_killed", [False, True])
def test_no_child_outlives_the_fork_server(tmp_path: Path, is_killed: bool) -> None:
    server = ForkServer(tmp_path)
    with server.start() as process:
        assert process.stdout is not None
        process.stdout.readline()
        if is_killed:
            server.process.kill()
        server.process.communicate(timeout=SECONDS)
        assert process.stdout.read() == ""
    assert process.returncode == -signal.SIGKILL
