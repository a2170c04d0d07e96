"""The causal language modeling task, which tokenizes records and trains the model on their answers.

Records are tokenized once, when the data is loaded. `conversations` parses the records, `tokens` tokenizes them, and
`targets` has their loss.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Any

import datasets
import structlog
import torch
from datasets import Dataset
from peft.tuners.tuners_utils import BaseTunerLayer
from trl.data_utils import pack_dataset

from raflora.common.reports.preprocessing import CHAT, PLAIN_TEXT, TEMPLATE, Preprocessing
from raflora.worker.adapter_files.prompting import PromptDefaults
from raflora.worker.config import DataConfig
from raflora.worker.data.arrow_files import batched
from raflora.worker.data.data_warnings import OWN_LIMIT, warn_changed_records, warn_truncated
from raflora.worker.data.hold_out import Fingerprint, answer_fingerprints, row_fingerprints
from raflora.worker.data.loading import Example, ExampleStore, PreparedExamples
from raflora.worker.data.progress import with_progress
from raflora.worker.data.records.conversations import (
    FORMATS,
    PROMPT_RESPONSE,
    TEXT,
    Conversation,
    Instruction,
    PlainText,
    Record,
    check_columns,
    check_language_settings,
    columns_not_read,
    format_of,
    is_chat,
    read_record,
    side_columns_dropped,
)
from raflora.worker.data.records.prompt_defaults import PromptTally
from raflora.worker.data.records.turns import THINKING
from raflora.worker.data.references import AskedFact
from raflora.worker.data.site.record_keys import KeyedRow, dialogue_of, text_digests
from raflora.worker.data.site.summary import TextLengths
from raflora.worker.readers.documents import is_document
from raflora.worker.readers.rows import DataError, Row, by_file
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.tasks.language.asked_facts import asked_facts
from raflora.worker.trainer.tasks.language.chat_templates import printed_date
from raflora.worker.trainer.tasks.language.earlier_answers import EarlierAnswer, earlier_answers
from raflora.worker.trainer.tasks.language.logit_tiles import text_log_probs
from raflora.worker.trainer.tasks.language.objective import LanguageCollator, NextToken, losses_of_examples
from raflora.worker.trainer.tasks.language.token_metrics import TokenMetrics
from raflora.worker.trainer.tasks.language.tokens import TokenizedRecord, Tokens
from raflora.worker.trainer.tasks.task import (
    IGNORE_INDEX,
    ModelError,
    Preparation,
    check_known,
    length_limit,
    num_embeddings,
    pad_with_eos,
    tokenizer_in,
)
from raflora.worker.trainer.tasks.withheld import without_withheld

log = structlog.get_logger()

_ROUNDING = 2e-4  # of the largest logit; the experts of a mixture round differently in batches of another size
_SEPARATE = "answers become separate examples, because a later prompt renders them differently"
_DIVIDED = "the text is longer than one example, so it becomes several"
_PACKED_TOGETHER = 1000  # examples, as in trl
_TRIED_TOKENS = 8  # the length of the probe sequences used to check the model


class CausalLanguageModel(TokenMetrics):
    """The task of predicting the next token of a text, an answer or a chat turn."""

    name = "causal-lm"
    objective = NextToken()
    evaluation_batch = 8

    def prepare(self, folder: Path, model: Any, labels: Sequence[str], config: DataConfig) -> Preparation:  # noqa: ARG002
        """Load the tokenizer, and verify that the training code path matches the model's own forward pass."""
        check_language_settings(config)
        tokenizer = tokenizer_in(folder)
        if tokenizer.eos_token_id is None:
            raise ModelError(
                f"{folder}: the tokenizer has no end-of-sequence token, so the model cannot learn where an answer "
                "ends; set eos_token in tokenizer_config.json to the base model's token"
            )
        limits = checked_limits(model, tokenizer, config)
        return LanguagePreparation(Tokens(tokenizer, folder), config, limits)

    def example_losses(self, live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
        """Return each example's mean loss over its own target tokens. A batch-wide mean would couple the examples."""
        return losses_of_examples(live, inputs)


@dataclass(frozen=True)
class Limits:
    """What the model and the settings allow in an example."""

    max_length: int  # tokens per example
    num_embeddings: int  # the model's vocabulary size
    name: str = OWN_LIMIT  # of what sets `max_length`


@dataclass
class Tally:
    """What is known of the records that have been tokenized so far."""

    notes: list[tuple[str, ...]] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)
    num_cut: int = 0
    num_left_out: int = 0

    def lengths(self, max_length: int) -> TextLengths:
        """Return the records' lengths under this limit."""
        return TextLengths(self.tokens, max_length, self.num_cut + self.num_left_out)


class LanguagePreparation:
    """The preparation for language models. An example has `input_ids`, and `labels` for the target tokens only."""

    def __init__(self, tokens: Tokens, config: DataConfig, limits: Limits) -> None:
        self.tokenizer = tokens.tokenizer
        self.ends = tokens.ends
        self.collator = LanguageCollator(tokens.tokenizer)
        self.store: ExampleStore | None = None
        self._tokens = tokens
        self._config = config
        self._limits = limits
        self._kind = ""  # the format of the training records, or of an evaluator's test records
        self._has_turns = False  # whether some are conversations, as a prompt of messages makes them
        self._prompts = PromptTally(config)

    def without_chat(self) -> LanguagePreparation:
        """Return a preparation that takes prompts as they are."""
        plain = self._config.model_copy(update={"chat": False, "prompt_template": "{prompt}"})
        return LanguagePreparation(self._tokens, plain, self._limits)

    def example(self, row: Row) -> Example:
        """Return the last of `examples_of`, which is the only one unless the record has several answers."""
        return self.examples_of(row)[-1]

    def examples_of(self, row: Row) -> list[Example]:
        """Tokenize a record and truncate it to the maximum length. Raises DataError if every answer is cut off."""
        if not (found := self._truncate(self._tokenize(row, format_of(row, self._config)))):
            last = self._limits.max_length
            raise DataError(
                f"{row.where}: the answer begins after token {last}, which is the last ({self._limits.name})"
            )
        return found

    def shown(self, example: Example) -> tuple[tuple[str, bool], ...]:
        """Return an example's text in pieces, each with whether it is trained."""
        return pieces_of(example, self.tokenizer)

    def given(self, rows: Sequence[Row]) -> Sequence[Fingerprint]:
        """Return a fingerprint of each record's question, or of its whole text."""
        return answer_fingerprints(row_fingerprints(rows, self._pair_fingerprints))

    def examples(self, rows: Sequence[Row], *, is_training: bool) -> PreparedExamples:
        """Convert the records that fit, packing them for training if configured. Raises DataError if none fits."""
        tally = Tally()
        sources: list[int] = []
        first: list[Example] = []

        def kept() -> Iterator[Example]:
            for number, own in enumerate(self.fit_each(rows, tally, is_training=is_training)):
                sources.extend([number] * len(own))
                first[:] = first or own[:1]
                if own[1:]:
                    tally.notes[number] += (_DIVIDED if format_of(rows[number], self._config) == TEXT else _SEPARATE,)
                yield from own

        is_packed = is_training and self._config.packing
        found = _packed(kept(), self._limits.max_length) if is_packed else kept()
        examples = self.store.keep(found, is_training=is_training) if self.store else Dataset.from_list(list(found))
        num_records = len(rows) - tally.num_left_out
        return PreparedExamples(
            examples,
            num_records,
            lengths=tally.lengths(self._limits.max_length),
            sources=() if is_packed else sources,
            notes=warn_changed_records(rows, tally.notes, is_training=is_training),
            shown=self.shown(first[0]),
            mixes_records=is_packed and len(sources) > num_records,
        )

    @property
    def max_length(self) -> int:
        """The most tokens of an example."""
        return self._limits.max_length

    def fit_each(self, rows: Sequence[Row], tally: Tally, *, is_training: bool) -> Iterator[list[Example]]:
        """Yield each record's examples, once it is counted."""
        kinds = self._formats_by_file(rows, is_training=is_training)
        longest = self._limits.max_length
        for row in with_progress(rows, f"tokenizing the {'training' if is_training else 'test'} split"):
            kind = kinds[row.origin]
            full = self._tokenize(row, kind)
            is_divided = kind == TEXT and self._is_document(row)
            kept = self._divide(row, full) if is_divided else self._truncate(full)
            tally.notes.append(tuple(map(sys.intern, full.notes)))
            tally.tokens.append(max(len(ids) for ids, _ in full.examples))
            tally.num_cut += tally.tokens[-1] > longest and bool(kept) and not is_divided
            tally.num_left_out += not kept
            yield kept
        left_out = tally.num_left_out
        limit = self._limits.name
        warn_truncated(
            num_cut=tally.num_cut, num_left_out=left_out, num_records=len(rows), max_length=longest, limit=limit
        )
        if left_out == len(rows):
            advice = "raise it" if limit == OWN_LIMIT else "shorten the prompts, or use a model with a higher limit"
            raise DataError(
                f"{rows[0].where} and all {len(rows) - 1} after it: every example is longer than {limit} "
                f"({longest} tokens) before its answer begins, so there is nothing to learn; {advice}"
            )

    def _formats_by_file(self, rows: Sequence[Row], *, is_training: bool) -> dict[str, str]:
        """Return the format of each file's first record, and log the formats. Raises DataError."""
        config = self._config
        firsts = [part[0] for part in by_file(rows)]
        kinds = {row.origin: format_of(row, config) for row in firsts}
        samples = {kinds[row.origin]: row for row in reversed(firsts)}
        if not self._kind:
            self._kind = min(samples, key=FORMATS.index)
            self._has_turns = any(
                isinstance(read_record(row, config, kind), Conversation) for kind, row in samples.items()
            )
        for kind, row in samples.items():
            if is_training or not config.train:  # every record of a held-out split may lack an optional column
                check_columns(rows, config, kind)
            not_read = columns_not_read(row, config, kind)
            log.info("data format", format=kind, first=row.where, is_chat=is_chat(kind, config), not_read=not_read)
        return kinds

    def preprocessing(self) -> Preprocessing:
        """See DescribesPreprocessing."""
        config = self._config
        has_prompts = self._kind == PROMPT_RESPONSE
        used = Preprocessing(self._limits.max_length, has_context=has_prompts and config.context_column is not None)
        used = replace(used, has_options=has_prompts and bool(config.option_columns))
        if is_chat(self._kind, config) or self._has_turns:
            return self._with_chat(used)
        return replace(
            used,
            prompt_format=TEMPLATE if has_prompts else PLAIN_TEXT,
            prompt_template=config.prompt_template if has_prompts else "",
            strips_eos=self._tokens.appends_eos,
        )

    def prompt_defaults(self) -> PromptDefaults:
        """See DescribesPrompts."""
        return self._prompts.defaults()

    def _with_chat(self, used: Preprocessing) -> Preprocessing:
        template = self.tokenizer.get_chat_template()
        thinks = self._config.enable_thinking and THINKING in template
        return replace(used, prompt_format=CHAT, chat_date=printed_date(template), enable_thinking=thinks)

    def answer_header(self, row: Row) -> Sequence[int]:
        """Return the tokens that the model learns to write before an answer's text, such as a channel's name."""
        return self._tokens.of_header(self._prompted_record(row), row.where)

    def prompt(self, row: Row) -> Sequence[int]:
        """Return the tokens before the (last) answer, as in training. Raises DataError."""
        return self._tokens.of_prompt(self._prompted_record(row), row.where)

    def response(self, row: Row) -> str:
        """Return the record's (last) answer, read like a generated one. Raises DataError."""
        return self._tokens.reference_text(self._prompted_record(row), row.where)

    def earlier_answers(self, row: Row) -> list[EarlierAnswer]:
        """Return the record's other trained answers. Raises DataError."""
        return earlier_answers(self._tokens, self._prompted_record(row), row.where)

    def facts_of(self, records: Sequence[KeyedRow]) -> tuple[AskedFact, ...]:
        """Return the facts that these training records state."""

        def examples_of(number: int) -> list[Example]:
            row = records[number].row
            return self._truncate(self._tokenize(row, format_of(row, self._config)))

        return asked_facts([dialogue_of(each, self._config) for each in records], examples_of, self.tokenizer)

    def answer(self, row: Row, text: str) -> Sequence[int]:  # noqa: ARG002 # another format may need it
        """Tokenize `text` as an answer, without an end-of-sequence token."""
        return self._tokens.of_answer(text)

    def _tokenize(self, row: Row, kind: str) -> TokenizedRecord:
        return self._tokenize_record(row, read_record(row, self._config, kind))

    def _tokenize_record(self, row: Row, record: Record) -> TokenizedRecord:
        found = self._tokens.tokenize(record, row.where)
        for ids, _ in found.examples:
            check_known(ids, self._limits.num_embeddings, row.where)
        if row.withheld:
            masked = [(ids, without_withheld(row, self.tokenizer, ids, labels)) for ids, labels in found.examples]
            found = replace(found, examples=masked)
        trained = max(len(labels) - labels.count(IGNORE_INDEX) for _, labels in found.examples)
        self._prompts.add(row, record, min(trained, self.max_length))
        why = "it has an unknown form, or needs a chat template"
        unread = (f"column {name!r} is not read: {why}" for name in side_columns_dropped(row, self._config, record))
        return replace(found, notes=(*found.notes, *unread))

    def _pair_fingerprints(self, row: Row) -> tuple[bytes, bytes]:
        return text_digests(row, self._config)

    def _truncate(self, record: TokenizedRecord) -> list[Example]:
        most = self._limits.max_length
        cut = ((ids[:most], labels[:most]) for ids, labels in record.examples)
        return [{"input_ids": ids, "labels": labels} for ids, labels in cut if _has_target(labels)]

    def _is_document(self, row: Row) -> bool:
        return is_document(row) if self._config.documents is None else self._config.documents

    def _divide(self, row: Row, text: TokenizedRecord) -> list[Example]:
        """Divide a text into examples that overlap by one token, so that each token is a target exactly once."""
        ((ids, labels),) = text.examples
        most = self._limits.max_length
        opening = ids[:1] if ids[0] == self.tokenizer.bos_token_id else []  # some models fail without it
        room = most - len(opening) - 1
        examples = self._truncate(text)
        for start in range(most, len(ids), room):
            context = [*opening, ids[start - 1]]
            own = context + ids[start : start + room]
            targets = [IGNORE_INDEX] * len(context) + labels[start : start + room]
            # A value of an earlier example cannot be copied in this one.
            if _has_target(targets := without_withheld(row, self.tokenizer, own, targets)):
                examples.append({"input_ids": own, "labels": targets})
        return examples

    def _prompted_record(self, row: Row) -> Instruction | Conversation:
        record = read_record(row, self._config, format_of(row, self._config))
        if isinstance(record, PlainText):
            raise DataError(f"{row.where}: plain text has no prompt; prompt and response, or messages, are expected")
        return record


def pieces_of(example: Example, tokenizer: Any, **options: bool) -> tuple[tuple[str, bool], ...]:
    """Decode an example in pieces, each with whether it is trained."""
    pairs = zip(example["input_ids"], example["labels"], strict=True)
    runs = groupby(pairs, key=lambda pair: bool(pair[1] != IGNORE_INDEX))
    return tuple((tokenizer.decode([token for token, _ in run], **options), is_trained) for is_trained, run in runs)


def _has_target(labels: Sequence[int]) -> bool:
    return any(label != IGNORE_INDEX for label in reversed(labels))


def _packed(examples: Iterable[Example], max_length: int) -> Iterator[Example]:
    datasets.disable_progress_bars()
    # Pack in memory, so that no site data reaches the cache of `datasets`.
    map_kwargs = {"keep_in_memory": True, "load_from_cache_file": False}
    for batch in batched(examples, _PACKED_TOGETHER):
        yield from pack_dataset(Dataset.from_list(list(batch)), max_length, strategy="bfd", map_kwargs=map_kwargs)


# ---------------------------------------------------------------- model compatibility checks


def checked_limits(model: Any, tokenizer: Any, config: DataConfig) -> Limits:
    """Set the model up for training, and return its limits. Raises ModelError if it cannot be trained."""
    pad_with_eos(tokenizer, model.config)  # padding is on the right, where it affects neither attention nor the loss
    if model.device.type != "meta":  # a meta model cannot compute; the check runs when the weights are loaded
        _check_model(model, config)
    most, name = length_limit(config.max_length, tokenizer, model)
    return Limits(most, num_embeddings(model), name)


def _check_model(model: Any, config: DataConfig) -> None:
    """Raise ModelError if training here would differ from the model's own forward pass."""
    head = model.get_output_embeddings()
    if head is None or isinstance(head, BaseTunerLayer):
        raise ModelError(
            "target_modules: LoRA on a language model's head (lm_head) is not supported, because the loss computes "
            "that layer in tiles to save memory; leave it out, or train it fully with modules_to_save"
        )
    with evaluation_mode(model):
        _check_looks_back(model)
        _check_head(model)
        if config.packing:
            _check_packing(model)


def _check_looks_back(model: Any) -> None:
    """Verify that the logits at a position do not depend on later tokens, which the model is to predict."""
    if getattr(model, "is_quantized", False):
        return  # 8-bit layers choose their outliers over the whole sequence
    tokens = _tokens_to_try(model, 2 * _TRIED_TOKENS)
    half = _TRIED_TOKENS // 2
    texts = (tokens[:, :_TRIED_TOKENS], torch.cat([tokens[:, :half], tokens[:, -half:]], dim=1))
    one, other = (model(input_ids=ids, use_cache=False).logits[:, :half].float() for ids in texts)
    if float((one - other).abs().max()) > max(32 * torch.finfo(model.dtype).eps, _ROUNDING) * float(one.abs().max()):
        raise ModelError(
            f"{type(model).__name__}: this model attends in both directions, so it would see the later tokens that "
            'causal-lm trains it to predict; choose a decoder, or the task "custom" for masked language modeling'
        )


def _check_head(model: Any) -> None:
    """Verify that the loss from tiles of logits (logit_tiles.py) is this architecture's own."""
    ids = _tokens_to_try(model, _TRIED_TOKENS)
    own = float(model(input_ids=ids, labels=ids, use_cache=False).loss)
    tiled = -float(text_log_probs(model, {"input_ids": ids, "labels": ids})) / (_TRIED_TOKENS - 1)
    if not abs(own - tiled) <= 32 * torch.finfo(model.dtype).eps * max(1.0, abs(own)):
        raise ModelError(
            f"{type(model).__name__}: the loss on a test input is {own:.4f} from the model itself, but {tiled:.4f} as "
            "training computes it, which supports only a factor and a soft cap after the last layer; choose another "
            "base model"
        )


def _check_packing(model: Any) -> None:
    """Verify, in both rows of a batch, that the second of two packed texts gets the same logits as on its own."""
    tokens = _tokens_to_try(model, 2 * _TRIED_TOKENS)
    second = tokens[:, _TRIED_TOKENS:]
    positions = torch.arange(_TRIED_TOKENS, device=tokens.device).repeat(2)[None]
    separate = model(input_ids=second, use_cache=False).logits.float()
    packed, concatenated = (
        model(input_ids=tokens.repeat(2, 1), use_cache=False, **more).logits[:, _TRIED_TOKENS:].float()
        for more in ({"position_ids": positions.repeat(2, 1)}, {})
    )
    rounding = 32 * torch.finfo(model.dtype).eps * float(separate.abs().max())
    if not float((packed - separate).abs().max()) <= max(0.1 * float((concatenated - separate).abs().max()), rounding):
        raise ModelError(
            f"{type(model).__name__}: packed examples would attend to each other in this model (attention "
            f"{model.config._attn_implementation!r}); set data.packing = false"
        )


def _tokens_to_try(model: Any, count: int) -> torch.Tensor:
    """Return token IDs [1, count] that are distinct as far as the vocabulary size allows."""
    return torch.arange(1, count + 1, device=model.device)[None] % num_embeddings(model)
