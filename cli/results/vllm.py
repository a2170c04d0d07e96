"""vLLM compatibility checks and serve commands for an adapter. This module neither imports nor starts vLLM.

The rules come from vLLM's source: `LoRAConfig.max_lora_rank` and the checks in its loader for PEFT folders.
"""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from shlex import quote

import numpy as np

from raflora.cli.results.origin import Origin
from raflora.cli.support.errors import Failed
from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.reports.preprocessing import fill_template
from raflora.common.tasks import CAUSAL_LM, task_spec
from raflora.worker.adapter_files.peft_format import CHAT_TEMPLATE_FILE
from raflora.worker.adapter_files.prompting import DEFAULT_NEW_TOKENS, PromptFormat

ACCEPTED_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)  # values of --max-lora-rank; newer versions also accept 1
# Layer name suffixes of Llama, Qwen, Mistral, Gemma, Phi and similar models.
_USUAL_LAYERS = frozenset(
    {"q_proj", "k_proj", "v_proj", "o_proj", "qkv_proj", "gate_proj", "up_proj", "down_proj", "gate_up_proj"}
)
_UNSAFE_CHARACTERS = re.compile(r"[^A-Za-z0-9._-]+")
_QUESTION = "What is 2 + 3?"
_GREEDY = {"temperature": 0, "repetition_penalty": 1}  # vLLM samples by default, with the base model's penalty
_SHOWN = 3  # layer names listed in a warning


def pad_adapter(adapter: Adapter, rank: int) -> Adapter:
    """Return the same update at a larger rank, by appending zero rows to lora_A and zero columns to lora_B.

    The caller must keep the original scaling. Raises ConfigError if the adapter's rank exceeds `rank`.
    """
    more = rank - adapter.rank
    if more < 0:
        raise ConfigError(f"--pad-to {rank}: the adapter has rank {adapter.rank}; to truncate it, use --rank {rank}")
    modules = {
        name: Factors(np.pad(factors.lora_A, ((0, more), (0, 0))), np.pad(factors.lora_B, ((0, 0), (0, more))))
        for name, factors in adapter.modules.items()
    }
    return Adapter(modules, adapter.tensors)


def accepted_rank(rank: int) -> int:
    """Return the smallest rank supported by vLLM that is at least `rank`. Raises Failed if there is none."""
    for accepted in ACCEPTED_RANKS:
        if rank <= accepted:
            return accepted
    raise Failed(
        f"rank {rank}: vLLM supports at most {ACCEPTED_RANKS[-1]}; use --rank {ACCEPTED_RANKS[-1]} or --merged"
    )


def check_served(origin: Origin) -> None:
    """Raise Failed, with the reason, if vLLM would reject this federation's adapter."""
    if task_spec(origin.task).is_vision_language:
        raise Failed(
            "--for vllm: a server may ignore the LoRA layers of a projector, and would not resize images as in "
            "training; export with --merged --model BASE and serve the merged model"
        )
    if not task_spec(origin.task).is_language_model:
        raise Failed(
            f"--for vllm: the federation's task is {origin.task!r}, but only language model adapters "
            f"({CAUSAL_LM!r}) are supported; omit --for and load the folder with PEFT, or use --merged"
        )
    if origin.modules_to_save:
        raise Failed(
            f"--for vllm: the federation fully trained {list(origin.modules_to_save)}, but vLLM does not support "
            "modules_to_save; export with --merged --model BASE and serve the merged model"
        )


def unknown_request(origin: Origin) -> list[str]:
    """Return a warning if the training prompt format is unknown, because the example request may not match it."""
    if origin.asked is not None or not task_spec(origin.task).is_language_model:
        return []
    return [
        "warning: no site reported the training prompt format, so the example request uses plain text; pass a "
        "site's settings with --worker WORKER.TOML to use the chat format or prompt_template from its [data] section"
    ]


def warnings_for(origin: Origin) -> list[str]:
    """Return warnings about problems that may occur when vLLM loads the folder."""
    unusual = sorted({name.rpartition(".")[2] for name in origin.modules} - _USUAL_LAYERS)
    if not unusual:
        return []
    return [
        f"warning: the adapter targets {', '.join(unusual[:_SHOWN])}, which vLLM does not support for every model; "
        "vLLM lists the supported layers at startup; if these are missing, use --merged"
    ]


def serve_lines(folder: Path, origin: Origin, base_model: str, rank: int) -> list[str]:
    """Return the command that serves the base model with an adapter of this written rank, and an example request."""
    model = served_name(folder.name)
    template = f" --chat-template {quote(f'{folder}/{CHAT_TEMPLATE_FILE}')}" if origin.chat_template else ""
    return [
        f"vllm serve {quote(base_model)} --enable-lora --max-lora-rank {rank} "
        f"--lora-modules {quote(f'{model}={folder}')}{template}",
        example_request(model, origin.asked, list(origin.answer_ends.values()), variables=origin.template_variables),
    ]


def serve_merged_lines(folder: str, origin: Origin, dtype: str = "float32") -> list[str]:
    """Return the command that serves a merged model and, for a language model, an example request.

    It names the dtype, since vLLM would load float32 weights in 16 bits. The stop tokens are in the folder.
    """
    request = example_request(folder, origin.asked, variables=origin.template_variables)
    return [f"vllm serve {quote(folder)} --dtype {dtype}", *[request] * task_spec(origin.task).is_language_model]


def example_request(
    model: str,
    asked: PromptFormat | None,
    answer_ends: Sequence[int] = (),
    *,
    port: int = 8000,
    variables: Mapping[str, object] | None = None,
) -> str:
    """Return a curl command that sends an example question in the training prompt format."""
    question: dict[str, object]
    if asked is not None and asked.chat:
        path = "chat/completions"
        question = {"messages": asked.messages(_QUESTION)}
        question |= {"chat_template_kwargs": variables} if variables else {}
        # With any other choice, a server needs a parser for the calls, and may constrain the answer.
        question |= {"tools": asked.defaults.tools, "tool_choice": "none"} if asked.defaults.tools else {}
    else:
        template = "{prompt}" if asked is None else asked.full_template
        path = "completions"
        question = {"prompt": fill_template(template, _QUESTION)}
    # By default vLLM uses the base model's stop tokens, which may differ from those the adapter was trained with.
    stops = {"stop_token_ids": list(answer_ends)} if answer_ends else {}
    limit = asked.defaults.max_new_tokens if asked else DEFAULT_NEW_TOKENS
    request = json.dumps({"model": model, **question, **_GREEDY, "max_tokens": limit, **stops})
    return f"curl http://localhost:{port}/v1/{path} -H 'Content-Type: application/json' -d {quote(request)}"


def served_name(name: str) -> str:
    """Return a name that never needs quoting: only letters, digits, dots, underscores and dashes."""
    return _UNSAFE_CHARACTERS.sub("-", name).strip("-.") or "adapter"
