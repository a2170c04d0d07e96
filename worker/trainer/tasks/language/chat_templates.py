"""The parts of a chat template that do not depend on the record: the date it prints, and the tokens that end an answer.

Templates come from the base model's author. A template that cannot be rendered contributes nothing.
"""

import datetime
from dataclasses import dataclass
from typing import Any

from jinja2 import TemplateError

# A template that prints the current date would turn the same record into a different example every day.
_TODAY = datetime.datetime(2024, 7, 26, tzinfo=datetime.UTC)  # the default date in Llama 3's template
_TODAYS = "".join(
    f"|replace('{code}', '{_TODAY.strftime(code)}')"
    for code in ("%d", "%-d", "%b", "%B", "%Y", "%y", "%m", "%a", "%A", "%H", "%I", "%M", "%S", "%p")
)
_CLOCK = "strftime_now"  # transformers provides this function to templates and does not accept a replacement
_FIXED_DATE_MACRO = f"{{% macro {_CLOCK}(format) %}}{{{{ format{_TODAYS} }}}}{{% endmacro %}}"
_ANSWER = "Yes."
_EXCHANGE = ({"role": "user", "content": "Is it so?"}, {"role": "assistant", "content": _ANSWER})
REFUSALS = (TemplateError, TypeError, ValueError)  # the errors that rendering can raise


def with_fixed_date(template: str) -> dict[str, str]:
    """Return arguments for apply_chat_template that render `template` with a fixed date."""
    pinned = _FIXED_DATE_MACRO + template if _CLOCK in template else template
    return {"chat_template": pinned, "date_string": _TODAY.strftime("%d %b %Y")}


def printed_date(template: str) -> str:
    """Return the fixed date if the template takes a `date_string`, and otherwise an empty string."""
    return with_fixed_date(template)["date_string"] if "date_string" in template else ""


def answer_ends(tokenizer: Any) -> tuple[int, ...]:
    """Return the stop tokens: the end-of-sequence token and the token that ends an assistant turn in the template.

    The two can differ. A base model with the ChatML template ends a turn with <|im_end|> but a sequence with
    <|endoftext|>, so generation that stops only at the end-of-sequence token would never stop.
    """
    ends = {tokenizer.eos_token_id} if tokenizer.eos_token_id is not None else set()
    known = set(tokenizer.all_special_ids) | set(tokenizer.added_tokens_decoder)
    after = tokenizer(_after_an_answer(tokenizer), add_special_tokens=False)["input_ids"]
    return tuple(sorted(ends.union([token for token in after if token in known][:1])))


@dataclass(frozen=True)
class TurnMarks:
    """The text that a template writes around a user turn and before an answer. All fields are empty if unknown."""

    before_user: str = ""
    after_user: str = ""
    before_answer: str = ""

    def unwrapped(self, text: str, *, is_answer: bool) -> str:
        """Strip these markers from the text of a turn, if the text already contains them."""
        if is_answer:
            return text.removeprefix(self.before_answer)
        for after in (self.after_user + self.before_answer, self.after_user):
            ending = after.rstrip()
            if self.before_user and ending and text.startswith(self.before_user) and text.rstrip().endswith(ending):
                return text.rstrip().removeprefix(self.before_user).removesuffix(ending)
        return text


def turn_marks(tokenizer: Any) -> TurnMarks:
    """Return the turn markers of a tokenizer's chat template, without the beginning-of-sequence token."""
    if not tokenizer.chat_template:
        return TurnMarks()
    question = _EXCHANGE[0]["content"]
    try:
        template = str(tokenizer.get_chat_template())
        plain, prompted = (
            str(
                tokenizer.apply_chat_template(
                    [_EXCHANGE[0]], **with_fixed_date(template), tokenize=False, add_generation_prompt=add_prompt
                )
            )
            for add_prompt in (False, True)
        )
    except REFUSALS:
        return TurnMarks()
    before, _, after = plain.partition(question)
    if not prompted.startswith(plain) or question not in plain:
        return TurnMarks()
    return TurnMarks(before.removeprefix(tokenizer.bos_token or ""), after, prompted[len(plain) :])


def _after_an_answer(tokenizer: Any) -> str:
    """Return the text that the template appends to an assistant turn, or "" if there is none or it is unknown."""
    if not tokenizer.chat_template:
        return ""
    try:
        template = str(tokenizer.get_chat_template())
        text = tokenizer.apply_chat_template(list(_EXCHANGE), **with_fixed_date(template), tokenize=False)
    except REFUSALS:
        return ""
    return str(text).rpartition(_ANSWER)[2] if _ANSWER in text else ""
