"""The page on which a site sees the answers to a few of its test prompts. Nothing of it is sent or logged."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from raflora.common.tasks import Target, task_spec
from raflora.worker.config import WorkerConfig
from raflora.worker.data.records.conversations import TEXT, format_of
from raflora.worker.data.records.turns import turns_in
from raflora.worker.prediction.answers import AnswerRecords, ImageAnswerRecords, decoding_options
from raflora.worker.prediction.comparison import Question, compare_answers, question_in, scored_answers
from raflora.worker.prediction.comparison_page import comparison_page
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.task import Preparation, longest_input, tokenizer_in
from raflora.worker.trainer.tasks.vision.image_text import ImageTextPreparation
from raflora.worker.trainer.tasks.vision.tokens import ImageTokens

_FEWEST_NEW_TOKENS = 32
_CONTINUED_CHARACTERS = 1000  # of a plain text, whose first half is the prompt


def site_page(
    model: AdaptedModel,
    rows: Sequence[Row],
    config: WorkerConfig,
    batch: int,
    report: Report,
    *,
    preparation: Preparation | None = None,
    adapters: Mapping[str, Callable[[], None]],
) -> bytes:
    """Return the page for evenly spaced test records. Raises DataError if none of them has a prompt.

    `adapters` has each adapter's title, and the function that loads it into the model.
    """
    count = min(config.compared_prompts, len(rows))
    # Images must be read with the intensity range that the preparation has measured.
    own = preparation.tokens if isinstance(preparation, ImageTextPreparation) else None
    tokens = own or Tokens(tokenizer_in(model.folder), model.folder)
    questions = []
    for number in range(count):
        with suppress(DataError):
            questions.append(_question(rows[number * len(rows) // count], tokens, config, model.task.name))
    # Training and evaluation never hold more than data.max_length tokens, so a longer prompt may not fit in memory.
    longest = min(config.data.max_length, longest_input(model.base))
    questions = [each for each in questions if len(each.prompt) < longest]
    if not questions:
        raise DataError(f"none of the {count} chosen test records has a separate prompt within data.max_length")
    options = decoding_options(model, tokens, None)
    wanted = max(2 * len(each.target.answer) if each.target else options.max_new_tokens for each in questions)
    limit = min(max(wanted, _FEWEST_NEW_TOKENS), options.max_new_tokens, config.policy.max_new_tokens)
    options = replace(options, max_new_tokens=limit)
    *earlier, last = adapters
    others = {}
    for title in earlier:
        adapters[title]()
        others[title] = scored_answers(model, questions, options, batch, report)
    adapters[last]()
    found = compare_answers(model, questions, options, batch=batch, report=report)
    notes = [
        f"{len(adapters) + 1} models on {len(found)} of this site's {len(rows)} test records, with answers "
        f"of at most {limit} tokens. This page quotes the records, so protect it as you protect them.",
    ]
    if not others:
        notes.append(
            "Any personalized adapter (the folder `home`) is not shown. "
            "For its page, run `raflora predict FOLDER FILE --compare --out PAGE.html`."
        )
    if num_left_out := count - len(found):
        notes.append(f"Left out for lack of a separate prompt within data.max_length: {num_left_out}.")
    return comparison_page(found, notes, title=last, others=others)


def _question(row: Row, tokens: Tokens, config: WorkerConfig, task: str) -> Question:
    """Prepare a record. The reference is a preference pair's chosen response, or a plain text's second half."""
    data = config.data
    if isinstance(tokens, ImageTokens):
        return question_in(row, ImageAnswerRecords(tokens, data))
    if task_spec(task).target is Target.PREFERENCE:
        chosen = row[data.chosen_column]
        turns = turns_in(chosen)
        if len(turns) > 1:  # the response repeats the conversation
            row = replace(row, values={**row.values, data.messages_column: turns})
        else:
            row = replace(row, values={**row.values, data.response_column: chosen})
    elif format_of(row, data) == TEXT:
        text = row.text(data.text_column)[:_CONTINUED_CHARACTERS]
        middle = max(text.find(" ", len(text) // 2), len(text) // 2)
        row = replace(row, values={data.prompt_column: text[:middle], data.response_column: text[middle:]})
        data = data.model_copy(
            update={"format": "auto", "chat": False, "prompt_template": "{prompt}", "system_message": ""}
        )
    return question_in(row, AnswerRecords(tokens, data, continues_text=False))
