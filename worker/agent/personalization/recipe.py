"""Training plans for local fine-tuning, which follows both the federation and the local-only baseline."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raflora.common.lora.training_plan import TrainingPlan

FINE_TUNING_ROUNDS = 2  # fine-tuning runs as many steps as this many final rounds had, counting an epoch's parts as one
WARM_UP = 0.1  # fraction of the fine-tuning steps used for warmup


@dataclass(frozen=True)
class Stage:
    """A stretch of training that uses one optimizer."""

    plan: TrainingPlan  # includes the number of steps
    decays: bool = False  # whether the learning rate decays to zero
    round: int = 0  # the federation round whose plan this stage repeats


def without_skew(plan: TrainingPlan) -> TrainingPlan:
    """Undo the skew factor, which protects the mean over the sites, and would hold back a site that trains alone."""
    return replace(plan, learning_rate=plan.learning_rate / (plan.skew_factor or 1.0), skew_factor=0.0)


def single_run(task: TrainingPlan, learning_rate: float, steps: int) -> Stage:
    """Return a run on all records with warmup and decay. Its result is not sent, so it also trains the token layers."""
    plan = replace(
        task,
        learning_rate=learning_rate,
        local_steps=steps,
        local_epochs=0.0,
        warmup_steps=round(WARM_UP * steps),
        freezes_token_layers=False,
    )
    return Stage(plan, decays=True)


def fine_tuning_stage(rounds: Sequence[TrainingPlan]) -> Stage:
    """Return the local fine-tuning stage that follows these rounds.

    The coordinator decays the learning rate over the rounds. That suits an average over many sites, but is too slow for
    one site, so this stage restarts at the federation's highest learning rate and decays it to zero.
    """
    count = FINE_TUNING_ROUNDS * max(1, rounds[-1].epoch_parts)
    steps = sum(plan.local_steps for plan in rounds[-count:])
    rate = max(plan.learning_rate for plan in rounds)
    return single_run(replace(rounds[-1], uses_adapter_muon=False), rate, steps)  # Muon needs rows of unit length


def fine_tuning_rounds(rounds: Mapping[int, TrainingPlan]) -> Sequence[Stage]:
    """Return local fine-tuning as rounds for a custom script, with a learning rate that decreases round by round."""
    last = sorted(rounds)[-FINE_TUNING_ROUNDS:]
    rate = max(plan.learning_rate for plan in rounds.values())
    shares = [1 - (place + 0.5) / len(last) for place in range(len(last))]
    return [
        # Change the seed, so that the script sees different examples than in the original round.
        Stage(
            replace(rounds[number], learning_rate=rate * share, seed=rounds[number].seed ^ 1, uses_adapter_muon=False),
            round=number,
        )
        for number, share in zip(last, shares, strict=True)
    ]


def local_only(stage: Stage) -> Stage:
    """Return the stage as the local-only baseline runs it. Its head is random, so it must be trained."""
    plan = replace(stage.plan, freezes_head=False, freezes_token_layers=False, muon_step=0.0, uses_adapter_muon=False)
    return replace(stage, plan=plan)


def rest_of(leg: Stage, steps_done: int) -> Stage:
    """Return the remainder of an interrupted stage. A decaying learning rate resumes from its last value."""
    if not steps_done:
        return leg
    plan = leg.plan
    left = leg.plan.local_steps - steps_done
    warm_up = max(0, plan.warmup_steps - steps_done)
    share = left / (plan.local_steps - plan.warmup_steps) if leg.decays and not warm_up else 1.0
    plan = replace(plan, local_steps=left, warmup_steps=warm_up, learning_rate=plan.learning_rate * share)
    return replace(leg, plan=plan)
