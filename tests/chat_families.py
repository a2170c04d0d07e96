"""The chat templates of model families, and the kinds of conversation that each is tested with.

A template is the copy that trl ships, or a short one of ours with the family's behavior.
"""

import re
from dataclasses import dataclass
from importlib import resources
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

_SPECIAL = re.compile(r"<[|\uff5c][\w\u2581]+[|\uff5c]?>|<\w+\|>|<\w+_of_\w+>|</?(?:think|tool_call)>|\[/?[A-Z_]{4,}\]")
# The system prompt and the tools move to the last question, roles must alternate, and a call's ID has nine characters.
_MISTRAL = (
    "{% set system = messages[0].content if messages[0].role == 'system' else '' %}"
    "{% set turns = messages[1:] if system else messages %}"
    "{% for m in turns if m.role != 'tool' and not m.tool_calls %}"
    "{{ raise_exception('No alternation') if m.role != loop.cycle('user', 'assistant') }}{% endfor %}"
    "{% set asked = turns | selectattr('role', 'eq', 'user') | list | last %}"
    "{{ bos_token }}{% for m in turns %}{% if m.role == 'user' %}"
    "{{ '[AVAILABLE_TOOLS]' ~ tools | tojson if tools and m is sameas asked }}"
    "[INST] {{ system ~ '\n\n' if system and loop.last }}{{ m.content }}[/INST]"
    "{% elif m.role == 'tool' %}[TOOL_RESULTS]{{ m.tool_call_id }} {{ m.content }}[/TOOL_RESULTS]"
    "{% elif m.tool_calls %}{% for c in m.tool_calls %}{{ raise_exception('Bad ID') if c.id | length != 9 }}"
    "[TOOL_CALLS]{{ c | tojson }}{% endfor %}{{ eos_token }}"
    "{% else %}{{ ' ' ~ m.content ~ eos_token }}{% endif %}{% endfor %}"
)
# The end of sequence follows the last turn.
_PHI = (
    "{% for m in messages %}{{ {'system': '<|system|>', 'user': '<|user|>'}.get(m.role, '<|assistant|>') }}"
    "{{ m.content }}<|end|>{% endfor %}{{ eos_token if not add_generation_prompt else '<|assistant|>' }}"
)
# The generation prompt ends with an empty thought, which finished turns lack.
_EMPTY_THOUGHT = (
    "{{ '<|channel>thought\n<channel|>' if add_generation_prompt and not enable_thinking "
    "and messages[-1].role != 'tool' }}"
)


@dataclass(frozen=True)
class Family:
    """A chat template, and what the model must write for a plain answer."""

    shipped: str  # the name of trl's copy
    eos: str
    answer: str  # with {} for the text
    own: str = ""  # follows the shipped template, if there is one

    def tokenizer(self) -> Any:
        """Return a tokenizer of bytes and the template's special tokens. One merge joins two line breaks."""
        file = resources.files("trl") / "chat_templates" / f"{self.shipped}.jinja"
        template = (file.read_text(encoding="utf-8") if self.shipped else "") + self.own
        pieces = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "ĊĊ"]
        inner = Tokenizer(models.BPE({piece: number for number, piece in enumerate(pieces)}, [("Ċ", "Ċ")]))
        inner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        inner.decoder = decoders.ByteLevel()
        inner.add_special_tokens(sorted(set(_SPECIAL.findall(template))))
        fast: Any = PreTrainedTokenizerFast
        return fast(tokenizer_object=inner, bos_token="<s>", eos_token=self.eos, chat_template=template)  # noqa: S106


_END = "<|im_end|>"
_TEXT_END = "<|endoftext|>"
_DEEPSEEK_END = "<\uff5cend\u2581of\u2581sentence\uff5c>"
FAMILIES = {
    "Cohere": Family("cohere", "<|END_OF_TURN_TOKEN|>", "{}<|END_OF_TURN_TOKEN|>"),
    "Cohere 2": Family("cohere2", "<|END_OF_TURN_TOKEN|>", "{}<|END_RESPONSE|><|END_OF_TURN_TOKEN|>"),
    "DeepSeek-R1-Distill": Family("deepseek_r1_distill", _DEEPSEEK_END, "\n</think>\n\n{}" + _DEEPSEEK_END),
    "DeepSeek-V3": Family("deepseekv3", _DEEPSEEK_END, "\n</think>\n\n{}" + _DEEPSEEK_END),
    "Gemma, Gemma 2": Family("gemma", "<eos>", "{}<end_of_turn>"),
    "Gemma 3": Family("gemma3", "<eos>", "{}<end_of_turn>"),
    "Gemma 4 E2B": Family("gemma4_v5", "<eos>", "{}<turn|>"),
    "Gemma 4 26B, 31B": Family("gemma4_v5", "<eos>", "{}<turn|>", _EMPTY_THOUGHT),
    "GLM-4 MoE": Family("glm4moe", _TEXT_END, "\n<think></think>\n{}" + _TEXT_END),
    "gpt-oss": Family("gptoss", "<|return|>", "<|channel|>final<|message|>{}<|return|>"),
    "LFM2": Family("lfm2_v2", _END, "{}<|im_end|>"),
    "LFM2.5": Family("lfm2_2_5_v2", _END, "{}<|im_end|>"),
    "Llama 3": Family("llama3", "<|end_of_text|>", "{}<|eot_id|>"),
    "Llama 3.1": Family("llama3_1", "<|eot_id|>", "{}<|eot_id|>"),
    "Llama 3.2": Family("llama3_2", "<|eot_id|>", "{}<|eot_id|>"),
    "Mistral v0.3": Family("", "</s>", " {}</s>", _MISTRAL),
    "Muse Glimmer": Family("muse_glimmer", "<|end_of_text|>", " to=user<|message|>{}<|eot|>"),
    "Nemotron 3 Nano": Family("nemotron_3_nano", _END, "</think>{}<|im_end|>"),
    "Phi-3.5": Family("phi3_5", _TEXT_END, "{}<|end|>"),
    "Phi-4-mini": Family("", _TEXT_END, "{}<|end|>", _PHI),
    "Qwen2.5": Family("qwen2_5", _TEXT_END, "{}<|im_end|>"),
    "Qwen3": Family("qwen3", _END, "<think>\n\n</think>\n\n{}<|im_end|>"),
    "Qwen3.5": Family("qwen3_5_nothink", _END, "{}<|im_end|>"),
    "Qwen3.6": Family("qwen3_6", _END, "\n</think>\n\n{}<|im_end|>"),
    "SmolVLM": Family("smolvlm", "<end_of_utterance>", " {}<end_of_utterance>"),
}


def turn(role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


def call(name: str, about: str) -> dict[str, Any]:
    return {"id": name, "type": "function", "function": {"name": name, "arguments": {"about": about}}}


def tool(name: str, description: str) -> dict[str, Any]:
    parameters = {"type": "object", "properties": {"about": {"type": "string", "description": "What"}}}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


# A word that begins with SAID must be trained once, and one that begins with GIVEN must be read and never trained.
ASK = turn("user", "GIVEN_first")
TELL = turn("assistant", "SAID_first")
ASK_AGAIN = turn("user", "GIVEN_second")
TELL_AGAIN = turn("assistant", "SAID_second")
RULE = turn("system", "GIVEN_rule")
TOOLS = [tool("labs", "GIVEN_labs"), tool("drugs", "GIVEN_drugs")]
CALLS = [call("labs", "SAID_fever"), call("drugs", "SAID_dose")]
RESULTS = [turn("tool", "GIVEN_level", tool_call_id="labs"), turn("tool", "GIVEN_amount", tool_call_id="drugs")]
KINDS: dict[str, dict[str, Any]] = {
    "One answer": {"messages": [ASK, TELL]},
    "Two answers, system prompt": {"messages": [RULE, ASK, TELL, ASK_AGAIN, TELL_AGAIN]},
    "Second system message": {"messages": [RULE, ASK, TELL, turn("system", "GIVEN_later"), ASK_AGAIN, TELL_AGAIN]},
    "Greeting": {"messages": [turn("assistant", "GIVEN_hello"), ASK, TELL]},
    "Masked answer": {"messages": [ASK, turn("assistant", "GIVEN_wrong", weight=0), ASK_AGAIN, TELL]},
    "Two questions in a row": {"messages": [ASK, ASK_AGAIN, TELL]},
    "Reasoning field": {
        "messages": [ASK, TELL | {"thinking": "SAID_why"}, ASK_AGAIN, TELL_AGAIN | {"thinking": "SAID_how"}]
    },
    "Reasoning in the text": {
        "messages": [ASK, turn("assistant", "<think>\nSAID_why\n</think>\n\nSAID_first"), ASK_AGAIN, TELL_AGAIN]
    },
    "Tool call": {"messages": [ASK, turn("assistant", "", tool_calls=CALLS[:1]), RESULTS[0], TELL], "tools": TOOLS},
    "Parallel calls": {"messages": [ASK, turn("assistant", "", tool_calls=CALLS), *RESULTS, TELL], "tools": TOOLS},
    "Text beside a call": {
        "messages": [ASK, turn("assistant", "SAID_wait", tool_calls=CALLS[:1]), RESULTS[0], TELL],
        "tools": TOOLS,
    },
}
