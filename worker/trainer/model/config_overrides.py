"""Overrides for the settings that an earlier task left in a checkpoint's configuration.

Besides the architecture, a config.json may reflect how the model was last trained or used: another problem type,
outputs that are not needed here, or causal attention. The current task replaces these settings.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from transformers import AutoConfig

from raflora.common.lora.target_range import output_names
from raflora.common.tasks import task_spec

_DROPOUTS = ("classifier_dropout", "classifier_dropout_prob", "seq_classif_dropout")  # applied before the classifier
_USUAL_DROPOUT = 0.1  # used if the model's configuration sets none


def settings_for(folder: Path, task: str, labels: Sequence[str]) -> dict[str, Any]:
    """Return the configuration overrides to pass to from_pretrained. Errors from AutoConfig propagate."""
    config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    numbered = dict(enumerate(output_names(task, labels)))
    named = {"id2label": numbered, "label2id": {name: number for number, name in numbered.items()}} if numbered else {}
    plain = {
        "problem_type": task_spec(task).problem_type,
        "return_dict": True,
        "output_hidden_states": False,
        "output_attentions": False,
    }
    return {**named, **plain, **_direction(config, task), **_dropout(config), **_padding(config)}


def _direction(config: Any, task: str) -> dict[str, Any]:
    """Make BERT-style models causal for language modeling, which must not see later tokens, and else bidirectional."""
    is_decoder = getattr(config, "is_decoder", None)
    is_causal = task_spec(task).is_language_model
    if is_decoder is None or is_decoder is is_causal or getattr(type(config), "is_decoder", is_decoder):
        return {}
    cross_attention = {"add_cross_attention": False} if hasattr(config, "add_cross_attention") else {}
    return {"is_decoder": is_causal, **cross_attention}


def _dropout(config: Any) -> dict[str, Any]:
    """Limit the classifier dropout to the architecture's default for a new classifier."""
    found = {}
    for name in _DROPOUTS:
        new = getattr(type(config), name, None)
        usual = getattr(config, "hidden_dropout_prob", _USUAL_DROPOUT) if new is None else new
        if (getattr(config, name, None) or 0.0) > usual:
            found[name] = new
    return found


def _padding(config: Any) -> dict[str, Any]:
    """Unset a padding token that was added for an earlier task and has no row in the embedding matrix."""
    found = getattr(config, "pad_token_id", None)
    known = getattr(config, "vocab_size", None)
    return {"pad_token_id": None} if found is not None and known is not None and found >= known else {}
