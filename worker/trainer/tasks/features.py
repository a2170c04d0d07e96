"""The top layers of a text encoder with a frozen head, for features that the lower layers computed in advance.

This is an ordinary transformers model folder (config.json, model.safetensors) with a custom model type. This module
registers the type, so the folder never contains code. The model takes feature vectors and reads no data or text itself.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Self

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from transformers import AutoConfig, BertConfig, PreTrainedModel
from transformers.modeling_outputs import SequenceClassifierOutput
from transformers.models.bert.modeling_bert import BertEncoder

MODEL_TYPE = "raflora-features"
PROJECTION = "projection"  # the LoRA target when no encoder layer is trained


class FeatureConfig(BertConfig):  # type: ignore[no-untyped-call] # transformers' own __init_subclass__
    """A BERT configuration. `num_hidden_layers` counts the layers above the features, and is 0 for pooled features."""

    model_type = MODEL_TYPE
    logit_scale: float = 20.0  # multiplies the cosine similarities

    @classmethod
    def from_dict(cls, config_dict: dict[str, Any], **kwargs: Any) -> Any:
        """Build the configuration from a dict. Raises ValueError if the dict describes another model type."""
        found = config_dict.get("model_type")
        if found != MODEL_TYPE:
            raise ValueError(f"its config.json describes a model of type {found!r}; {MODEL_TYPE!r} is expected")
        return super().from_dict(config_dict, **kwargs)


class FeatureClassifier(PreTrainedModel):  # type: ignore[no-untyped-call]
    """A cosine classifier: features -> body -> mean pooling -> L2 normalization -> scaled cosine with each class.

    The body is the identity map for pooled features [batch, hidden], or the encoder's top layers for token features
    [batch, tokens, hidden]. The rows of `classifier.weight` have unit length.
    """

    config_class = FeatureConfig
    base_model_prefix = "body"
    main_input_name = "features"
    _supports_sdpa = True

    def __init__(self, config: FeatureConfig) -> None:
        super().__init__(config)
        self.body: Any = (
            BertEncoder(config) if config.num_hidden_layers else IdentityMap(config.hidden_size)  # type: ignore[no-untyped-call]
        )
        self.classifier = nn.Linear(config.hidden_size, int(config.num_labels or 0), bias=False)
        self.post_init()  # type: ignore[no-untyped-call]

    @classmethod
    def from_config(cls, config: FeatureConfig, **_: Any) -> Self:
        """Build the model without a checkpoint, as transformers' auto classes do."""
        return cls(config)

    def embed(
        self, features: torch.Tensor, attention_mask: torch.Tensor | None = None, *, may_pack: bool = True
    ) -> torch.Tensor:
        """Return unit-length embeddings, [batch, hidden]."""
        features = features.to(next(self.body.parameters()).dtype)
        if features.ndim == 2:
            return functional.normalize(self.body(features), dim=-1)
        if attention_mask is None:
            attention_mask = features.new_ones(features.shape[:2])
        is_token = attention_mask.bool()
        texts, longest, width = features.shape
        tokens = int(is_token.sum())
        # The cost per token is proportional to 6 x hidden (the linear layers) + the number of tokens it can attend to.
        if may_pack and tokens * (6 * width + tokens) < texts * longest * (6 * width + longest):
            sums = self._sum_of_packed(features, is_token)
        else:
            bias = _attention_bias(is_token[:, None, None, :], features.dtype)
            hidden = self.body(features, attention_mask=bias).last_hidden_state
            sums = (hidden * is_token.unsqueeze(-1)).sum(dim=1)
        # The mean and the sum are equal after normalization.
        return functional.normalize(sums, dim=-1)

    def _sum_of_packed(self, features: torch.Tensor, is_token: torch.Tensor) -> torch.Tensor:
        """Sum each text's hidden states, packing all texts into one sequence with block attention to avoid padding."""
        text = is_token.nonzero()[:, 0]  # [tokens], the index of each token's text
        bias = _attention_bias(text[:, None] == text[None, :], features.dtype)[None, None]
        hidden = self.body(features[is_token][None], attention_mask=bias).last_hidden_state[0]
        sums: torch.Tensor = hidden.new_zeros(len(features), hidden.shape[-1]).index_add(0, text, hidden)
        return sums

    def forward(
        self,
        features: torch.Tensor,
        attention_mask: torch.Tensor | None = None,  # [batch, tokens], 0 for padding
        labels: torch.Tensor | None = None,
        may_pack: bool = True,  # packing all texts into one row is faster, but mixes the examples in a layer's input
        **_: Any,  # a user's Trainer passes num_items_in_batch, but divides by it itself
    ) -> SequenceClassifierOutput:
        """Return the logits [batch, labels] and, if labels are given, the mean cross-entropy."""
        embedded = self.embed(features, attention_mask, may_pack=may_pack).to(self.classifier.weight.dtype)
        logits = self.config.logit_scale * self.classifier(embedded)
        loss = None if labels is None else functional.cross_entropy(logits.float(), labels)
        return SequenceClassifierOutput(loss=loss, logits=logits)


def _attention_bias(is_seen: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return the additive attention mask: 0 for visible positions, and the dtype's minimum for masked ones."""
    return torch.zeros(is_seen.shape, dtype=dtype, device=is_seen.device).masked_fill(~is_seen, torch.finfo(dtype).min)


class IdentityMap(nn.Module):
    """A linear layer that is the identity until LoRA adapts it."""

    def __init__(self, hidden_size: int) -> None:
        super().__init__()
        self.projection = nn.Linear(hidden_size, hidden_size, bias=False)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Project features [batch, hidden]. Without LoRA, the output equals the input."""
        mapped: torch.Tensor = self.projection(features)
        return mapped


def collate_features(examples: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Collate `features` and `labels`. Token features are zero-padded to the longest and get an attention mask."""
    features: list[np.ndarray[Any, Any]] = [example["features"] for example in examples]
    labels = torch.tensor([example.get("labels", 0) for example in examples])
    if features[0].ndim == 1:
        return {"features": torch.from_numpy(np.stack(features)), "labels": labels}
    lengths = [len(each) for each in features]
    padded = np.zeros((len(features), max(lengths), features[0].shape[1]), dtype=np.float32)
    mask = np.zeros(padded.shape[:2], dtype=np.int64)
    for number, (each, length) in enumerate(zip(features, lengths, strict=True)):
        padded[number, :length] = each
        mask[number, :length] = 1
    return {"features": torch.from_numpy(padded), "attention_mask": torch.from_numpy(mask), "labels": labels}


AutoConfig.register(MODEL_TYPE, FeatureConfig, exist_ok=True)
