"""How a site's adapters do on its held-out records."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from raflora.worker.personalization.context import PersonalizationContext
from raflora.worker.personalization.resumable_run import DTYPE
from raflora.worker.personalization.selection import FEW_RECORDS, Outcomes
from raflora.worker.personalization.selection import Adapter as Kept
from raflora.worker.trainer_protocol import Evaluate, Evaluated, EvaluationPlan, ProgressMade

MAX_RECORDS = 2000  # held-out ones that are looked at: more hardly change the uncertainty, and take time
_COUNTED = ("accuracy", "exact_match")  # of what a site's own code measures, the shares of records that are right
_NO_RECORDS = (
    "your code evaluates nothing; give raflora.join `evaluate` and `num_test_examples`, or the Trainer an eval_dataset "
    "and compute_metrics"
)
_NO_MEASURE = (
    f"your evaluation returns no {' or '.join(_COUNTED)}, from 0 to 1; with `outcomes`, a list with such a number for "
    "each record, any measure will do (`raflora docs python`)"
)


class Judge:
    """Remembers how each adapter did last."""

    def __init__(self, bench: PersonalizationContext, handed: Evaluate) -> None:
        self._bench = bench
        self._handed = handed
        self._found: dict[Kept, Evaluated] = {}

    async def see(self, kept: Kept, path: Path) -> None:
        """Evaluates it, if anything can come of that."""
        if self._bench.loaded.num_test_examples > FEW_RECORDS:
            self._found[kept] = await self._judged(kept, path)

    @property
    def outcomes(self) -> Outcomes:
        """Of all that were seen."""
        count, is_own_code = self._bench.loaded.num_test_examples, self._bench.past.is_of_own_code
        if is_own_code and not count:
            return Outcomes((), (), (), untold=_NO_RECORDS)
        if count <= FEW_RECORDS:  # nothing would be told apart
            return Outcomes((), (), (0.0,) * count)
        if is_own_code:
            return by_own_measure(self._found)
        outcomes = _of({kept: evaluated.outcomes for kept, evaluated in self._found.items()})
        return replace(outcomes, num_classes=next(iter(self._found.values())).num_classes)

    async def _judged(self, kept: Kept, path: Path) -> Evaluated:
        handed, bench = self._handed, self._bench
        order = Evaluate(
            slice_path=str(path),
            lora_rank=handed.lora_rank,
            scaling=handed.scaling,
            wire_dtype=DTYPE,
            plan=EvaluationPlan(max_examples=MAX_RECORDS),
            remainder=None if kept is Kept.ALONE else handed.remainder,
            by_record=True,
            trains_core=bench.trains_core,
        )
        async with bench.trainer.turn("home"):
            return await bench.trainer.evaluate(order, _ignore)


def by_own_measure(found: Mapping[Kept, Evaluated]) -> Outcomes:
    """What a site's own evaluation says of them."""
    if all(evaluated.outcomes for evaluated in found.values()):
        return _of({kept: evaluated.outcomes for kept, evaluated in found.items()})
    for name in _COUNTED:
        if all(name in evaluated.metrics for evaluated in found.values()):
            counted = {kept: _counted(evaluated, name) for kept, evaluated in found.items()}
            return replace(_of(counted), is_paired=False)
    return Outcomes((), (), (), untold=_NO_MEASURE)


def _of(found: Mapping[Kept, Sequence[float]]) -> Outcomes:
    together = found.get(Kept.TOGETHER, ())
    # Until some steps at home are made, it is the federation's adapter that the site has.
    return Outcomes(alone=found.get(Kept.ALONE, ()), together=together, home=found.get(Kept.HOME, together))


def _counted(evaluated: Evaluated, name: str) -> Sequence[float]:
    """So many right ones as the share means."""
    count = evaluated.num_examples
    right = round(evaluated.metrics[name] * count)
    return (1.0,) * right + (0.0,) * (count - right)


def _ignore(progress: ProgressMade) -> None:
    """Nobody waits for it."""
