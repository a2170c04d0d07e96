"""What a model's record takes from the base model's folder, once, so that later changes there alter no answer."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.prompting import PromptFormat, Prompting
from raflora.worker.prediction.rendering import PromptRenderer
from raflora.worker.trainer.model.merge import stop_tokens
from raflora.worker.trainer.model.preprocessing import tokenizer_digest
from raflora.worker.trainer.tasks.language.chat_templates import printed_date, with_fixed_date
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.task import ModelError, tokenizer_in
from raflora.worker.trainer.tasks.vision.processor import VisionProcessor


def pinned[Record: Prompting](record: Record, base: Path, task: str) -> Record:
    """Return the record with what it lacks. It is unchanged if the folder has no usable tokenizer."""
    try:
        tokenizer = tokenizer_in(base)
        of_processor = task_spec(task).is_vision_language and VisionProcessor(base, None).stock.chat_template
    except ModelError:
        return record
    template = record.chat_template or of_processor or tokenizer.chat_template
    tokenizer.chat_template = template
    record = replace(
        record,
        answer_ends=record.answer_ends or stop_tokens(tokenizer, base),
        tokenizer_digest=record.tokenizer_digest or tokenizer_digest(tokenizer),
    )
    if record.asked is None or not record.asked.chat or tokenizer.eos_token_id is None:
        return record
    if record.asked.full_system_message:
        record = replace(record, asked=_with_placement(record.asked, PromptRenderer(Tokens(tokenizer, base), {})))
    if not isinstance(template, str):  # one file cannot hold several named templates
        return record
    # A template without a variable for the date would print the day on which it is served.
    return replace(
        record, chat_template=template if printed_date(template) else with_fixed_date(template)["chat_template"]
    )


def tokenizer_warnings(record: Prompting, base: Path) -> list[str]:
    """Return a warning if the folder's tokenizer does not behave like the recorded one."""
    with suppress(ModelError):
        if record.tokenizer_digest and record.tokenizer_digest != tokenizer_digest(tokenizer_in(base)):
            return ["the base model's tokenizer has changed, so answers may differ; restore its files of the training"]
    return []


def _with_placement(asked: PromptFormat, render: PromptRenderer) -> PromptFormat:
    """Record whether training has put the system message into the question."""
    joined = replace(asked, joins_system_message=True)
    prompt = render(asked.messages("Why?"))
    return joined if prompt and prompt == render(joined.messages("Why?")) else asked
