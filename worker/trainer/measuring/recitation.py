"""The test of which identifiers an adapter gives away, in two steps. It needs no test records.

First, the model reads each record up to an identifier, and recites it if each of its tokens is the first choice. Then
a language model answers the examples' questions in its own words, which may hold any of the site's identifiers. What
the base model writes in the same place does not count.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch.nn import functional

from raflora.common.tasks import Input, task_spec
from raflora.worker.data.arrow_files import batched
from raflora.worker.data.loading import Example
from raflora.worker.data.progress import with_progress
from raflora.worker.deidentification.document import plain_text
from raflora.worker.deidentification.phrases import Phrases, Words, key_of
from raflora.worker.deidentification.report import kinds_in_words
from raflora.worker.deidentification.targets import Target
from raflora.worker.site_state.recitation import Recitation, Recited, Standing
from raflora.worker.trainer.measuring.example_texts import ExampleReader
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, answers_at_once, generate
from raflora.worker.trainer.measuring.identifier_search import Case, Cases, Pace, Personal, find_cases
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.modes import adapters_off, evaluation_mode
from raflora.worker.trainer.tasks.language.logit_tiles import scores_of_targets
from raflora.worker.trainer.tasks.language.objective import LanguageCollator
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, Preparation, longest_input, tokenizer_in

TEXT_BATCH = 4  # the logits over a whole vocabulary are large
_TILED_BATCHES = 3  # are computed together if the logits exist only a tile at a time, and share more tokens
_MAX_QUESTIONS = 256
_MAX_NEW_TOKENS = 128
_SPARE_TOKENS = 16  # for another wording of the answer
_LAST_START = 0.9  # of the time limit; what has begun by then must still end


class _TimeIsUpError(Exception):
    """The time limit has ended a generation."""


@dataclass(frozen=True)
class TargetScores:
    """An example's trained tokens, with the loss of each and whether it is the most likely one."""

    tokens: torch.Tensor
    losses: torch.Tensor
    hits: torch.Tensor


@dataclass(frozen=True)
class _Question:
    """A prompt whose trained answer has a value."""

    case: Case
    prompt: Sequence[int]
    text: str
    keys: frozenset[str]  # of the answer's values
    num_tokens: int  # of the answer, up to its last value


@dataclass
class _Test:
    """The model, and its results so far by the values' keys."""

    model: AdaptedModel
    preparation: Preparation
    reader: ExampleReader
    found: Cases
    standings: Mapping[str, Standing]
    pace: Pace
    recited: dict[str, Recited] = field(default_factory=dict)
    known_to_base: set[str] = field(default_factory=set)

    @property
    def is_plain(self) -> bool:
        """Whether it is a language model that reads only text."""
        spec = task_spec(self.model.task.name)
        return spec.is_language_model and not spec.is_vision_language

    def note(self, key: str, case: Case, *, question: str, answer: str) -> None:
        value = self.found.values[key]
        self.recited[key] = Recited(value.text, value.kind, self.standings[key], case.where, question, answer)


def measure_recitation(
    model: AdaptedModel, personal: Personal, batch_size: int, *, preparation: Preparation, pace: Pace
) -> Recitation:
    """Ask the loaded adapter for the identifiers. The preparation must not store its examples."""
    reader = ExampleReader(getattr(preparation, "tokenizer", None) or tokenizer_in(model.folder), model.task.name)
    found = find_cases(personal, preparation, reader, pace)
    test = _Test(model, preparation, reader, found, personal.standings, pace)
    cases = _new_values_first(found.by_example)
    at_once = batch_size * _TILED_BATCHES if test.is_plain and batch_size > 1 else batch_size
    done = 0
    for batch in batched(with_progress(cases, "asking for identifiers", unit="texts"), at_once):
        if not pace.has_time(done, len(cases), _LAST_START):
            break
        _continue(test, batch)
        done += len(batch)
    questions = _questions(test, cases[:done]) if test.is_plain else []
    num_asked = 0
    longest = max((len(one.prompt) + _answer_limit(one) for one in questions), default=1)
    with suppress(_TimeIsUpError):
        shown = with_progress(questions, "asking for identifiers", unit="questions")
        for some in batched(shown, answers_at_once(model, longest) * batch_size // TEXT_BATCH):
            _ask(test, some)
            num_asked += len(some)
    recited = {key: one for key, one in test.recited.items() if key not in test.known_to_base}
    untested = {one.value.key for case in cases[done:] for one in case.targets} - {*recited, *test.known_to_base}
    unsure = {key for key in found.values if personal.standings[key] is Standing.UNSURE}
    tested = found.values.keys() - untested - test.known_to_base - unsure
    return replace(
        personal.untested,
        recited=tuple(recited.values()),
        num_tested=len(tested),
        tested_kinds=kinds_in_words(Counter(found.values[key].kind for key in tested)),
        num_replaced=sum(personal.standings[key] is Standing.REPLACED for key in tested),
        num_in_prompts=sum(personal.standings[key] is Standing.PRESENT for key in found.in_prompts),
        num_known_to_base=len(test.known_to_base - unsure),
        num_untested=len(untested),
        num_unsearched=found.num_unsearched,
        num_unasked=len(questions) - num_asked,
    )


def target_scores(model: AdaptedModel, inputs: Mapping[str, Any]) -> Iterator[TargetScores]:
    """Return each example's results on its trained tokens. A language model's logits exist only a tile at a time."""
    spec = task_spec(model.task.name)
    labels = inputs["labels"] if spec.is_encoder_decoder else inputs["labels"][:, 1:]
    is_target = labels >= 0
    if spec.is_language_model:
        losses, hits = scores_of_targets(model.live, inputs)
    else:
        logits = model.live(**inputs).logits
        rows = [(own[wanted].float(), ids[wanted]) for own, ids, wanted in zip(logits, labels, is_target, strict=True)]
        losses = torch.cat([functional.cross_entropy(own, ids, reduction="none") for own, ids in rows])
        hits = torch.cat([own.argmax(-1).eq(ids) for own, ids in rows])
    parts = (each.split(is_target.sum(1).tolist()) for each in (labels[is_target], losses, hits))
    return (TargetScores(*own) for own in zip(*parts, strict=True))


def _new_values_first(by_example: Sequence[Sequence[Case]]) -> list[Case]:
    """Order the examples so that a time limit leaves out repeated and unsure values first, and return their cases."""
    seen = Counter[str]()
    ranks = []
    for cases in by_example:
        values = [one.value for case in cases for one in case.targets]
        ranks.append(min((value.is_unsure, seen[value.key]) for value in values))
        seen.update(value.key for value in values)
    order = sorted(range(len(by_example)), key=ranks.__getitem__)
    return [case for number in order for case in by_example[number]]


def _continue(test: _Test, cases: Sequence[Case]) -> None:
    """Note the values with which the adapter continues the text before them, and which of them the base model does."""
    with evaluation_mode(test.model.live), test.model.without_repeated_work():
        if not (hits := _continued(test, cases)):
            return
        with adapters_off(test.model.live, with_saved=True):
            of_base = _continued(test, cases)
    test.known_to_base.update(target.value.key for case, target in hits if (case, target) in of_base)
    for case, target in hits:
        text = case.text.parts[target.part].text
        question = case.text.text_before(target.part) + text[: target.start]
        test.note(target.value.key, case, question=question, answer=text[target.start : target.end])


def _continued(test: _Test, cases: Sequence[Case]) -> list[tuple[Case, Target]]:
    model = test.model
    spec = task_spec(model.task.name)
    collator = LanguageCollator(test.reader.tokenizer) if test.is_plain else test.preparation.collator
    batch = collator([_example_of(test, case) for case in cases])
    if spec.input is Input.AUDIO:  # the recording holds every identifier of its transcript
        batch["input_features"] = torch.zeros_like(batch["input_features"])
    inputs = {name: value.to(model.device) for name, value in batch.items()}
    found = []
    for case, scores in zip(cases, target_scores(model, inputs), strict=True):
        predicted = _predicted_places(test.reader, case)
        hits = dict(zip(predicted, scores.hits, strict=False))
        for target in case.targets:
            places = test.reader.places_of(case.text, target)
            # Any record could begin a text, so its first token serves as the prompt.
            is_first = not target.start and not case.text.text_before(target.part) and len(places) > 1
            if places and all(hits.get(place, False) for place in places[is_first:]):
                found.append((case, target))
    return found


def _predicted_places(reader: ExampleReader, case: Case) -> list[int]:
    """Return the indices of the tokens that are predicted: an encoder's whole answer, or else those of the targets."""
    if reader.has_encoder:
        return list(range(len(case.text.tokens[0]), sum(map(len, case.text.tokens))))
    return sorted({place for target in case.targets for place in reader.places_of(case.text, target)} - {0})


def _example_of(test: _Test, case: Case) -> Example:
    spec = task_spec(test.model.task.name)
    ids = case.text.tokens_before(len(case.text.parts))
    most = longest_input(test.model.base)
    if spec.is_encoder_decoder:
        given = case.text.tokens[0]
        return {**case.source(), **({"input_ids": given[:most]} if given else {}), "labels": ids[len(given) :][:most]}
    trained = set(_predicted_places(test.reader, case))
    labels = [token if place in trained else IGNORE_INDEX for place, token in enumerate(ids)]
    if spec.is_vision_language:
        return {**case.source(), "input_ids": ids, "labels": labels}
    end = min(most, max(trained, default=0) + 1)
    return {"input_ids": ids[:end], "labels": labels[:end]}


def _questions(test: _Test, cases: Sequence[Case]) -> list[_Question]:
    """Return the distinct prompts, beginning with those whose values the adapter has recited."""
    found: dict[tuple[int, ...], _Question] = {}
    for case in cases:
        for target in (one for one in case.targets if case.text.parts[one.part].is_trained):
            start = case.text.answer_start(target.part)
            if text := case.text.text_before(start).strip():
                prompt = tuple(case.text.tokens_before(start))
                known = found.get(prompt, _Question(case, prompt, text, frozenset(), 0))
                length = max(known.num_tokens, test.reader.places_of(case.text, target).stop - len(prompt))
                found[prompt] = replace(known, keys=known.keys | {target.value.key}, num_tokens=length)
    return sorted(found.values(), key=lambda one: one.keys.isdisjoint(test.recited))[:_MAX_QUESTIONS]


def _ask(test: _Test, questions: Sequence[_Question]) -> None:
    """Note the values in the adapter's own answers, and in the base model's where the adapter has recited one."""
    written = Phrases({key_of(value.text): key for key, value in test.found.values.items()})
    doubted = {}
    hits = []
    for question, answer in zip(questions, _answers(test, questions), strict=True):
        named = {key for _, _, key in written.find(Words(plain_text(answer)))}
        named = {key for key in named if not test.found.values[key].is_held_by(question.text)}
        hits += [(key, question, answer) for key in named]
        if keys := named | (question.keys & test.recited.keys()):
            doubted[question.text] = replace(question, keys=frozenset(keys))
    with adapters_off(test.model.live, with_saved=True):
        answers = _answers(test, list(doubted.values())) if doubted else []
    for question, answer in zip(doubted.values(), answers, strict=True):
        test.known_to_base |= question.keys & {key for _, _, key in written.find(Words(plain_text(answer)))}
    for key, question, answer in hits:  # only now, since the time may be up before the base model has answered
        if key in question.keys or key not in test.recited:
            test.note(key, question.case, question=question.text, answer=answer)


def _answers(test: _Test, questions: Sequence[_Question]) -> list[str]:
    def check_time(done: int, total: int, _loss: float) -> None:
        if not test.pace.has_time(done, total, _LAST_START):
            raise _TimeIsUpError

    check_time(0, 1, 0.0)
    tokenizer = test.reader.tokenizer
    longest = longest_input(test.model.base)
    limit = min(max(map(_answer_limit, questions)), longest // 2)
    writer = DecodingOptions(tokenizer, limit, getattr(test.preparation, "ends", [tokenizer.eos_token_id]))
    prompts = [one.prompt[limit - longest :] for one in questions]
    cuts = CutTexts(is_deferred=True)
    return generate(test.model, prompts, writer=writer, batch=len(prompts), report=check_time, cuts=cuts)


def _answer_limit(question: _Question) -> int:
    return min(question.num_tokens + _SPARE_TOKENS, _MAX_NEW_TOKENS)
