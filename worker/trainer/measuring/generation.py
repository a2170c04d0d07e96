"""Inference with a model that writes text: greedy generation, and the log-likelihood of given answers.

The model runs in evaluation mode and is restored afterwards. No random numbers are drawn, so later training is not
affected.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

import structlog
import torch
from transformers import GenerationConfig, LogitsProcessor, LogitsProcessorList, StoppingCriteria, StoppingCriteriaList

from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.model.finished_rows import without_finished_rows
from raflora.worker.trainer.model.needed_tokens import DECODERS
from raflora.worker.trainer.model.shared_tokens import shared_tokens
from raflora.worker.trainer.modes import computing_dtype, evaluation_mode
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.language.replies import Answer, AnswerReader
from raflora.worker.trainer.tasks.task import ModelError, longest_input
from raflora.worker.trainer.tasks.vision.processor import ImagePrompt, image_inputs

Tokens = Sequence[int]
# Every new token reads all weights, whatever the batch, and no activations are kept for a backward pass.
_CPU_ANSWERS = 16
_GPU_ANSWERS = 64
_MOST_ANSWERS = 128
_DIVISIBLE = 8  # a batch that does not fit is divided evenly
_BATCH_BYTES = 1 << 30  # if every text had the most tokens
_PROMPT_COPIES = 4  # of a feed-forward layer's activations, while the prompts are read
_START_TOKENS = 4  # with which a decoder begins, at most
# A checkpoint's start tokens are kept, but not the lengths and penalties that suited its earlier task.
_GREEDY = {"do_sample": False, "num_beams": 1, "min_length": 0, "no_repeat_ngram_size": 0, "repetition_penalty": 1.0}

log = structlog.get_logger()


class LanguageModel(Protocol):
    """A loaded language model, in training or from an export."""

    @property
    def live(self) -> Any:
        """The model with its adapter."""

    @property
    def base(self) -> Any:
        """The underlying transformers model."""

    @property
    def device(self) -> torch.device:
        """The device that it computes on."""


@dataclass(frozen=True)
class DecodingOptions:
    """The tokenizer and the stopping conditions for generating an answer."""

    tokenizer: Any
    max_new_tokens: int
    ends: Collection[int]  # the stop tokens used in training; the checkpoint may add more
    on_tokens: Callable[[Tokens], None] | None = None  # gets the first answer of a batch so far, after every token


@dataclass(frozen=True)
class PromptedAnswer:
    """A prompt and a given answer to it."""

    prompt: Tokens
    answer: Tokens  # at least one token


@dataclass
class CutTexts:
    """The counts of generated texts that reached the token limit, and of the references that exceed it."""

    is_deferred: bool = False  # the owner warns once, after several calls that generate
    limit: int = 0
    were_cut: list[bool] = field(default_factory=list)
    references: list[int] = field(default_factory=list)  # their lengths

    def add(self, were_cut: Sequence[bool], references: Sequence[int], limit: int) -> None:
        """Count more texts."""
        self.limit = limit
        self.were_cut += were_cut
        self.references += references
        if not self.is_deferred:
            self.warn()

    def warn(self) -> None:
        """Log the counts if anything was cut, and start again."""
        cut = self.were_cut
        lengths = self.references
        limit = self.limit
        self.were_cut = []
        self.references = []
        if (num_longer := sum(length > limit for length in lengths)) or any(cut):
            longer = {"references_longer": num_longer, "longest_reference": max(lengths)} if lengths else {}
            why = "they count as errors; raise evaluation.max_new_tokens, or --max-new-tokens of raflora predict"
            log.warning(
                "texts cut at max_new_tokens", max_new_tokens=limit, cut=sum(cut), of=len(cut), **longer, why=why
            )


def answers_at_once(model: LanguageModel, num_tokens: int, fewest: int = _CPU_ANSWERS) -> int:
    """Return the batch for texts of so many tokens with their answers. It exceeds `fewest` where that is cheap."""
    config = model.base.config
    if config.model_type not in DECODERS:
        return fewest
    head_size = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    cached = 2 * config.num_hidden_layers * config.num_key_value_heads * head_size
    token_bytes: int = (cached + _PROMPT_COPIES * config.intermediate_size) * computing_dtype(model.live).itemsize
    return max(fewest, min(_MOST_ANSWERS, _BATCH_BYTES // (token_bytes * num_tokens)))


def first_answer_batch(model: LanguageModel, num_tokens: int) -> int:
    """Return how many answers a worker generates at once until memory runs out, whatever its training micro-batch."""
    if model.device.type != "cpu":
        return _GPU_ANSWERS
    return answers_at_once(model, num_tokens) // _DIVISIBLE * _DIVISIBLE


def generate(model: LanguageModel, prompts: Sequence[Tokens], **options: Any) -> list[str]:
    """Return the texts of `generate_answers` with these options, without their reasoning."""
    return [answer.text for answer in generate_answers(model, prompts, **options)]


def generate_answers(
    model: LanguageModel,
    prompts: Sequence[Tokens],
    *,
    writer: DecodingOptions,
    batch: int,
    report: Report,
    references: Sequence[str] = (),
    cuts: CutTexts | None = None,
) -> list[Answer]:
    """Generate an answer for each prompt by greedy decoding, up to a stop token or `max_new_tokens`.

    A prompt that leaves no room for the answer is truncated on the left. `report` is called after every token and can
    abort generation by raising. Whatever is cut is counted in the log, as are the `references` that are too long.
    Raises ModelError if the model's output is not finite.
    """
    tokenizer = writer.tokenizer
    max_new_tokens = writer.max_new_tokens
    ends = _end_tokens(model, writer)
    pad_id = tokenizer.pad_token_id if tokenizer.pad_token_id is not None else (ends or [0])[0]
    settings = GenerationConfig(  # type: ignore[no-untyped-call]
        max_new_tokens=max_new_tokens,
        do_sample=False,
        num_beams=1,
        use_cache=True,
        eos_token_id=ends or None,
        pad_token_id=pad_id,
    )
    room = longest_input(model.base) - max_new_tokens
    for prompt in prompts:
        _check_room(prompt, room)
    _warn_cut_prompts([len(prompt) for prompt in prompts], room)
    read_answer = AnswerReader(tokenizer)
    outputs = [Answer("")] * len(prompts)
    were_cut = [False] * len(prompts)
    batches = _batches([len(prompt) for prompt in prompts], batch)
    with evaluation_mode(model.live), default_generation_config(model.base), shared_tokens(model.base):
        for done, numbers in enumerate(batches):
            ids, mask = _padded([prompts[n][-room:] for n in numbers], pad_id, model.device, on_left=True)
            criteria = StoppingCriteriaList([_TokenCallback(partial(report, done, len(batches), 0.0))])
            if writer.on_tokens is not None:
                criteria.append(_streaming(writer.on_tokens, ends))
            with without_finished_rows(model.base, ends):
                out = model.base.generate(
                    input_ids=ids,
                    attention_mask=mask,
                    **image_inputs([prompts[n] for n in numbers], ids),
                    generation_config=settings,
                    logits_processor=LogitsProcessorList([_FiniteLogits(model)]),
                    stopping_criteria=criteria,
                    synced_gpus=False,  # each process of a group has different prompts
                )
            for number, tokens in zip(numbers, out[:, ids.shape[1] :].tolist(), strict=True):
                outputs[number] = read_answer(_until(tokens, ends), prompts[number])
                were_cut[number] = len(_until(tokens, ends)) == max_new_tokens
            report(done + 1, len(batches), 0.0)
    lengths = [len(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]) for text in references]
    (cuts or CutTexts()).add(were_cut, lengths, max_new_tokens)
    return [replace(answer, is_cut=is_cut) for answer, is_cut in zip(outputs, were_cut, strict=True)]


def write_texts(
    model: LanguageModel,
    examples: Sequence[Any],
    collator: Any,
    max_new_tokens: int,
    *,
    batch: int,
    report: Report,
    cuts: CutTexts | None = None,
) -> list[str]:
    """Generate an encoder-decoder model's text for each example by greedy decoding. `collator` is a Seq2SeqCollator."""
    longest = getattr(model.base.config, "max_target_positions", None) or longest_input(model.base)
    limit = min(max_new_tokens, longest - _START_TOKENS)
    tokenizer = collator.tokenizer
    # A forced language token counts as new, but is no part of the text. A forced end would hide that a text was cut.
    num_forced = int(collator.generating.get("forced_bos_token_id") is not None)
    options = {"max_new_tokens": limit + num_forced, "forced_eos_token_id": None, "use_cache": True}
    texts = list[str]()
    starts = range(0, len(examples), batch)
    were_cut = list[bool]()
    lengths = list[int]()
    with evaluation_mode(model.live):
        for done, start in enumerate(starts):
            some = [examples[number] for number in range(start, min(start + batch, len(examples)))]
            inputs = collator(some)
            callback = _TokenCallback(partial(report, done, len(starts), 0.0))
            tokens = model.base.generate(
                **{name: value.to(model.device) for name, value in inputs.items() if name != "labels"},
                **options,
                **collator.generating,
                **_GREEDY,
                logits_processor=LogitsProcessorList([_FiniteLogits(model)]),
                stopping_criteria=StoppingCriteriaList([callback]),
                synced_gpus=False,
            )
            tokens = tokens[:, 2 * num_forced :]  # M2M-100's tokenizer would decode its language token
            texts += [text.strip() for text in tokenizer.batch_decode(tokens, skip_special_tokens=True)]
            # Not from `tokens`, because Whisper removes the end token.
            were_cut += [tokenizer.eos_token_id not in written for written in callback.written.tolist()]
            lengths += [collator.length_of(one["reference"]) for one in some if "reference" in one]
    (cuts or CutTexts()).add(were_cut, lengths, limit)
    return texts


def log_likelihoods(
    model: LanguageModel, given: Sequence[PromptedAnswer], *, batch: int, report: Report
) -> list[float]:
    """Return the natural log of each answer's probability given its prompt. `report` is called after every batch."""
    longest = longest_input(model.base)
    for one in given:
        _check_room(one.prompt, longest - len(one.answer))
    texts = [[*one.prompt, *one.answer][-longest:] for one in given]
    _warn_cut_prompts([len(one.prompt) + len(one.answer) for one in given], longest)
    found = [0.0] * len(given)
    batches = _batches([len(text) for text in texts], batch)
    with evaluation_mode(model.live):
        for done, numbers in enumerate(batches):
            ids, mask = _padded([texts[n] for n in numbers], 0, model.device, on_left=False)
            images = image_inputs([given[n].prompt for n in numbers], ids)
            logits = model.base(input_ids=ids, attention_mask=mask, **images, use_cache=False).logits
            for row, number in enumerate(numbers):
                end = len(texts[number])
                start = max(1, end - len(given[number].answer))  # the first token has no prediction
                scores = torch.log_softmax(logits[row, start - 1 : end - 1].float(), dim=-1)
                found[number] = float(scores.gather(-1, ids[row, start:end, None]).sum())
            report(done + 1, len(batches), 0.0)
    return found


def _check_room(prompt: Tokens, room: int) -> None:
    """Raise DataError for a vision-language model's prompt that is too long. Truncation could divide an image."""
    if isinstance(prompt, ImagePrompt) and len(prompt) > room:
        raise DataError(
            f"{prompt.where}: takes {len(prompt)} tokens with its images, but the model has room for {room} before the "
            "answer; shorten it, or lower data.image_size or the number of new tokens"
        )


def _warn_cut_prompts(lengths: Sequence[int], room: int) -> None:
    if num_cut := sum(length > room for length in lengths):
        log.warning("prompts too long for the model", start_cut_off=num_cut, of=len(lengths), max_tokens=room)


class _FiniteLogits(LogitsProcessor):
    """Raises ModelError for logits without a finite maximum, of which greedy decoding would take the first token."""

    def __init__(self, model: LanguageModel) -> None:
        self._model = model

    def __call__(self, input_ids: torch.LongTensor, scores: torch.FloatTensor) -> torch.FloatTensor:  # noqa: ARG002
        """Return the scores. A suppressed token's may be -inf."""
        if not scores.amax(dim=-1).isfinite().all():
            dtype = computing_dtype(self._model.live)
            advice = "; choose float32 as model.dtype or --dtype" if dtype == torch.float16 else ""
            raise ModelError(f"the model's output is not finite in {dtype}{advice}")
        return scores


class _TokenCallback(StoppingCriteria):
    """A stopping criterion that never stops generation itself but calls a function, which may raise, on every token."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self.written = torch.empty(0, 0)  # [texts, tokens] generated so far, without the prompt

    def __call__(self, input_ids: torch.Tensor, scores: Any, **_: Any) -> torch.Tensor:  # noqa: ARG002
        """Run the callback and let every sequence in the batch continue."""
        self.written = input_ids[:, -self.written.shape[1] - 1 :]
        self._callback()
        return torch.zeros(len(input_ids), dtype=torch.bool, device=input_ids.device)


def _streaming(on_tokens: Callable[[Tokens], None], ends: Sequence[int]) -> _TokenCallback:
    callback: _TokenCallback = _TokenCallback(lambda: on_tokens(_until(callback.written[0].tolist(), ends)))
    return callback


def default_generation_config(base: Any) -> AbstractContextManager[None]:
    """Temporarily ignore the checkpoint's generation settings, such as penalties and sampling."""
    return override_attributes(base, {"generation_config": GenerationConfig()})  # type: ignore[no-untyped-call]


def _end_tokens(model: LanguageModel, writer: DecodingOptions) -> list[int]:
    """Return the stop tokens: those used in training and those in the checkpoint's generation settings."""
    named = getattr(model.base.generation_config, "eos_token_id", None)
    named = named if isinstance(named, list) else [named]
    return sorted({token for token in (*writer.ends, *named) if token is not None})


def _batches(lengths: Sequence[int], size: int) -> list[list[int]]:
    """Batch the text indices, longest first, so that there is little padding and running out of memory fails early."""
    order = sorted(range(len(lengths)), key=lambda number: -lengths[number])
    return [order[start : start + size] for start in range(0, len(order), size)]


def _padded(
    texts: Sequence[Tokens], pad_id: int, device: torch.device, *, on_left: bool
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the token IDs and the attention mask, both [texts, longest]."""
    longest = max(len(text) for text in texts)
    ids = []
    mask = []
    for text in texts:
        missing = longest - len(text)
        before, after = (missing, 0) if on_left else (0, missing)
        ids.append([pad_id] * before + list(text) + [pad_id] * after)
        mask.append([0] * before + [1] * len(text) + [0] * after)
    return torch.tensor(ids, device=device), torch.tensor(mask, device=device)


def _until(tokens: list[int], ends: Sequence[int]) -> list[int]:
    return next((tokens[:place] for place, token in enumerate(tokens) if token in ends), tokens)
