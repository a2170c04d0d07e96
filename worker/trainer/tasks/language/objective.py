"""A language model's batches, and its loss in evaluation and with DP-SGD. targets.py has that of a training step."""

from collections.abc import Mapping
from typing import Any

import torch
from torch.nn import functional
from trl.trainer.sft_trainer import DataCollatorForLanguageModeling

from raflora.worker.trainer.tasks.language.logit_tiles import scores_of_targets, text_log_probs
from raflora.worker.trainer.tasks.objectives import Batch, Objective, Predicted
from raflora.worker.trainer.tasks.task import IGNORE_INDEX


class LanguageCollator:
    """A collator for tokenized examples, either right-padded or packed so that they do not attend to each other."""

    def __init__(self, tokenizer: Any) -> None:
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


class NextToken(Objective):
    """The mean cross-entropy over all target tokens of a batch."""

    def counted(self, batch: Batch) -> int:
        """See Objective."""
        return int((batch["labels"].numpy()[:, 1:] != IGNORE_INDEX).sum())

    def predict(self, live: Any, batch: Batch) -> Predicted:
        """Return no loss and, for each example, [summed loss, correct tokens] and the number of target tokens."""
        counts = batch["labels"][:, 1:].ne(IGNORE_INDEX).sum(dim=1)
        scores = torch.stack(scores_of_targets(live, batch), dim=1)
        return None, torch.stack([own.sum(dim=0) for own in torch.split(scores, counts.tolist())]), counts


def losses_of_examples(live: Any, inputs: Mapping[str, Any]) -> torch.Tensor:
    """Return each example's mean loss per target token, [examples]."""
    labels = inputs["labels"][:, 1:]
    if any(parameter.requires_grad for parameter in live.get_base_model().get_output_embeddings().parameters()):
        # A tile mixes the examples' tokens, so the layer could not separate their gradients.
        logits = live(**{name: inputs[name] for name in inputs if name != "labels"}).logits[:, :-1]
        sums = functional.cross_entropy(logits.transpose(1, 2).float(), labels, reduction="none").sum(dim=1)
    else:
        sums = -text_log_probs(live, inputs)
    return torch.div(sums, labels.ne(IGNORE_INDEX).sum(dim=1))
