"""The lead of the answer to "How good is it?" for a language model: what it knows of the sites' records. Pure."""

from dataclasses import replace

from raflora.common.reports.knowledge import Knowledge
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.federation.state import State
from raflora.coordinator.watching.answer import Answer, capitalized

_AS_WRITTEN = "in the records' own wording. It can know far fewer in others, which a site tests with `data.questions`."


def counted_round(state: State) -> RoundRecord | None:
    """Return the result's round if its facts or questions were counted, or else, until the end, the latest such one."""
    records = (state.record_of(state.result_round), *(() if state.has_finished else reversed(state.kept_history)))
    return next((each for each in records if each and each.number and each.knowledge != Knowledge()), None)


def knowledge_in(state: State) -> Knowledge:
    """Return the counts of `counted_round`."""
    return record.knowledge if (record := counted_round(state)) else Knowledge()


def with_knowledge(quality: Answer, state: State, *, has_score: bool) -> Answer:
    """Put any counts before the score."""
    if (record := counted_round(state)) is None:
        return quality
    known = record.knowledge
    how = _AS_WRITTEN if known.num_facts and not known.num_questions else "at the sites."
    return replace(
        quality,
        headline=capitalized(known.in_words("the sites'")),
        details=(f"Asked in round {record.number}, {how}", *(f"{quality.headline}.", *quality.details) * has_score),
        needs_attention=(has_score and quality.needs_attention) or (state.has_finished and known.is_poor),
    )
