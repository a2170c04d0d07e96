"""What a site is told about its local pass: the time beforehand, and the comparison afterwards. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from raflora.common.reports.knowledge import Knowledge
from raflora.common.telemetry.metric_names import CHANCE
from raflora.common.text.durations import approximate_duration
from raflora.worker.agent.personalization.gain import TITLES, Gain, ModelScore, score_text, score_title
from raflora.worker.agent.personalization.local_pass.plan import Choice
from raflora.worker.agent.personalization.messages import LOCAL_ONLY, no_comparison
from raflora.worker.agent.personalization.recipe import Stage
from raflora.worker.agent.personalization.selection import (
    PSEUDO_RECORDS,
    Difference,
    difference,
    mean_difference,
    share,
    too_few_to_compare,
)
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import FACTS_FILE, UNFINISHED, Evaluated

_LIMIT = "max_personalization_seconds"
SHORTENED = f"The local pass took only {{}} of its {{}} steps, because of {_LIMIT}."
NOTHING_LEFT = "The global adapter gets {:.0%} of your {} right, so it needs no local pass."
RAISED_RANK = "Without a limit, it trains rank {} if that fits, which can take longer than the rank of the rounds."
NO_MEMORY = "Rank {} does not fit in memory, so the local pass trains rank {}."
LOWER_RANK = "The local pass trained only rank {} of {}."
FEWER_PASSES = "The personalized adapter has had one more pass over your records than the local-only one."
WARM_START = "The gain includes the federation's warm start, since the local-only adapter started from the base model."
NO_TIME = (
    f"The local-only baseline did not fit into {_LIMIT}, so the gain over training alone is not known. "
    f"To add it, run `raflora personalize STATE_DIR --set {_LIMIT}=0` after the worker has exited."
)
_FORGOTTEN = {
    Kept.HOME: "It knows the other sites' topics less well than the global adapter, which no site can measure.",
    Kept.ALONE: "It knows nothing that the other sites have taught.",
}
_USE_GLOBAL = (
    "For questions on the other sites' topics, use the global adapter (`adapter` in the state folder) only if the "
    "operator's `raflora status` recommends it."
)


def time_sentence(own: Stage | None, alone: Stage | None, seconds_per_step: float, *, is_cut: bool) -> str:
    """Say how long the training will take at the speed of the federation's rounds, and whether the limit cuts it."""
    first = own.plan.local_steps * seconds_per_step if own else 0.0
    words = (
        f"Your model takes about {approximate_duration(first)} of training" if own else "Your model needs no training"
    )
    if alone is not None:
        total = approximate_duration(first + alone.plan.local_steps * seconds_per_step)
        words += f", or {total} in all with the local-only baseline" if own else f", and the baseline about {total}"
    limit = "The local-only baseline is left out because of" if is_cut else "To limit the training, set"
    return f"{words}. Scoring takes extra time. {limit} {_LIMIT}."


def ready_sentence(choice: Choice) -> str:
    """Say that the site has a model, before it is compared."""
    return f"Your model is ready to use: the {TITLES[choice.kept].lower()}."


def gain_of(choice: Choice, scores: Mapping[str, Evaluated], num_held_out: int, notes: Sequence[str]) -> Gain:
    """Return the gain from each model's scores on the test records. There are none if too few are held out."""
    kept = f"This site keeps the {TITLES[choice.kept].lower()}."
    if forgotten := _FORGOTTEN.get(choice.kept):
        kept += f" {forgotten} {_USE_GLOBAL}"
    if not scores:
        reason = no_comparison(num_held_out, too_few_to_compare(has_local_pass=True))
        return Gain(" ".join([reason, *notes, kept]), choice.kept)
    home = scores.get(Kept.HOME, scores[Kept.TOGETHER])
    joined = scores[Kept.TOGETHER] if choice.kept is Kept.TOGETHER else home
    gain = Gain(
        sentence=" ".join([_comparison(joined, scores.get(Kept.ALONE)), *_warnings(scores[choice.kept]), *notes, kept]),
        kept=choice.kept,
        metric=joined.metric,
        models=tuple(_row(name, scores[name]) for name in TITLES if name in scores),
        constant_answer=scores[choice.kept].metrics.get(CHANCE),
    )
    if (alone := scores.get(Kept.ALONE)) is None:
        return gain
    is_alone_better = share(alone.outcomes) > share(joined.outcomes) and choice.kept is not Kept.ALONE
    return replace(
        gain,
        sentence=gain.sentence + f" {LOCAL_ONLY}" * is_alone_better,
        num_records=len(joined.outcomes),
        alone=share(alone.outcomes),
        together=share(scores[Kept.TOGETHER].outcomes),
        home=share(home.outcomes),
        give_or_take=min(1.0, _score_lead(joined, alone).give_or_take),
        loss_give_or_take=mean_difference(joined.losses, than=alone.losses).give_or_take,
    )


def with_knowledge(gain: Gain, knowledge: Knowledge) -> Gain:
    """Begin the result with what the site's model knows, if anything was counted."""
    if not (known := knowledge.in_words("your")):
        return gain
    words = [f"Your model {known}."]
    if knowledge.is_poor:
        words.append("That is too few to rely on its answers.")
    if not knowledge.num_questions:
        words.append("That is in your records' wording; `data.questions` tests others.")
    if knowledge.num_known < knowledge.num_facts or knowledge.num_right < knowledge.num_questions:
        words.append(f"`{FACTS_FILE}` in the state folder lists what it gets wrong.")
    return replace(gain, sentence=" ".join([*words, gain.sentence]), knowledge=knowledge)


def _row(name: str, found: Evaluated) -> ModelScore:
    return ModelScore(str(name), share(found.outcomes), share(found.losses))


def _comparison(joined: Evaluated, alone: Evaluated | None) -> str:
    metric = joined.metric
    records = f"On your {len(joined.outcomes)} test records"
    score = score_text(metric, share(joined.outcomes))
    if alone is None:
        return f"{records}, your model has {score} {score_title(metric)} and a loss of {share(joined.losses):.3f}."
    by_score = _verdict(_score_lead(joined, alone))
    by_loss = _verdict(mean_difference(alone.losses, than=joined.losses))
    return (
        f"{records}, joining gives {score} {score_title(metric)} against {score_text(metric, share(alone.outcomes))} "
        f"alone ({by_score}), and a loss of {share(joined.losses):.3f} against {share(alone.losses):.3f} ({by_loss})."
    )


def _score_lead(joined: Evaluated, alone: Evaluated) -> Difference:
    """Return the lead with a margin that covers its whole interval, which on a few records is centered nearer to 0."""
    lead = difference(joined.outcomes, than=alone.outcomes)
    shift = abs(lead.mean) * PSEUDO_RECORDS / (len(joined.outcomes) + PSEUDO_RECORDS)
    return replace(lead, give_or_take=lead.give_or_take + shift)


def _verdict(lead: Difference) -> str:
    if not lead.is_clear:
        return "too close to tell"
    return "clearly better" if lead.mean > 0 else "clearly worse"


def _warnings(kept: Evaluated) -> list[str]:
    found = []
    if CHANCE in kept.metrics and share(kept.outcomes) <= kept.metrics[CHANCE]:
        found.append("Your model scores no higher than the best constant answer.")
    if unfinished := kept.metrics.get(UNFINISHED):
        found.append(f"Answers that reached the token limit count as wrong: {unfinished:.0f} of {len(kept.outcomes)}.")
    return found
