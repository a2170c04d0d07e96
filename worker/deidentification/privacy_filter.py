"""The way to run `openai/privacy-filter`, a mixture of experts whose weights are nearly all in the experts.

A pass converts every expert to float32, so it takes many windows at once, in one row without padding. On a CPU, only
the current layer's experts are in memory.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch
from transformers import AttentionInterface
from transformers.models.openai_privacy_filter.modeling_openai_privacy_filter import eager_attention_forward

_ATTENTION = "raflora_by_window"


def loading_options(config: Any, device: torch.device) -> dict[str, Any]:
    """Return the arguments of `from_pretrained`. The experts and the embeddings keep their 16 bits."""
    AttentionInterface.register(_ATTENTION, _attention_by_window)
    places = dict.fromkeys(("model.embed_tokens", "model.rotary_emb", "model.norm", "score"), str(device))
    for layer in (f"model.layers.{number}" for number in range(config.num_hidden_layers)):
        parts = ("input_layernorm", "self_attn", "post_attention_layernorm", "mlp.router")
        places |= {f"{layer}.{part}": str(device) for part in parts}
        places[f"{layer}.mlp.experts"] = "disk" if device.type == "cpu" else str(device)
    return {"dtype": "auto", "device_map": places, "attn_implementation": _ATTENTION, "experts_implementation": "eager"}


def widened(model: Any) -> Any:
    """Return the model with its other weights in float32."""
    for name, parameter in model.named_parameters():
        if ".experts." not in name and ".embed_tokens." not in name:
            parameter.data = parameter.data.float()
    return model


def logits_of(model: Any, windows: Sequence[Sequence[int]], device: torch.device) -> Sequence[torch.Tensor]:
    """Return each window's logits, [tokens, labels]."""
    lengths = list(map(len, windows))
    tokens = torch.tensor([list(chain.from_iterable(windows))], device=device)
    positions = torch.cat([torch.arange(length, device=device) for length in lengths])[None]
    embedded = model.get_input_embeddings()(tokens).float()
    logits: torch.Tensor = model(inputs_embeds=embedded, position_ids=positions, window_lengths=lengths).logits
    return torch.split(logits[0], lengths)


def _attention_by_window(
    module: Any, *inputs: torch.Tensor, window_lengths: list[int], scaling: float, **_: Any
) -> tuple[torch.Tensor, None]:
    """Let a token attend to its neighbors in its own window. `inputs` begin with the query, the key and the value."""
    places = torch.arange(max(window_lengths), device=inputs[0].device)
    mask = torch.where((places[:, None] - places).abs() <= module.config.sliding_window, 0.0, -torch.inf)
    windows = zip(*(torch.split(each, window_lengths, dim=2) for each in inputs[:3]), window_lengths, strict=True)
    outputs = [
        eager_attention_forward(module, query, key, value, mask[:length, :length], scaling)[0]
        for query, key, value, length in windows
    ]
    return torch.cat(outputs, dim=1), None
