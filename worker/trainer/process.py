"""The trainer process, which keeps the base model loaded across rounds and serves one agent request at a time.

    python -m raflora.worker.trainer

Requests arrive as lines on standard input, and answers are written as lines to the original standard output. Anything
that libraries print goes to standard error. The process never imports grpc and sends no task data over the network.
It abandons a task at the next step after a Stop, and exits immediately when its input closes, which means that the
agent has exited.
"""

import gc
import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, BinaryIO, NoReturn, TypeVar

from pydantic import ValidationError

from raflora.common.errors import ConfigError, InvalidRequest, RafloraError
from raflora.common.lora import codec
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import HeadStatistics, output_layer_for
from raflora.common.lora.statistics_file import StatisticsLayout, encode_statistics
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.privacy.queries import Query, SumRequest
from raflora.common.recipe.cursor import round_blocks
from raflora.common.reports.sums import ANSWER_SCORES, LEAKAGE
from raflora.common.settings import disable_native_jit, share_cores
from raflora.common.system.cores import usable_cores
from raflora.common.system.durable import write_durably
from raflora.common.system.failpoints import reach
from raflora.common.system.memory import paused_collection
from raflora.common.system.memory_limit import host_memory_bytes
from raflora.common.tasks import task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.adapter_files.peft_format import with_chat_template
from raflora.worker.adapter_files.prompting import Prompting, prompt_format_of
from raflora.worker.config import WorkerConfig, client_id_of
from raflora.worker.site_state.leakage_scores import MEASUREMENTS
from raflora.worker.site_state.recitation import RECITATION
from raflora.worker.site_state.split_rule import Use
from raflora.worker.trainer.hub_code import refuse_hub_code
from raflora.worker.trainer.measuring.unchanged_update import warn_if_unchanged
from raflora.worker.trainer.model.task_files import locate_reference, read_drift, read_remainder, read_slice
from raflora.worker.trainer.out_of_memory import MicroBatch, free_memory, is_out_of_memory, load_within_memory
from raflora.worker.trainer.progress import Progress, SendAnswer, Stopped, memory_bytes
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import (
    FACTS_FILE,
    GENERATION,
    MAX_LINE_BYTES,
    REFERENCE_FILE,
    SOCKET_OPTION,
    TEST,
    Answer,
    AskIdentifiers,
    CheckFacts,
    CheckRetention,
    Collect,
    Collected,
    Compare,
    DryRun,
    DryRunDone,
    Evaluate,
    Evaluated,
    Failed,
    Load,
    Loaded,
    ModelOrder,
    Preview,
    Previewed,
    Request,
    ScoreAnswers,
    Sketch,
    Stop,
    Train,
    Trained,
    request_from_line,
    to_line,
)

if TYPE_CHECKING:
    from raflora.worker.data.loading import LocalData
    from raflora.worker.data.site_records import SiteRecords
    from raflora.worker.trainer.checkpoint_files import CheckpointFiles
    from raflora.worker.trainer.distributed.group import Group
    from raflora.worker.trainer.general_chat import GeneralChat
    from raflora.worker.trainer.measuring.fact_check import Questions
    from raflora.worker.trainer.measuring.retention import RetentionCheck
    from raflora.worker.trainer.model.adapter import AdaptedModel
    from raflora.worker.trainer.probed_model import ProbedModel
    from raflora.worker.trainer.replay.source import ReplaySource
    from raflora.worker.trainer.replay_step import Conversations
    from raflora.worker.trainer.site_identifiers import SiteIdentifiers
    from raflora.worker.trainer.slice_training import SliceTask
    from raflora.worker.trainer.tasks.task import Preparation
    from raflora.worker.trainer.training import WorkOutcome

MAX_WAITING_REQUESTS = 4  # the agent sends one request at a time, so a longer queue indicates a bug
_WHAT_TO_CHECK = "check that the data contains something to learn (labels, answers within max_length)"

Given = TypeVar("Given")
Result = TypeVar("Result")


@dataclass(frozen=True)
class _Session:
    """The model, data and settings from a Load request, kept until the next Load."""

    config: WorkerConfig
    model: "AdaptedModel"
    preparation: "Preparation"
    data: "LocalData"
    records: "SiteRecords"
    seed: int  # the federation's seed
    training: MicroBatch
    evaluating: MicroBatch
    identifiers: "SiteIdentifiers"
    generating: MicroBatch = field(default_factory=MicroBatch)
    halvings: int = 0  # as in Load
    has_reference: bool = False  # as in ModelOrder
    reference: dict[Evaluate, list[Any]] = field(default_factory=dict)  # its hooks on the model, by its location
    chat: "GeneralChat | None" = None  # as the site asks; None unless the base model is a chat model
    is_checked: bool = False  # the base model knows that format, so that its answers can be compared
    questions: "Questions | None" = None
    replay_source: "ReplaySource | None" = None  # until it has written `replay`
    replay: "Conversations | None" = None
    checks: "dict[str, RetentionCheck]" = field(default_factory=dict)  # by the beginning of their prompts

    @cached_property
    def data_digest(self) -> str:
        """What a checkpoint recognizes its data by."""
        from raflora.worker.trainer.record_digest import digest_of_data  # noqa: PLC0415

        return digest_of_data(self.data)

    @property
    def answer_batch(self) -> int:
        """The number of answers with which `generating` starts."""
        from raflora.worker.trainer.measuring.generation import first_answer_batch  # noqa: PLC0415

        return first_answer_batch(self.model.device)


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
    share_cores()
    disable_native_jit()
    refuse_hub_code()
    if SOCKET_OPTION in sys.argv[:-1]:
        from raflora.worker.trainer.distributed.member import serve  # noqa: PLC0415 # imports torch, needed early only in a group

        return serve(sys.argv[-1], lambda say, stopping, group: _Trainer(say, stopping, group).answer)
    answers = _keep_stdout_for_answers()
    requests: queue.Queue[bytes] = queue.Queue(maxsize=MAX_WAITING_REQUESTS)
    stopping = threading.Event()
    threading.Thread(target=_read_requests, args=(sys.stdin.buffer, requests, stopping), daemon=True).start()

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

    def __init__(self, say: SendAnswer, stopping: threading.Event, group: "Group | None" = None) -> None:
        self._say = say
        self._stopping = stopping
        self._group = group  # None for single-process training
        self._session: _Session | None = None
        self._probed: ProbedModel | None = None

    def answer(self, line: bytes) -> Answer:
        """Handle a request and return its final answer, or Failed on any error. Progress is reported meanwhile."""
        try:
            return self._synchronized(self._do)(request_from_line(line))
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
        if isinstance(request, Collect):
            return {"": self._collect, LEAKAGE: self._leakage}.get(request.query, self._clipped_sum)(request)
        handlers: dict[type, Callable[[Any], Answer]] = {
            Load: self._load,
            Train: self._train,
            Evaluate: self._evaluate,
            Sketch: self._sketch,
            Compare: self._compare,
            AskIdentifiers: self._ask_identifiers,
            ScoreAnswers: self._score_answers,
            CheckFacts: self._check_facts,
            CheckRetention: self._check_retention,
            DryRun: self._dry_run,
            Preview: self._preview,
        }
        if (handle := handlers.get(type(request))) is None:
            raise InvalidRequest(f"trainer: {type(request).__name__} is not a standalone request")
        return handle(request)

    @property
    def _size(self) -> int:
        return 1 if self._group is None else self._group.size

    @property
    def _is_first(self) -> bool:
        """Whether this process writes the files."""
        return self._group is None or self._group.is_first

    def _synchronized(self, work: Callable[[Given], Result]) -> Callable[[Given], Result]:
        """Wrap `work` so that, in a process group, a failure in one process fails it in all of them."""
        group = self._group
        return work if group is None else lambda given: group.together(lambda: work(given), _reason_of)

    def _load(self, request: Load) -> Loaded:
        config = self._reset(request.config_json, request.federation)
        from raflora.worker.trainer import launched  # noqa: PLC0415 # slow imports wait until the protocol is up
        from raflora.worker.trainer.data_loading import identifiers_of, load_site_data, on_cpu, search_before_loading  # noqa: PLC0415
        from raflora.worker.trainer.model.adapter import load_model  # noqa: PLC0415
        from raflora.worker.trainer.model.preprocessing import with_chat_default  # noqa: PLC0415

        order = request.order
        config, asked = launched.process_settings(config, self._group)
        is_private = config.policy.privacy is not None and not config.evaluator
        search_before_loading(config, request)
        model = load_within_memory(
            lambda: load_model(
                config.model,
                order,
                launched.sharding_of(asked, self._group),
                is_private=is_private or order.has_noised_sums,
                digest_cache=_digest_cache(config),
            ),
            lora_rank=order.lora_rank,
            device=config.model.device,
        )
        if is_private:  # before the agent records anything in the privacy ledger
            config = _tried_for_privacy(config, model, order)
        launched.log_ignored_options(asked, model, self._group)
        base_folder = model.folder
        model.folder = with_chat_template(model.folder, order.chat_template, config.state_dir / "tokenizer")
        config = with_chat_default(config, order, model.folder)
        preparation, data, records = load_site_data(config, model, request, is_first=self._is_first)
        token_layers = tuple(sorted(model.token_layers)) if request.lists_token_layers else None
        if config.model.keep_frozen:
            from raflora.worker.trainer.activation_cache import keep_frozen  # noqa: PLC0415

            preparation, data = keep_frozen(model, preparation, data, self._size)
        session = _Session(
            config,
            model,
            preparation,
            data,
            records,
            order.seed,
            training=MicroBatch(config.batch_size, halvings=request.halvings),
            evaluating=MicroBatch(halvings=request.halvings),
            identifiers=identifiers_of(on_cpu(config), request),
            generating=MicroBatch(halvings=request.halvings),
            halvings=request.halvings,
            has_reference=order.has_reference,
        )
        self._session = self._with_chat(session, request, base_folder)
        # The Trainer collects garbage every round; freeze the long-lived objects so that they are not scanned.
        gc.collect()
        gc.freeze()
        return self._loaded(self._session, request, token_layers)

    def _loaded(self, session: _Session, request: Load, token_layers: tuple[str, ...] | None) -> Loaded:
        from raflora.worker.trainer.model.preprocessing import preprocessing_digests  # noqa: PLC0415

        config = session.config
        model = session.model
        data = session.data
        num_tested = len(data.scored_items(model.task.name))
        return Loaded(
            base_model_digest=model.base_model_digest,
            modules=tuple((m.name, m.out_features, m.in_features) for m in model.spec.modules),
            tensors=tuple((t.name, t.shape) for t in model.spec.tensors),
            num_examples=num_tested if config.evaluator else data.num_examples,
            device=str(model.device),
            memory_bytes=memory_bytes(model.device),
            num_test_examples=num_tested,
            reading=preprocessing_digests(model, config.data.image_size),
            class_counts=data.class_counts,
            summary=data.summary,
            preprocessing=data.preprocessing,
            opt_outs=data.opt_outs,
            num_records=data.count_units(per_person=False),
            num_groups=data.count_units(per_person=True),
            batched_examples=self._batched_examples(session, request.batch_size) if request.batch_size else 0,
            token_layers=token_layers,
            is_chat_model=session.is_checked,
            prompting=_pin_prompting(session, request),
        )

    def _with_chat(self, session: _Session, request: Load, base_folder: Path) -> _Session:
        """Add a chat model's format, and its conversations if the federation uses replay."""
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.general_chat import can_be_checked, site_chat  # noqa: PLC0415
        from raflora.worker.trainer.measuring.fact_check import site_questions  # noqa: PLC0415
        from raflora.worker.trainer.replay.source import ReplaySource, log_limits  # noqa: PLC0415

        config = session.config
        data = session.data
        tokenizer = getattr(session.preparation, "tokenizer", None)
        chat = site_chat(session.model, tokenizer, data.preprocessing, config.data.system_message, data.prompt_defaults)
        is_checked = chat is not None and can_be_checked(session.model, tokenizer, base_folder)
        questions = site_questions(config.data, session.model, session.preparation, chat)
        session = replace(session, chat=chat, is_checked=is_checked, questions=questions)
        if not request.uses_replay or config.evaluator:
            return session
        log_limits(
            is_chat_model=chat is not None, is_noised=bool(config.policy.privacy or request.order.has_noised_sums)
        )
        if chat is None:
            return session
        source = ReplaySource(session.model, chat, client_id_of(config.name), data.train, self._group or SINGLE_PROCESS)
        if request.initial_adapter:
            return replace(session, replay_source=replace(source, initial_adapter=request.initial_adapter))
        return replace(session, replay=self._conversations_of(source, session))

    def _training_session(self, request: Train) -> _Session:
        from raflora.worker.trainer.replay.source import log_missing_teacher  # noqa: PLC0415

        if self._session_for(request).config.evaluator:
            raise InvalidRequest("trainer: Train, but this worker is an evaluator and holds no training data")
        session = self._with_conversations(request)
        if session.replay_source is not None and request.plan.uses_replay:
            log_missing_teacher()
        return session

    def _with_conversations(self, request: Train | Evaluate) -> _Session:
        """Let a warm start's adapter write them once a task has brought it. That is usually round 0's evaluation."""
        session = self._session_for(request)
        if (source := session.replay_source) is None or not (session.config.state_dir / REFERENCE_FILE).exists():
            return session
        self._load_slice(locate_reference(session.config.state_dir))
        self._session = replace(session, replay_source=None, replay=self._conversations_of(source, session))
        return self._session

    def _conversations_of(self, source: "ReplaySource", session: _Session) -> "Conversations":
        from raflora.worker.trainer.replay.source import BATCH  # noqa: PLC0415

        replay, _ = MicroBatch(halvings=session.halvings).fit(
            self._synchronized(partial(source.stored_in, session.config.state_dir)),
            batch_size=max(BATCH, session.answer_batch),
            doing="writing conversations for replay",
            device=str(session.model.device),
        )
        return replay

    def _batched_examples(self, session: _Session, batch_size: int) -> int:
        """Return Loaded.batched_examples. Packing makes fewer examples than there are records, and documents more."""
        data = session.data
        if len(data.train) == data.num_examples:
            return 0
        return batch_size * ceil(len(data.train) / self._examples_per_batch(session, batch_size))

    def _examples_per_batch(self, session: _Session, num_records: int) -> int:
        if not task_spec(session.model.task.name).is_language_model:
            return num_records
        return session.data.examples_per_batch(num_records, processes=self._size)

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
        if self._group is not None:
            self._group.accompany = None  # this closure references the model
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
        step = measure(setup, request, Progress(self._say, "measuring", self._stopping))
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

    def _train(self, request: Train) -> Trained:
        from raflora.worker.trainer.checkpoints import Checkpoints  # noqa: PLC0415
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.dp.training import training_for  # noqa: PLC0415
        from raflora.worker.trainer.model.adapter import read_adapter  # noqa: PLC0415
        from raflora.worker.trainer.optim.kept_momentum import momentum_in  # noqa: PLC0415
        from raflora.worker.trainer.time_limit import StopInTime  # noqa: PLC0415
        from raflora.worker.trainer.training import TrainingOptions  # noqa: PLC0415

        session = self._training_session(request)
        files = self._checkpoint_files(request, session)
        train = training_for(request.privacy, session.data)
        group = self._group or SINGLE_PROCESS
        plan = self._plan_for(request, session)
        blocks = round_blocks(request.cursor, plan, len(session.data.train)) if request.cursor else None
        ends = blocks.stops if blocks else ()
        stop = StopInTime(request.time_limit, group.agree, ends) if request.time_limit else None
        train = partial(train, checkpoints=files) if request.privacy else train
        options = TrainingOptions(
            group=group,
            blocks=blocks,
            decays=request.decays,
            replay=session.replay if plan.uses_replay else None,
            class_counts=session.data.class_counts,
            stop=stop,
            checkpoints=Checkpoints(files) if files else None,
        )
        session.records.note(Use.PERSONALIZED if request.keeps_steps else Use.TRAINED, request.round)
        progress = Progress(self._say, "training", self._stopping, session.model.device)

        def from_the_slice(micro_batch: int) -> "tuple[Adapter, WorkOutcome]":
            self._prepare_model(session)
            task = self._slice_task(request, session)
            with momentum_in(request.momentum, writes=self._is_first) as kept:
                attempt = replace(options, memory_batch=micro_batch, momentum=kept)
                return _slice_training(request)(session.model, task, train, report=progress, options=attempt)

        try:
            (update, outcome), micro_batch = session.training.fit(
                self._synchronized(from_the_slice),
                batch_size=max(1, request.plan.batch_size // self._size),  # `train` rejects a batch that is too small
                doing=f"training at LoRA rank {request.lora_rank}",
                device=str(session.model.device),
            )
        except Stopped:
            if request.keeps_steps and self._group is None and progress.step and not request.checkpoint_dir:
                made = codec.encode(read_adapter(session.model), codec.WireDtype(request.wire_dtype))
                write_durably(Path(f"{request.update_path}.{progress.step}"), made)
            raise
        self._write_update(request, session, update)
        metrics = {**outcome.metrics, "micro_batch": float(micro_batch)}
        cut = stop.stopped_after if stop else 0
        steps = (cut, progress.total_steps) if cut else (progress.total_steps, 0)
        position = blocks.position_after(cut) if blocks else 0.0
        return Trained(
            session.data.num_examples, outcome.seconds, metrics, request.privacy is not None, *steps, position
        )

    def _checkpoint_files(self, request: Train | Collect, session: _Session) -> "CheckpointFiles | None":
        from raflora.worker.trainer.checkpoint_files import CheckpointFiles  # noqa: PLC0415
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415

        if not request.checkpoint_dir:
            return None
        seconds = session.config.checkpoint_seconds
        group = self._group or SINGLE_PROCESS
        return CheckpointFiles(Path(request.checkpoint_dir), seconds, lambda: session.data_digest, group)

    def _write_update(self, request: Train, session: _Session, update: Adapter) -> None:
        content = codec.encode(update, codec.WireDtype(request.wire_dtype))
        reach("result.writing")
        if self._is_first:
            given = read_slice(request, session.model.spec)
            warn_if_unchanged(given, update, request.plan, round_number=request.round, advice=_WHAT_TO_CHECK)
            write = write_durably if request.keeps_steps else Path.write_bytes  # a lost round is trained again
            write(Path(request.update_path), content)
        reach("result.written")

    def _slice_task(self, request: Train, session: _Session) -> "SliceTask":
        from raflora.worker.trainer.slice_training import SliceTask  # noqa: PLC0415

        spec = session.model.spec
        return SliceTask(
            adapter=read_slice(request, spec),
            scaling=request.scaling,
            remainder=read_remainder(request, spec),
            drift=read_drift(request, spec),
            plan=self._plan_for(request, session),
            examples=session.data.train,
            collator=session.preparation.collator,
            extra_core_rank=request.extra_core_rank,
            uses_dp_sgd=request.privacy is not None,
        )

    def _plan_for(self, request: Train, session: _Session) -> TrainingPlan:
        """Return the plan with its batch size in examples. DP-SGD samples whole records itself."""
        plan = request.plan
        if request.privacy is not None:
            return plan
        return replace(plan, batch_size=self._examples_per_batch(session, plan.batch_size))

    def _evaluate(self, request: Evaluate) -> Evaluated:
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.measuring.evaluation import (  # noqa: PLC0415
            EvaluationOptions,
            TestData,
            counts_by,
            evaluate_by,
            example_sums,
            outcomes_by,
        )
        from raflora.worker.trainer.measuring.held_out import held_out_scores  # noqa: PLC0415
        from raflora.worker.trainer.modes import adapters_off  # noqa: PLC0415

        self._with_conversations(request)  # in a training round, their time would count as the round's overhead
        session = self._load_slice(request)
        tests = TestData(session.data, session.preparation, session.config.data, session.seed)
        progress = Progress(self._say, "evaluating", self._stopping, session.model.device)
        generates = request.part == TEST if request.part else request.plan.method == GENERATION
        sizes = session.generating if generates else session.evaluating
        usual = EvaluationOptions(session.evaluating.at_most or session.config.batch_size, progress)

        def at_once(size: int) -> Evaluated:
            # Until memory runs out, let each evaluation method choose its own batch size.
            limit = min(size, usual.batch) if sizes.at_most else usual.memory_batch
            pace = EvaluationOptions(limit, progress, self._group or SINGLE_PROCESS, size)
            if request.part:
                with adapters_off(session.model.live, with_saved=True) if request.is_base else nullcontext():
                    return held_out_scores(request, session.model, tests, pace)
            if request.by_record:
                return outcomes_by(request.plan, session.model, tests, pace)
            if request.counting is not None or request.wants_sums:
                found = counts_by(request.plan, session.model, tests, pace, request.counting)
                further = example_sums(request.plan, session.model, tests, pace, request.quantities)
                return replace(found, sums={**found.sums, **further})
            return Evaluated(*evaluate_by(request.plan, session.model, tests, pace))

        evaluated, _ = sizes.fit(
            self._synchronized(at_once),
            batch_size=session.answer_batch if generates else usual.batch,
            doing=f"evaluating at LoRA rank {request.lora_rank}",
            device=str(session.model.device),
        )
        return replace(evaluated, test_digest=tests.digest_under(request.plan))

    def _collect(self, request: Collect) -> Collected:
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.measuring.evaluation import EvaluationOptions  # noqa: PLC0415
        from raflora.worker.trainer.measuring.head_statistics import collect_statistics  # noqa: PLC0415

        session = self._load_slice(request.given)
        group = self._group or SINGLE_PROCESS
        model = session.model
        layer = output_layer_for(model.spec, model.task.name, len(model.labels))
        if layer is None or session.config.evaluator:
            raise InvalidRequest("trainer: Collect, but this worker has no output layer or no training data")
        session.records.note(Use.TRAINED, 0)
        progress = Progress(self._say, "collecting statistics", self._stopping, model.device)

        def at_once(micro_batch: int) -> HeadStatistics:
            return collect_statistics(
                model,
                session.data.train,
                layer,
                collator=session.preparation.collator,
                batch_size=micro_batch,
                min_records=request.min_records,
                report=progress,
                group=group,
                class_counts=session.data.class_counts,
                checkpoints=self._checkpoint_files(request, session),
            )

        statistics, _ = session.evaluating.fit(
            self._synchronized(at_once),
            batch_size=EvaluationOptions(session.config.batch_size, progress).batch,
            doing="collecting head statistics",
            device=str(model.device),
        )
        if group.is_first:
            write_durably(Path(request.statistics_path), encode_statistics(statistics, StatisticsLayout(layer)))
        return Collected()

    def _sketch(self, request: Sketch) -> Collected:
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.moments_and_sketches.basis_sketch import collect_sketch  # noqa: PLC0415

        session = self._load_slice(request.given)
        if session.config.evaluator:
            raise InvalidRequest("trainer: Sketch, but this worker is an evaluator and holds no training data")
        session.records.note(Use.TRAINED, 0)
        progress = Progress(self._say, "collecting statistics", self._stopping, session.model.device)

        def at_once(micro_batch: int) -> Adapter:
            return collect_sketch(
                session.model,
                session.data.train,
                request.plan,
                request.rank,
                collator=session.preparation.collator,
                memory_batch=micro_batch,
                report=progress,
                group=self._group or SINGLE_PROCESS,
                time_limit=request.time_limit,
            )

        sketch, _ = session.training.fit(
            self._synchronized(at_once),
            batch_size=max(1, request.plan.batch_size // self._size),
            doing="computing a basis sketch",
            device=str(session.model.device),
        )
        if self._is_first:
            write_durably(Path(request.sketch_path), codec.encode(sketch, codec.WireDtype(request.given.wire_dtype)))
        return Collected()

    def _clipped_sum(self, request: Collect) -> Collected:
        from raflora.worker.trainer.dp.sums import SUM_BATCH, Summed, clipped_sum  # noqa: PLC0415

        session = self._load_slice(request.given)
        query = Query(request.query)
        path = Path(request.statistics_path)
        data = session.data
        device = session.model.device
        whitening = path.with_suffix(".whitening").read_bytes()
        examples, units = (data.test, data.test_units) if query is Query.TEST else (data.train, data.train_units)
        is_test = query is Query.TEST
        if not is_test or session.config.policy.privacy is not None:
            session.records.note(Use.TESTED if is_test else Use.TRAINED, request.given.round)
        by_unit = units.of(len(examples), per_person=request.per_person)
        checkpoints = self._checkpoint_files(request, session)
        summed = Summed(examples, by_unit, session.preparation.collator, request.given.quantities, checkpoints)
        progress = Progress(self._say, f"summing {query}", self._stopping, device)
        values, _ = (session.training if query is Query.GRADIENTS else session.evaluating).fit(
            lambda batch: clipped_sum(session.model, summed, SumRequest(query, 1.0, whitening), batch, progress),
            batch_size=session.config.batch_size or SUM_BATCH,
            doing=f"summing {query}",
            device=str(device),
        )
        write_durably(path, values.astype("<f8").tobytes(), mode=0o600)
        return Collected()

    def _leakage(self, request: Collect) -> Collected:
        from raflora.worker.trainer.measuring.evaluation import EvaluationOptions  # noqa: PLC0415
        from raflora.worker.trainer.measuring.leakage import measure_leakage, with_members  # noqa: PLC0415

        session = self._load_slice(request.given)
        model = session.model
        collator = session.preparation.collator
        data = with_members(session.data, session.records.members(request.given.round))
        search = session.identifiers.lists(request.detectors)
        progress = Progress(self._say, "testing for leakage", self._stopping, model.device)
        found, _ = session.evaluating.fit(
            self._synchronized(lambda batch: measure_leakage(model, data, collator, batch, progress, search=search)),
            batch_size=EvaluationOptions(session.config.batch_size, progress).batch,
            doing="testing for leakage",
            device=str(model.device),
        )
        found = replace(found, num_missing=session.records.num_missing(request.given.round))
        if self._is_first:
            write_durably(Path(request.statistics_path), MEASUREMENTS.dump_json(found), mode=0o600)
        return Collected()

    def _ask_identifiers(self, request: AskIdentifiers) -> Collected:
        started = time.monotonic()
        from raflora.worker.trainer.data_loading import records_of  # noqa: PLC0415
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.measuring.identifier_search import Pace, personal_records  # noqa: PLC0415
        from raflora.worker.trainer.measuring.recitation import TEXT_BATCH, measure_recitation  # noqa: PLC0415

        self._load_alone(request.given)
        session = self._session_for(request.given)
        model = session.model
        rule = session.records.split.rule
        preparation = model.task.prepare(model.folder, model.base, model.labels, session.config.data)
        split = records_of(session.identifiers, preparation)
        personal = personal_records(session.identifiers, split, request.detectors)
        progress = Progress(self._say, "asking for identifiers", self._stopping, model.device)
        pace = Pace(progress, request.seconds, started, (self._group or SINGLE_PROCESS).agree)
        ask = partial(measure_recitation, model, personal, preparation=preparation, pace=pace)
        found, _ = MicroBatch(halvings=session.halvings).fit(
            self._synchronized(ask),
            batch_size=TEXT_BATCH,
            doing="asking for identifiers",
            device=str(model.device),
        )
        missing = replace(session.records, split=split).num_missing(request.given.round)
        found = replace(found, num_missing=missing, is_split_unknown=bool(rule.changed_digest))
        if self._is_first:
            write_durably(Path(request.result_path), RECITATION.dump_json(found), mode=0o600)
        return Collected()

    def _compare(self, request: Compare) -> Collected:
        from raflora.worker.prediction.site_comparison import site_page  # noqa: PLC0415

        session = self._session_for(request)
        model = session.model
        progress = Progress(self._say, "comparing answers", self._stopping, model.device)
        page, _ = session.generating.fit(
            self._synchronized(
                lambda batch: site_page(
                    model,
                    session.data.test_rows,
                    session.config,
                    batch,
                    progress,
                    preparation=session.preparation,
                    adapters={title: partial(self._load_alone, given) for title, given in request.adapters.items()},
                )
            ),
            batch_size=session.answer_batch,
            doing="comparing answers",
            device=str(model.device),
        )
        if self._is_first:
            write_durably(Path(request.page_path), page, mode=0o600)
        return Collected()

    def _score_answers(self, request: ScoreAnswers) -> Evaluated:
        from raflora.worker.trainer.dp.trial import needs_single_examples  # noqa: PLC0415
        from raflora.worker.trainer.measuring.answer_scoring import AnswerSample  # noqa: PLC0415
        from raflora.worker.trainer.measuring.evaluation import TestData  # noqa: PLC0415
        from raflora.worker.trainer.model.frozen_head import head_frozen  # noqa: PLC0415
        from raflora.worker.trainer.modes import adapters_off  # noqa: PLC0415

        session = self._load_slice(request.given)
        model = session.model
        config = session.config
        if config.policy.privacy is not None:
            session.records.note(Use.TESTED, request.given.round)
        with head_frozen(model):
            is_single = request.is_noised and needs_single_examples(model)
        tests = TestData(session.data, session.preparation, config.data, session.seed)
        sample = AnswerSample(model, tests, request, max(config.policy.min_class_records, config.policy.min_cell_size))
        progress = Progress(self._say, "scoring answers", self._stopping, model.device)
        answer_all = partial(
            session.generating.fit,
            self._synchronized(partial(sample.answers, report=progress)),
            batch_size=1 if is_single else session.answer_batch,
            doing="scoring answers",
            device=str(model.device),
        )
        after, _ = answer_all()
        if request.is_warm:
            self._load_slice(locate_reference(config.state_dir))
        with nullcontext() if request.is_warm else adapters_off(model.live, with_saved=True):
            before, _ = answer_all()
        return Evaluated(sample.num_records, sums={ANSWER_SCORES: sample.total(before=before, after=after)})

    def _check_facts(self, request: CheckFacts) -> Evaluated:
        from raflora.worker.trainer.distributed.group import SINGLE_PROCESS  # noqa: PLC0415
        from raflora.worker.trainer.measuring.evaluation import EvaluationOptions  # noqa: PLC0415
        from raflora.worker.trainer.measuring.fact_check import check_facts  # noqa: PLC0415

        session = self._load_slice(request.given)
        model = session.model
        progress = Progress(self._say, "evaluating", self._stopping, model.device)
        check = partial(check_facts, model, session.data.references.facts, session.preparation.collator)
        found, _ = session.evaluating.fit(
            self._synchronized(
                lambda size: check(EvaluationOptions(size, progress, self._group or SINGLE_PROCESS), session.questions)
            ),
            batch_size=EvaluationOptions(session.config.batch_size, progress).batch,
            doing="asking for facts",
            device=str(model.device),
        )
        if self._is_first and (text := found.report(request.title)):
            write_durably(session.config.state_dir / FACTS_FILE, text.encode(), mode=0o600)
        return Evaluated(0, sums=found.knowledge.sums)

    def _check_retention(self, request: CheckRetention) -> Evaluated:
        from raflora.worker.trainer.general_chat import site_chat  # noqa: PLC0415
        from raflora.worker.trainer.measuring.retention import BATCH, RetentionCheck  # noqa: PLC0415

        session = self._load_slice(request.given)
        model = session.model
        chat = session.chat
        if chat and not request.has_system_message:
            chat = site_chat(model, chat.tokenizer, session.data.preprocessing)
        if chat is None:
            raise InvalidRequest("trainer: CheckRetention, but this is no chat model")
        check = session.checks.setdefault(chat.beginning, RetentionCheck(model, chat))
        progress = Progress(self._say, "evaluating", self._stopping, model.device)
        retention, _ = MicroBatch(halvings=session.halvings).fit(
            self._synchronized(partial(check.measure, report=progress)),
            batch_size=BATCH,
            doing="answering general questions",
            device=str(model.device),
        )
        return Evaluated(0, retention=retention)

    def _load_slice(self, request: Evaluate) -> _Session:
        """Load the adapter from the request's file into the model."""
        from raflora.worker.trainer.model.adapter import write_adapter  # noqa: PLC0415

        session = self._session_for(request)
        self._prepare_model(session)
        model = session.model
        own = read_slice(request, model.spec)
        write_adapter(model, own, scaling=request.scaling, remainder=read_remainder(request, model.spec))
        return session

    def _load_alone(self, request: Evaluate) -> None:
        """Load an adapter without DPO's reference, which would replace the base model. The next request adds it."""
        session = self._load_slice(request)
        for hook in session.reference.popitem()[1] if session.reference else ():
            hook.remove()

    def _prepare_model(self, session: _Session) -> None:
        """Apply the memory limit, and add the federation's reference model if it has one."""
        from raflora.worker.trainer.accelerator import limit_memory  # noqa: PLC0415
        from raflora.worker.trainer.model.adapter import add_reference  # noqa: PLC0415

        model = session.model
        limit_memory(model.device)
        if session.has_reference and (found := locate_reference(session.config.state_dir)) not in session.reference:
            own = read_slice(found, model.spec)
            remainder = read_remainder(found, model.spec)
            for hook in session.reference.popitem()[1] if session.reference else ():  # the site's rank has changed
                hook.remove()
            session.reference[found] = add_reference(model, own, scaling=found.scaling, remainder=remainder)

    def _session_for(self, request: Train | Evaluate | Compare) -> _Session:
        if self._session is None:
            raise InvalidRequest(f"trainer: {type(request).__name__} before Load")
        return self._session


def _slice_training(request: Train) -> "Callable[..., tuple[Adapter, WorkOutcome]]":
    if request.sends_moments:
        from raflora.worker.trainer.moments_and_sketches.input_moments import train_slice_with_moments  # noqa: PLC0415

        return train_slice_with_moments
    from raflora.worker.trainer.slice_training import train_slice  # noqa: PLC0415

    return train_slice


def _pin_prompting(session: _Session, request: Load) -> Prompting | None:
    """Return how a language model is asked, and make its answers end at any recorded stop tokens."""
    if not task_spec(task := session.model.task.name).is_language_model:
        return None
    from raflora.worker.prediction.pinning import pinned  # noqa: PLC0415

    if request.answer_ends:
        session.model.base.generation_config.eos_token_id = list(request.answer_ends.values())
    data = session.data
    asked = prompt_format_of(data.preprocessing, session.config.data.system_message, data.prompt_defaults)
    return pinned(Prompting(asked=asked, answer_ends=request.answer_ends), session.model.folder, task)


def _tried_for_privacy(config: WorkerConfig, model: "AdaptedModel", order: ModelOrder) -> WorkerConfig:
    """Try the model on synthetic inputs, and return the settings that it allows. Raises NotPrivate or OutOfMemory."""
    from raflora.worker.trainer.dp.trial import needs_single_examples  # noqa: PLC0415
    from raflora.worker.trainer.model.frozen_head import head_frozen  # noqa: PLC0415

    with head_frozen(model) if order.has_noised_sums or order.computes_head else nullcontext():
        is_single = load_within_memory(
            lambda: needs_single_examples(model, config.data), lora_rank=order.lora_rank, device=config.model.device
        )
    # The cache of the frozen layers is filled in batches.
    keeps_frozen = config.model.keep_frozen and not is_single
    return config.model_copy(update={"model": config.model.model_copy(update={"keep_frozen": keeps_frozen})})


def _digest_cache(config: WorkerConfig) -> Path | None:
    """Return the file that remembers the base model's digest, if the worker may have to load the model in each turn."""
    from raflora.worker.trainer.model.base_model import device_of  # noqa: PLC0415
    from raflora.worker.trainer.model.digest_cache import DIGEST_FILE  # noqa: PLC0415

    takes_turns = config.turns.wait == "always" or (
        config.turns.wait == "gpu" and device_of(config.model).type == "cuda"
    )
    return config.state_dir / DIGEST_FILE if takes_turns else None


def _reason_of(error: Exception) -> str:
    """Return the failure reason to report to the other processes of the group."""
    if is_out_of_memory(error):
        return "out_of_memory"
    return error.reason if isinstance(error, RafloraError) else "failed"


def log_context(config: WorkerConfig, federation: str) -> dict[str, str]:
    """Return the fields added to every line of the trainer's log, which match the agent's."""
    named = {"federation": federation} if federation else {}
    return {"role": "trainer", "client": client_id_of(config.name), **named}


def _keep_stdout_for_answers() -> BinaryIO:
    answers = os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(2, 1)
    return answers


def _read_requests(source: BinaryIO, requests: "queue.Queue[bytes]", stopping: threading.Event) -> None:
    stop = to_line(Stop())
    while line := source.readline(MAX_LINE_BYTES + 1):
        if line == stop:
            stopping.set()
            continue
        # The previous request has been answered, so a Stop that arrived too late for it must not cancel this one.
        stopping.clear()
        requests.put(line)
    # Not sys.exit: the main thread may be in a training loop for hours, and there is nothing to clean up.
    os._exit(0)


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
    import raflora.worker.trainer.model.adapter  # noqa: F401, PLC0415 - with PEFT and the Trainer
