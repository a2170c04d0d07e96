"""A site's conversations for replay, which are written once, within a time limit, and kept in its state folder."""

import json
import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from math import ceil
from pathlib import Path
from statistics import median_low

import structlog
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file, save

from raflora.common.lora.codec import digest_of
from raflora.common.system.durable import write_durably
from raflora.worker.data.loading import Example
from raflora.worker.scoring.general_questions import mentions_a_question
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.general_chat import GeneralChat
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.replay.writing import write_conversations
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer_protocol import REPLAY_FILE

BATCH = 32
_FORMAT = 1
_MIN_CONVERSATIONS = 32
_MAX_CONVERSATIONS = 1024
_EXAMPLES_PER_CONVERSATION = 2
_MEASURED_EXAMPLES = 64

log = structlog.get_logger()


@dataclass(frozen=True)
class ReplaySource:
    """What a site's conversations follow from."""

    model: AdaptedModel
    chat: GeneralChat
    site: str  # the seed, so that the sites together have more varied conversations
    examples: Sequence[Example]  # only their number and their lengths are read
    group: Group = SINGLE_PROCESS  # all of its processes write the same conversations
    max_seconds: float = 180.0  # after these, no further batch begins
    initial_adapter: str = ""  # the digest of a warm start's, which is loaded and writes; empty: the base model does

    def stored_in(self, state_dir: Path, batch: int = BATCH) -> Conversations:
        """Return the stored conversations. If they are missing, damaged or of another model, write them anew."""
        path = state_dir / REPLAY_FILE
        found = self._read(path)
        num_without = self.group.agree(int(found is None))
        if found is not None and not num_without:
            return found
        written = self.write(batch)
        if self.group.is_first:
            write_durably(path, save(vars(written), {"digest": self._digest(written)}), mode=0o600)
        return written

    def write(self, batch: int = BATCH) -> Conversations:
        """Write the conversations, so many at a time, and leave out those that have a question of the check."""
        wanted = min(_MAX_CONVERSATIONS, max(_MIN_CONVERSATIONS, len(self.examples) // _EXAMPLES_PER_CONVERSATION))
        seeds = [f"{self.site} {number}" for number in range(wanted)]
        deadline = time.monotonic() + self.max_seconds
        writer = "initial adapter" if self.initial_adapter else "base model"
        say = partial(log.info, f"the {writer} writes conversations for replay", of=wanted)
        parts: list[Conversations] = []
        for done in range(0, wanted, batch):
            if parts and self.group.agree(int(time.monotonic() > deadline)):
                log.warning("replay has fewer conversations because of its time limit", written=done, of=wanted)
                break
            say(done=done)
            with nullcontext() if self.initial_adapter else adapters_off(self.model.live, with_saved=True):
                parts.append(
                    write_conversations(self.model, self.chat, seeds[done : done + batch], self._usual_length())
                )
        written = Conversations(**{name: torch.cat([vars(part)[name] for part in parts]) for name in vars(parts[0])})
        texts = self.chat.tokenizer.batch_decode(written.tokens[:, -written.is_answer.shape[1] :])
        usable = [
            row for row, text in enumerate(texts) if written.is_answer[row].any() and not mentions_a_question(text)
        ]
        say(done=len(written), left_out=len(written) - len(usable))
        return written[usable]

    def _usual_length(self) -> int:
        """Conversations as long as the examples take the same share of the time at every site."""
        sample = range(0, len(self.examples), ceil(len(self.examples) / _MEASURED_EXAMPLES))
        return median_low(len(self.examples[number]["input_ids"]) for number in sample)

    def _read(self, path: Path) -> Conversations | None:
        with suppress(OSError, SafetensorError, TypeError), safe_open(path, "pt") as file:
            found = Conversations(**load_file(path))
            if file.metadata() == {"digest": self._digest(found)}:
                return found
        return None

    def _digest(self, conversations: Conversations) -> str:
        chat = self.chat
        teacher = self.model.base_model_digest + self.initial_adapter
        origin = _FORMAT, teacher, chat.beginning, chat.before_answer, chat.before_question
        return digest_of(json.dumps(origin).encode() + save(vars(conversations)))


def log_limits(*, is_chat_model: bool, is_noised: bool) -> None:
    """Say where a federation's replay does not apply at this site."""
    if not is_chat_model:
        why = "they need a base model with its own chat template, and the task causal-lm"
        log.info("no replay, and no check of forgetting", why=why)
    elif is_noised:
        why = "a private round adds up only clipped gradients of the records; personalization uses replay"
        log.warning("no replay in this site's rounds, so the global adapter may forget more", why=why)


def log_missing_teacher() -> None:
    """Say why a warm start has no replay. The base model's conversations would undo what its adapter knew."""
    log.warning("no replay", why="no task has brought the initial adapter")
