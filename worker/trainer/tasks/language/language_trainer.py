"""trl's SFTTrainer with exact gradient accumulation, and its collator.

The loss is the mean over all target tokens of a batch, regardless of the number of micro-batches. Large logit tensors
are never materialized. With Triton, trl's fused head computes each token's log-probability from the hidden states.
Without it, as on a CPU, it would score every prompt and padding token twice, so logit_tiles.py scores the targets.
No telemetry is sent, and the model is restored afterwards.
"""

import shutil
import sysconfig
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from torch.nn import functional
from trl.kernels import chunked_logprob
from trl.trainer import utils as trl_utils
from trl.trainer.sft_config import SFTConfig
from trl.trainer.sft_trainer import DataCollatorForLanguageModeling, SFTTrainer

from raflora.worker.trainer.accelerator import emulates_bfloat16
from raflora.worker.trainer.tasks.language.logit_tiles import (
    LOGIT_BYTES,
    MAX_LOGITS_BYTES,
    head_on_targets,
    is_sharded,
    scores_of_targets,
    summed_loss,
)
from raflora.worker.trainer.tasks.task import IGNORE_INDEX
from raflora.worker.trainer.tasks.trainers import OneDevice

# The width of a tile of logits. With trl's 32,768, the backward pass of an 8B model copies 537 MB of its output layer
# to float32, except on CUDA with a recent torch.
TILE_WORDS = trl_utils._CHUNKED_LOGPROB_CHUNK_SIZE = 4096
type Batch = Mapping[str, torch.Tensor]  # right-padded, each [examples, tokens]
# The fixed cost of a forward and backward pass, in tokens. A GPU waits for its kernels to be launched.
CPU_PASS_TOKENS = 32
GPU_PASS_TOKENS = 512
_CPU_MAX_TOKENS = 512  # of a pass; more take memory, and hardly make its matrix products faster
_TOKENS_PER_SHARED = 4  # raise that limit, so that computing a long common beginning again stays cheap
_SHARED_PADDING = 0.3  # the cost of a padding token that the linear layers skip, over that of a real one


class LanguageArguments(OneDevice, SFTConfig):
    """An SFTConfig for examples that are already tokenized."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(
            **settings,
            dataset_kwargs={"skip_prepare_dataset": True},
            activation_checkpointing=False,  # trl would enable it, but the model loader decides
            router_aux_loss_coef=0.0,  # base_model also disables this loss in the model
        )


class LanguageCollator:
    """A collator for tokenized examples, either right-padded or packed so that they do not attend to each other."""

    def __init__(self, tokenizer: Any, *, by_length: bool = False) -> None:
        self.by_length = by_length  # whether the trainer regroups each step's examples by their lengths
        self.tokenizer = tokenizer
        self._pad = DataCollatorForLanguageModeling(tokenizer.pad_token_id)
        self._pad_packed = DataCollatorForLanguageModeling(tokenizer.pad_token_id, return_position_ids=True)

    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        """Return `input_ids`, `labels` and `attention_mask` (if packed, `position_ids`), each [batch, tokens]."""
        if "seq_lengths" not in examples[0]:
            padded: dict[str, Any] = self._pad(examples)
            return padded
        packed = self._pad_packed(examples)
        # Restarting position IDs separate the examples in a row, but transformers uses them only without an attention
        # mask, which some trl versions add. Other versions add keys that only some attention implementations accept.
        return {name: packed[name] for name in ("input_ids", "labels", "position_ids")}


class LanguageTrainer(SFTTrainer):
    """An SFTTrainer with exact gradient accumulation: all target tokens of a batch have equal weight."""

    arguments_class = LanguageArguments
    loss_is_scaled_for_ga = True  # type: ignore[assignment] # scaled by the token count of the full batch
    extra_loss: Callable[[], torch.Tensor] | None = None  # depends only on the parameters; counted once per batch
    shares_tokens = False  # whether shared_tokens.py is at work

    def __init__(
        self,
        *,
        model: Any,
        data_collator: LanguageCollator,
        train_dataset: Any = None,
        eval_dataset: Any = None,
        **settings: Any,
    ) -> None:
        self._base: Any = model.get_base_model()
        self._by_length = getattr(data_collator, "by_length", False)
        self._padding = {"input_ids": data_collator.tokenizer.pad_token_id, "labels": IGNORE_INDEX, "attention_mask": 0}
        self._undo = _forward_restorer(self._base)
        trained = [(parameter, parameter.data) for parameter in model.parameters() if parameter.requires_grad]
        super().__init__(
            model=model,
            data_collator=data_collator,
            processing_class=data_collator.tokenizer,
            train_dataset=as_dataset([{"input_ids": [0], "labels": [0]}]),
            **settings,
        )
        # trl accepts only a Dataset, into which every round would have to copy its examples.
        self.train_dataset = train_dataset
        self.eval_dataset = eval_dataset
        # On a quantized base model, trl casts LoRA to bfloat16, which is too coarse for small steps and for the update.
        for parameter, values in trained:
            parameter.data = values
        self.model_accepts_loss_kwargs = True  # makes the Trainer count the tokens of the full batch for any model

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: torch.device) -> Any:
        """Return the micro-batches of one optimizer step, and their number of target tokens."""
        batches, num_targets = super().get_batch_samples(epoch_iterator, num_batches, device)
        if self._by_length and (texts := list(filter(is_padded_text, batches))):  # a placeholder is none
            ordered = iter(sorted_batches(texts, self._padding))
            batches = [next(ordered) if is_padded_text(batch) else batch for batch in batches]
        return batches, num_targets

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        """Add a micro-batch's gradient, and return its share of the loss."""
        step: Any = super().training_step
        # The processes of a group may share a sharded model, and must then make equally many passes.
        if not self._by_length or not is_padded_text(inputs) or (hasattr(self, "group") and self.group.size > 1):
            return step(model, inputs, num_items_in_batch)
        parts = cheapest_passes(inputs, shares_tokens=self.shares_tokens)
        return sum(step(model, part, num_items_in_batch) for part in parts)

    def compute_loss(
        self,
        model: Any,
        inputs: Any,
        return_outputs: bool = False,  # noqa: ARG002 # only the Trainer's own prediction_step asks for them
        num_items_in_batch: Any = None,
    ) -> Any:
        """Return the micro-batch's share of the full batch's mean loss."""
        tokens = inputs["labels"][:, 1:].ne(IGNORE_INDEX).sum()
        counted = tokens.clamp(min=1) if num_items_in_batch is None else num_items_in_batch
        if self._uses_fused_head:
            fused_loss: Any = super().compute_loss
            loss = fused_loss(model, inputs, num_items_in_batch=num_items_in_batch)
        else:
            with self.accelerator.autocast():
                loss = summed_loss(model, inputs) / counted
        return loss if self.extra_loss is None else loss + tokens / counted * self.extra_loss()

    def prediction_step(
        self,
        model: Any,
        inputs: Any,
        prediction_loss_only: bool,  # noqa: ARG002 # the Trainer passes it by position
        ignore_keys: list[str] | None = None,  # noqa: ARG002
    ) -> tuple[None, torch.Tensor, torch.Tensor]:
        """Return no loss and, for each example, [summed loss, correct tokens] and the number of target tokens."""
        inputs = self._prepare_inputs(inputs)
        is_target = inputs["labels"][:, 1:].ne(IGNORE_INDEX)
        with torch.no_grad(), self.accelerator.autocast():
            if self._uses_fused_head:
                found = model(**inputs, fused_lm_head=True)
                sums = torch.stack((-found.log_probs.float().sum(dim=1), found.is_top1.float().sum(dim=1)), dim=1)
            else:
                scores = torch.stack(scores_of_targets(model, inputs), dim=1).float()
                sums = torch.stack([own.sum(dim=0) for own in torch.split(scores, is_target.sum(dim=1).tolist())])
        return None, sums, is_target.sum(dim=1)

    @property
    def _uses_fused_head(self) -> bool:
        return is_sharded(self._base) or has_triton(self.args.device)

    def close(self) -> None:
        """Restore the model to its state before this trainer was created."""
        self._undo()

    def _send_telemetry(self) -> None:
        """Disable trl's telemetry, which would report the model type, the GPU and more in every round."""


def needs_fused_head(device: torch.device, num_logits: int) -> bool:
    """Return whether so many logits are computed by the fused head, and not all at once."""
    return device.type != "cpu" or num_logits * LOGIT_BYTES > MAX_LOGITS_BYTES


def has_triton(device: torch.device) -> bool:
    """Return whether trl's fused head runs its Triton kernels on the device."""
    return bool(chunked_logprob._use_triton(device))


def choose_kernels(device: torch.device, dtype: torch.dtype) -> None:
    """Keep trl from kernels that cannot run for a model on this device.

    Triton compiles its kernel launchers, which needs a C compiler and the Python headers on this machine.
    """
    if device.type in ("cuda", "xpu") and dtype == torch.bfloat16 and emulates_bfloat16(device):
        disable_triton()
        # For DPO, DP-SGD and a sharded model. torch refuses the float32 product of bfloat16 matrices on such a GPU.
        chunked_logprob._MM_OUT_DTYPE_DEVICES = ()
    headers = Path(sysconfig.get_path("include"), "Python.h")
    if not (shutil.which("gcc") or shutil.which("clang")) or not headers.is_file():
        disable_triton()


def disable_triton() -> bool:
    """Make trl compute the head with plain torch, and return whether it was set to use Triton."""
    was_enabled = chunked_logprob._TRITON_AVAILABLE
    chunked_logprob._TRITON_AVAILABLE = False
    return bool(was_enabled)


def as_dataset(examples: Sequence[Any]) -> Dataset:
    """Return the examples as the Dataset that trl requires. It stays in memory, so no site data is written to disk."""
    return examples if isinstance(examples, Dataset) else Dataset.from_list(list(examples))


@contextmanager
def fused_head(base: Any, outputs: tuple[str, ...] = ("log_probs", "entropy", "is_top1")) -> Iterator[None]:
    """Temporarily make `base(..., fused_lm_head=True)` compute as it does in training."""
    undo = _forward_restorer(base)
    trl_utils.add_fused_lm_head(base, outputs=outputs)
    try:
        yield
    finally:
        undo()


def losses_of_examples(live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
    """Return each example's mean loss per target token, [examples]."""
    base = live.get_base_model()
    if any(parameter.requires_grad for parameter in base.get_output_embeddings().parameters()):
        # The fused head bypasses the layer's forward pass, so the layer could not separate the examples' gradients.
        labels = inputs["labels"][:, 1:]
        logits = live(**{name: inputs[name] for name in inputs if name != "labels"}).logits[:, :-1]
        sums = functional.cross_entropy(logits.transpose(1, 2).float(), labels, reduction="none").sum(dim=1)
    elif base.get_output_embeddings().weight.dtype == torch.float32:
        sums = -text_log_probs(live, base, inputs)  # faster, but its path depends on the other examples' lengths
    else:  # the two paths round differently, and one record must not affect another's gradient
        with fused_head(base):
            sums = -live(**inputs, fused_lm_head=True).log_probs.float().sum(dim=1)
    return torch.div(sums, inputs["labels"][:, 1:].ne(IGNORE_INDEX).sum(dim=1))


def text_log_probs(model: Any, base: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
    """Return the log-probability of each text's target tokens, [texts]. `model` wraps the transformers model `base`."""
    labels = inputs["labels"]
    weight = base.get_output_embeddings().weight
    if hasattr(weight, "ds_numel") or needs_fused_head(labels.device, len(weight) * int(labels.ne(IGNORE_INDEX).sum())):
        with fused_head(base, outputs=("log_probs",)):
            log_probs: torch.Tensor = model(**inputs, fused_lm_head=True).log_probs
        return log_probs.float().sum(dim=1)
    with head_on_targets(base, labels) as targets:
        logits = model(**{name: inputs[name] for name in inputs if name != "labels"}).logits.squeeze(0).float()
    # The ignored label moves to the unused state, because slicing the logits would copy their gradient.
    losses = functional.cross_entropy(logits, targets[0].roll(-1), reduction="none")[:-1]
    loss_mask = labels[:, 1:].ne(IGNORE_INDEX)
    return -losses.new_zeros(loss_mask.shape).masked_scatter(loss_mask, losses).sum(dim=1)


def is_padded_text(batch: Batch) -> bool:
    """Return whether the batch holds nothing but padded texts, unlike one that is packed or has images."""
    return batch.keys() == {"input_ids", "labels", "attention_mask"}


def sorted_batches(batches: Sequence[Batch], padding: Mapping[str, int]) -> list[Batch]:
    """Return micro-batches of the same sizes with the same examples, the longest first."""
    width = max(batch["input_ids"].shape[1] for batch in batches)
    whole = {
        name: torch.cat([functional.pad(one[name], (0, width - one[name].shape[1]), value=value) for one in batches])
        for name, value in padding.items()
    }
    lengths = whole["attention_mask"].sum(dim=1).cpu()
    parts = torch.split(lengths.argsort(descending=True, stable=True), [len(one["input_ids"]) for one in batches])
    return [{name: values[rows, : int(lengths[rows[0]])] for name, values in whole.items()} for rows in parts]


def cheapest_passes(batch: Batch, *, shares_tokens: bool) -> list[Batch]:
    """Divide a sorted micro-batch wherever the padding that this saves costs more than another pass.

    On a CPU, a pass of several examples also has a limit of tokens, besides those that all of them share.
    """
    lengths = batch["attention_mask"].sum(dim=1).tolist()
    tokens = batch["input_ids"]
    fixed = CPU_PASS_TOKENS if tokens.is_cpu else GPU_PASS_TOKENS
    shared = 0
    if shares_tokens:  # each pass computes the common beginning again
        shared = int(tokens.eq(tokens[0]).all(dim=0).cumprod(dim=0).sum())
        fixed = int((fixed + shared) / _SHARED_PADDING)
    most = max(_CPU_MAX_TOKENS, _TOKENS_PER_SHARED * shared) if tokens.is_cpu else tokens.numel()
    best: list[tuple[int, list[int]]] = [(0, [0])]  # for the first n examples, the least cost and its boundaries
    for stop in range(1, len(lengths) + 1):
        starts = [n for n in range(stop) if (stop - n) * (lengths[n] - shared) <= most] or [stop - 1]
        cost, start = min((best[n][0] + fixed + (stop - n) * lengths[n], n) for n in starts)
        best.append((cost, [*best[start][1], stop]))
    return [
        {name: values[start:stop, : lengths[start]].contiguous() for name, values in batch.items()}
        for start, stop in pairwise(best[-1][1])
    ]


def _forward_restorer(base: Any) -> Callable[[], None]:
    """Return a function that undoes trl's wrapping of the model's forward, which would nest deeper in every round."""
    original = vars(base).get("forward")  # accelerate's wrapper, or None if the class's method is in use

    def restore() -> None:
        if original is None:
            vars(base).pop("forward", None)
        else:
            base.forward = original

    return restore
