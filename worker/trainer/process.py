"""The trainer process, which keeps the base model loaded across rounds and serves one agent request at a time.

    python -m raflora.worker.trainer

Requests arrive as lines on standard input, and answers are written as lines to the original standard output. Anything
that libraries print goes to standard error. The process never imports grpc and sends no task data over the network.
It abandons a task at the next step after a Stop, and exits immediately when its input closes, which means that the
agent has exited.
"""

import gc
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, BinaryIO, NoReturn

from pydantic import ValidationError

from raflora.common.errors import ConfigError, InvalidRequest, RafloraError
from raflora.common.reports.sums import LEAKAGE
from raflora.common.settings import configure_cpu_kernels, disable_native_jit
from raflora.common.system.memory import keep_freed_tensors, paused_collection
from raflora.common.system.resource_limits import host_memory_bytes, usable_cores
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.adapter_files.peft_format import with_chat_template
from raflora.worker.config import WorkerConfig, client_id_of
from raflora.worker.trainer.handlers.link import AgentLink
from raflora.worker.trainer.hub_code import refuse_hub_code
from raflora.worker.trainer.out_of_memory import free_memory, is_out_of_memory
from raflora.worker.trainer.progress import Progress, SendAnswer, memory_bytes, read_requests
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import (
    SOCKET_OPTION,
    Answer,
    AskIdentifiers,
    CheckFacts,
    CheckRetention,
    Collect,
    Compare,
    DryRun,
    DryRunDone,
    Evaluate,
    Failed,
    Load,
    Loaded,
    Preview,
    Previewed,
    Request,
    ScoreAnswers,
    Train,
    request_from_line,
    to_line,
)

if TYPE_CHECKING:
    from raflora.worker.trainer.distributed.group import Group
    from raflora.worker.trainer.handlers.session import Session
    from raflora.worker.trainer.probed_model import ProbedModel


def run() -> NoReturn:
    """Run the trainer and exit the process."""
    status = main()
    sys.stderr.flush()
    # Not sys.exit: it would wait for the stdin lock, which the reader thread holds.
    os._exit(status)


def main() -> int:
    """Serve requests until the input closes. Return exit status 1 after an unexpected error."""
    # Ctrl-C in a terminal reaches the whole process group; the agent decides when its trainer exits.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    configure_cpu_kernels()
    disable_native_jit()
    refuse_hub_code()
    if SOCKET_OPTION in sys.argv[:-1]:
        from raflora.worker.trainer.distributed.member import serve  # noqa: PLC0415 # imports torch, needed early only in a group

        return serve(sys.argv[-1], lambda say, stopping, group: _Trainer(say, stopping, group).answer)
    answers = _keep_stdout_for_answers()
    stopping = threading.Event()
    requests = read_requests(sys.stdin.buffer, stopping, exit_status=0)

    def say(answer: Answer) -> None:
        try:
            answers.write(to_line(answer))
        except BrokenPipeError:
            os._exit(0)

    trainer = _Trainer(say, stopping)
    while True:
        answer = trainer.answer(requests.get())
        say(answer)
        if isinstance(answer, Failed) and answer.fatal:
            return 1


class _Trainer:
    """The request handler, which processes one request at a time."""

    def __init__(self, say: SendAnswer, stopping: threading.Event, group: Group | None = None) -> None:
        self._link = AgentLink(say, stopping, group)
        self._session: Session | None = None
        self._probed: ProbedModel | None = None

    def answer(self, line: bytes) -> Answer:
        """Handle a request and return its final answer, or Failed on any error. Progress is reported meanwhile."""
        try:
            return self._link.together(partial(self._do, request_from_line(line)))
        except RafloraError as error:
            # A broken process group is fatal: this process cannot continue without the others.
            return Failed(error.reason, str(error), fatal=getattr(error, "is_the_end", False))
        except Exception as error:
            if not is_out_of_memory(error):
                traceback.print_exc()
                # Report only the type: the text of an unexpected error may quote a file, a path or a record.
                return Failed("trainer_died", f"{type(error).__name__}; the worker's log says more", fatal=True)
            print(f"{type(error).__name__}: {error}".partition("\n")[0], file=sys.stderr)
            failed = Failed(
                "out_of_memory", f"{type(error).__name__}; a smaller batch_size or rank may help, the log says more"
            )
        # Free memory outside the except block: the exception's frames keep the tensors alive.
        free_memory()
        return failed

    def _do(self, request: Request) -> Answer:
        match request:
            case Load():
                return self._load(request)
            case Preview():
                return self._preview(request)
            case DryRun():
                return self._dry_run(request)
        if self._session is None:
            raise InvalidRequest(f"trainer: {type(request).__name__} before Load")
        return _handler_of(request)(self._session, request)

    def _load(self, request: Load) -> Loaded:
        config = self._reset(request.config_json, request.federation)
        from raflora.worker.trainer.handlers.loading import load  # noqa: PLC0415 # slow imports wait until the protocol is up

        keep_freed_tensors()  # not for a dry run, which measures the memory that a step needs
        self._session, loaded = load(config, request, self._link)
        return loaded

    def _preview(self, request: Preview) -> Previewed:
        config = self._reset(request.config_json)
        from raflora.worker.trainer.measuring.data_preview import answer_preview  # noqa: PLC0415
        from raflora.worker.trainer.model.base_model import resolve_folder  # noqa: PLC0415

        with TemporaryDirectory() as scratch:
            if template := request.order.chat_template:
                folder = with_chat_template(resolve_folder(config.model), template, Path(scratch))
                config = config.model_copy(update={"model": config.model.model_copy(update={"path": str(folder)})})
            return answer_preview(config, request)

    def _reset(self, config_json: str, federation: str = "") -> WorkerConfig:
        """Release the loaded model and data, and apply these settings."""
        if self._session is not None:
            gc.unfreeze()  # otherwise only a fork server's imports are frozen, and scanning them copies its memory
        self._session = self._probed = None
        if self._link.group is not None:
            self._link.group.accompany = None  # this closure references the model
        free_memory()
        config = _config_from(config_json)
        set_up_logs(config.log_format, config.log_level, **log_context(config, federation))
        _set_up_libraries(config)
        return config

    def _dry_run(self, request: DryRun) -> DryRunDone:
        if self._probed is None:
            self._reset(request.config_json)
        with paused_collection():
            from raflora.worker.trainer.accelerator import usable_bytes  # noqa: PLC0415
            from raflora.worker.trainer.dry_run import measure  # noqa: PLC0415
            from raflora.worker.trainer.probed_model import ProbedModel  # noqa: PLC0415
        if self._probed is None:
            gc.freeze()  # every measurement collects garbage, which need not scan the libraries
            self._probed = ProbedModel()
        setup = self._probed.setup_for(_config_from(request.config_json), request.order)
        step = measure(setup, request, Progress(self._link.say, "measuring", self._link.stopping))
        return DryRunDone(
            peak_bytes=step.peak_bytes,
            seconds_per_step=step.seconds,
            base_model_digest=setup.model.base_model_digest,
            largest_rank=setup.model.spec.largest_rank,
            device=str(setup.model.device),
            memory_bytes=memory_bytes(setup.model.device),
            per_rank=setup.model.spec.per_rank,
            host_bytes=step.host_bytes,
            host_memory_bytes=host_memory_bytes(),
            usable_bytes=usable_bytes(setup.model.device) or 0,
            example_bytes=step.example_bytes,
        )


def _handler_of(request: Request) -> Callable[[Session, Any], Answer]:
    """Return the function that answers a request on the loaded model. Raises InvalidRequest."""
    from raflora.worker.trainer.handlers import collecting, evaluating, training  # noqa: PLC0415

    if isinstance(request, Collect):
        by_query = {"": collecting.collect_head, LEAKAGE: collecting.collect_leakage}
        return by_query.get(request.query, collecting.collect_sum)
    handlers: dict[type, Callable[[Session, Any], Answer]] = {
        Train: training.train_update,
        Evaluate: evaluating.evaluate,
        ScoreAnswers: evaluating.score_answers,
        CheckFacts: evaluating.count_facts,
        CheckRetention: evaluating.check_retention,
        Compare: evaluating.compare,
        AskIdentifiers: collecting.ask_identifiers,
    }
    if type(request) not in handlers:
        raise InvalidRequest(f"trainer: {type(request).__name__} is not a standalone request")
    return handlers[type(request)]


def log_context(config: WorkerConfig, federation: str) -> dict[str, str]:
    """Return the fields added to every line of the trainer's log, which match the agent's."""
    named = {"federation": federation} if federation else {}
    return {"role": "trainer", "client": client_id_of(config.name), **named}


def _keep_stdout_for_answers() -> BinaryIO:
    answers = os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(2, 1)
    return answers


def _config_from(text: str) -> WorkerConfig:
    try:
        return WorkerConfig.model_validate_json(text)
    except ValidationError as error:
        raise ConfigError(f"trainer: the worker's settings cannot be read: {error}") from None


@paused_collection()
def _set_up_libraries(config: WorkerConfig) -> None:
    """Import and silence the libraries, and apply the thread count and offline mode from the settings."""
    import torch  # noqa: PLC0415
    from huggingface_hub import constants  # noqa: PLC0415

    if config.threads:
        torch.set_num_threads(config.threads)
    elif torch.get_num_threads() > usable_cores():  # torch ignores a container's CPU quota
        torch.set_num_threads(usable_cores())
    if config.model.offline:
        constants.HF_HUB_OFFLINE = True
    silence_libraries()
    import raflora.worker.trainer.model.adapter  # noqa: F401, PLC0415 - with PEFT
