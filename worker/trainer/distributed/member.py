"""The main loop of one process in a group: process 0 talks to the agent over a socket and forwards its requests.

This is the multi-process counterpart of the loop in worker/trainer/process.py. A process exits when the agent, the
launcher or process 0 exits.
"""

import os
import socket
import sys
import threading
from collections.abc import Callable

from raflora.common.errors import RafloraError
from raflora.common.settings import LaunchContext, take_launch
from raflora.worker.trainer.distributed.group import Group, join_group
from raflora.worker.trainer.progress import read_requests
from raflora.worker.trainer_protocol import MAX_LINE_BYTES, Answer, Failed, to_line

_EXIT_DELAY_SECONDS = 5.0  # delay before exiting, so that process 0 can report the cause before the launcher kills it

Say = Callable[[Answer], None]
Work = Callable[[bytes], Answer]
Worker = Callable[[Say, threading.Event, Group], Work]


def serve(socket_path: str, worker: Worker) -> int:
    """Serve requests until the group exits, and return the exit status. `worker` creates the request handler."""
    launched = take_launch()
    stopping = threading.Event()
    if launched.rank == 0:
        with socket.socket(socket.AF_UNIX) as agent:
            agent.connect(socket_path)
            return _serve_rank_zero(agent, launched, worker, stopping)
    try:
        group, watch = join_group(launched, stopping)
    except RafloraError as error:
        print(f"trainer: process {launched.rank}: {error}", file=sys.stderr)
        threading.Event().wait(_EXIT_DELAY_SECONDS)
        return 1
    threading.Thread(target=watch.listen, daemon=True).start()
    work = worker(lambda _: None, stopping, group)  # only process 0 reports progress
    while True:
        line = group.next_request()
        watch.began()
        answer = group.conclude(work(line))
        if isinstance(answer, Failed) and answer.fatal:
            group.give_up(answer)
            threading.Event().wait(_EXIT_DELAY_SECONDS)
            return 1


def _serve_rank_zero(agent: socket.socket, launched: LaunchContext, worker: Worker, stopping: threading.Event) -> int:
    lines = agent.makefile("rb")
    send_lock = threading.Lock()

    def say(answer: Answer) -> None:
        try:
            with send_lock:
                agent.sendall(to_line(answer))
        except OSError:
            os._exit(1)  # a nonzero status makes the launcher stop the other processes

    try:
        group, watch = join_group(launched, stopping)
    except RafloraError as error:
        lines.readline(MAX_LINE_BYTES + 1)
        say(Failed(error.reason, str(error), fatal=True))
        return 1
    requests = read_requests(lines, stopping, exit_status=1, on_stop=watch.say)
    threading.Thread(target=watch.await_end, args=(say,), daemon=True).start()
    work = worker(say, stopping, group)
    while True:
        line = requests.get()
        group.hand_out(line)
        answer = _concluded(group, work(line))
        say(answer)
        if isinstance(answer, Failed) and answer.fatal:
            return 1


def _concluded(group: Group, answer: Answer) -> Answer:
    try:
        return group.conclude(answer)
    except RafloraError as error:
        return Failed(error.reason, str(error), fatal=True)
