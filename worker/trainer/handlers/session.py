"""The loaded model and data of a trainer, and the steps that all requests on them share."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from raflora.common.system.durable import write_durably
from raflora.common.tasks import task_spec
from raflora.worker.config import WorkerConfig
from raflora.worker.data.loading import LocalData
from raflora.worker.data.site_records import SiteRecords
from raflora.worker.trainer.accelerator import limit_memory
from raflora.worker.trainer.checkpoint_files import CheckpointFiles
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.flashcard_deck import Deck
from raflora.worker.trainer.general_chat import GeneralChat
from raflora.worker.trainer.handlers.link import AgentLink
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions
from raflora.worker.trainer.measuring.fact_check import Questions
from raflora.worker.trainer.measuring.generation import first_answer_batch
from raflora.worker.trainer.measuring.retention import RetentionCheck
from raflora.worker.trainer.model.adapter import AdaptedModel, add_reference, write_adapter
from raflora.worker.trainer.model.task_files import locate_reference, read_remainder, read_slice
from raflora.worker.trainer.out_of_memory import MicroBatch
from raflora.worker.trainer.progress import Progress
from raflora.worker.trainer.record_digest import digest_of_data
from raflora.worker.trainer.replay.source import BATCH, ReplaySource
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.site_identifiers import SiteIdentifiers
from raflora.worker.trainer.tasks.task import Preparation
from raflora.worker.trainer_protocol import REFERENCE_FILE, Collect, Evaluate, Train


@dataclass
class Session:
    """The model, data and settings from a Load request, kept until the next Load."""

    config: WorkerConfig
    model: AdaptedModel
    preparation: Preparation
    data: LocalData
    records: SiteRecords
    seed: int  # the federation's seed
    training: MicroBatch
    evaluating: MicroBatch
    identifiers: SiteIdentifiers
    link: AgentLink
    generating: MicroBatch = field(default_factory=MicroBatch)
    halvings: int = 0  # as in Load
    has_reference: bool = False  # as in ModelOrder
    reference: dict[Evaluate, list[Any]] = field(default_factory=dict)  # its hooks on the model, by its location
    chat: GeneralChat | None = None  # as the site asks; None unless the base model is a chat model
    is_checked: bool = False  # the base model knows that format, so that its answers can be compared
    questions: Questions | None = None
    flashcards: Deck | None = None
    replay_source: ReplaySource | None = None  # until it has written `replay`
    replay: Conversations | None = None
    checks: dict[str, RetentionCheck] = field(default_factory=dict)  # by the beginning of their prompts

    @cached_property
    def data_digest(self) -> str:
        """What a checkpoint recognizes its data by."""
        return digest_of_data(self.data)

    @property
    def answer_batch(self) -> int:
        """The number of answers with which `generating` starts."""
        return first_answer_batch(self.model, 2 * self.config.data.max_length)  # a prompt and an answer

    @property
    def evaluation_batch(self) -> int:
        """The number of examples with which `evaluating` starts."""
        return EvaluationOptions(self.config.batch_size, lambda *_: None).batch

    @property
    def group(self) -> Group:
        """The processes that share the work. Only the first one writes files."""
        return self.link.group or SINGLE_PROCESS

    def progress(self, activity: str) -> Progress:
        """Return a reporter for this activity."""
        return Progress(self.link.say, activity, self.link.stopping, self.model.device)

    def fit[Result](self, sizes: MicroBatch, work: Callable[[int], Result], *, batch_size: int, doing: str) -> Result:
        """Return the result of `work` at the largest micro-batch that fits in every process. Raises OutOfMemory."""
        result, _ = sizes.fit(
            lambda size: self.link.together(partial(work, size)),
            batch_size=batch_size,
            doing=doing,
            device=str(self.model.device),
        )
        return result

    def write_private(self, path: Path, content: bytes) -> None:
        """Write a result that tells of the site's records."""
        if self.group.is_first:
            write_durably(path, content, mode=0o600)

    def examples_per_batch(self, num_records: int) -> int:
        """Return the number of examples that a batch of so many records has."""
        if not task_spec(self.model.task.name).is_language_model:
            return num_records
        return self.data.examples_per_batch(num_records, processes=self.group.size)

    def checkpoint_files(self, request: Train | Collect) -> CheckpointFiles | None:
        """Return the files in which the request's work survives an interruption, if it asks for any."""
        if not request.checkpoint_dir:
            return None
        seconds = self.config.checkpoint_seconds
        return CheckpointFiles(Path(request.checkpoint_dir), seconds, lambda: self.data_digest, self.group)

    def load_slice(self, request: Evaluate) -> None:
        """Load the adapter from the request's file into the model."""
        self.prepare_model()
        own = read_slice(request, self.model.spec)
        write_adapter(self.model, own, scaling=request.scaling, remainder=read_remainder(request, self.model.spec))

    def load_alone(self, request: Evaluate) -> None:
        """Load an adapter without DPO's reference, which would replace the base model. The next request adds it."""
        self.load_slice(request)
        self._remove_reference()

    def prepare_model(self) -> None:
        """Apply the memory limit, and add the federation's reference model if it has one."""
        model = self.model
        limit_memory(model.device)
        if self.has_reference and (found := locate_reference(self.config.state_dir)) not in self.reference:
            own = read_slice(found, model.spec)
            remainder = read_remainder(found, model.spec)
            self._remove_reference()  # the site's rank has changed
            self.reference[found] = add_reference(model, own, scaling=found.scaling, remainder=remainder)

    def write_conversations(self, source: ReplaySource) -> None:
        """Let the loaded model write the conversations for replay, unless they are stored."""
        self.replay = self.fit(
            MicroBatch(halvings=self.halvings),
            partial(source.stored_in, self.config.state_dir),
            batch_size=BATCH if self.model.device.type == "cpu" else self.answer_batch,
            doing="writing conversations for replay",
        )
        self.replay_source = None
        if self.model.frozen_states:
            self.model.frozen_states.add(self.replay.tokens.tolist())

    def write_warm_conversations(self) -> None:
        """Let a warm start's adapter write them once a task has brought it. That is usually round 0's evaluation."""
        if self.replay_source is not None and (self.config.state_dir / REFERENCE_FILE).exists():
            self.load_slice(locate_reference(self.config.state_dir))
            self.write_conversations(self.replay_source)

    def _remove_reference(self) -> None:
        for hook in self.reference.popitem()[1] if self.reference else ():
            hook.remove()
