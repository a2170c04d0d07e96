"""Rendering of each answer of a conversation behind the prompt that the model gets for it at inference.

No template is assumed to be prefix-stable: it may move the system prompt, drop earlier reasoning, or end its generation
prompt with text that a finished turn lacks.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import ASSISTANT, REASONING_TAGS, Message
from raflora.worker.trainer.tasks.language.chat_templates import Template, shared_start

_CLOSING_TAGS = tuple(closing.strip() for _, closing in REASONING_TAGS)
_CONTEXT_END = "RafloraContextEnd"
_ANSWER_START = "RafloraAnswerStart"


@dataclass(frozen=True)
class RenderedAnswer:
    """An assistant turn as the model writes it, and the text before it."""

    prompt: str
    text: str
    given: str = ""  # between the two: what a template with generation markers leaves unmarked


def render_answers(conversation: Conversation, template: Template) -> list[RenderedAnswer]:
    """Render the turns that are training targets. Raises one of REFUSALS."""
    messages = conversation.messages
    return [_render_answer(messages[:number], messages[number], template) for number in conversation.answers]


def _render_answer(context: Sequence[Message], answer: Message, template: Template) -> RenderedAnswer:
    prompt = template(context, add_generation_prompt=True)
    whole, marked = template.with_spans([*context, answer], add_generation_prompt=False)
    if not whole.startswith(prompt):
        if prompt.rstrip().endswith(_CLOSING_TAGS):  # the prompt leaves no room for reasoning
            answer = answer.without_reasoning()
        text = _last_turn(context, answer, template)
        return RenderedAnswer(prompt, _rest_of_reasoning(prompt, text, answer) + text)
    start = next((max(since, len(prompt)) for since, until in marked if until > len(prompt)), len(prompt))
    return RenderedAnswer(prompt, whole[start:], given=whole[len(prompt) : start])


def _last_turn(context: Sequence[Message], answer: Message, template: Template) -> str:
    """Return the answer without its header, by comparing only what the template writes after the context's texts."""
    marked = [replace(turn, content=turn.content and turn.content + _CONTEXT_END) for turn in context]

    def after_context(*more: Message) -> str:
        return template([*marked, *more], add_generation_prompt=not more).rpartition(_CONTEXT_END)[2]

    opening = after_context()
    finished = after_context(answer)
    header = after_context(Message(ASSISTANT, _ANSWER_START)).partition(_ANSWER_START)[0]
    # The prompt may add text before the header, such as an instruction after the last question.
    own = header.removeprefix(shared_start(opening, header))
    if own.strip() and opening.rstrip().endswith(own.rstrip()):
        opening = header if opening.endswith(own) else header.rstrip()
    return finished.removeprefix(shared_start(opening, finished))


def _rest_of_reasoning(prompt: str, text: str, answer: Message) -> str:
    """Return what completes a reasoning block that the prompt opens and the finished turn lacks, as in DeepSeek-R1."""
    for opening, closing in REASONING_TAGS:
        if prompt.rstrip().endswith(opening) and closing.strip() not in text:
            return answer.reasoning + closing
    return ""
