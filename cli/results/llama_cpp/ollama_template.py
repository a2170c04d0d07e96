"""The training prompt format as a Go template, which is Ollama's template language.

Without one, Ollama chooses a similar built-in template, which may lack the default system message. A chat template is
translated by rendering sample conversations and reading off the text between their messages.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence

from raflora.common.reports.preprocessing import fill_template

# Renders a conversation with the prompt for the next answer; "" if the chat template refuses it.
Render = Callable[[Sequence[Mapping[str, str]]], str]
_CONTENT = "MessageContent"
_EXCHANGE = ("assistant", "user")


def from_prompt_template(prompt_template: str) -> str:
    """Translate a `data.prompt_template`."""
    return "{{ .Prompt }}".join(map(_literal, fill_template(prompt_template, _CONTENT).split(_CONTENT)))


def from_chat_template(render: Render) -> str:
    """Translate the text messages of a chat template. Return "" if its turns are not all written alike."""
    parts = _around_messages(render, ("user", *_EXCHANGE))
    if not parts:
        return ""
    start, before_answer, before_question, end = parts
    for count in (0, 2):
        expected = [start, *[before_answer, before_question] * count, end]
        if _around_messages(render, ("user", *_EXCHANGE * count)) != expected:
            return ""
    with_system = _around_messages(render, ("system", "user", *_EXCHANGE))
    # A template that has no place for a system message at its start gets it as a part of the first question.
    before_system, after_system = with_system[:2] if with_system[2:] == parts[1:] else (start, "\n\n")
    lines = [
        "{{ if .System }}" + _literal(before_system) + "{{ .System }}" + _literal(after_system),
        "{{- else }}" + _literal(start) + "{{ end }}",
        "{{- $started := false }}",
        "{{- range .Messages }}",
        "{{- if eq .Role `assistant` }}" + _literal(before_answer) + "{{ .Content }}",
        "{{- else if eq .Role `user` }}{{ if $started }}" + _literal(before_question) + "{{ end }}{{ .Content }}",
        "{{- $started = true }}{{ end }}",
        "{{- end }}" + _literal(end),
    ]
    return "\n".join(lines)


def _around_messages(render: Render, roles: Sequence[str]) -> list[str]:
    """Return the texts before, between and after the messages, or nothing unless each appears once and in order."""
    contents = [f"{_CONTENT}{number}" for number in range(len(roles))]
    text = render([{"role": role, "content": content} for role, content in zip(roles, contents, strict=True)])
    parts = re.split(rf"({_CONTENT}\d)", text)
    return parts[::2] if parts[1::2] == contents else []


def _literal(text: str) -> str:
    """Return a string constant, in which no character can start an action or end the Modelfile's quotes."""
    return "{{ " + json.dumps(text, ensure_ascii=False) + " }}"
