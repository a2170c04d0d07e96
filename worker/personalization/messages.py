"""Whether the federation was worth it for this site, in one sentence: a number, or why there is none."""

from collections.abc import Sequence

from raflora.worker.personalization.selection import Adapter, Outcomes, choose, share

ASK_LATER = "`raflora home` says what the federation gained this site, and makes an adapter of its own"
OWN_CODE = (
    'with home = "afterwards" in its settings this site\'s own code also makes an adapter of its own, and is told what '
    "the federation gained it: start it once more, while the coordinator still answers"
)
_UNTOLD = "What the federation gained you cannot be told: "
_MORE_RECORDS = " More held-out records would help: data.test, or what your own code evaluates on."


def gain_sentence(outcomes: Outcomes) -> str:
    """What the site gained over training alone, with its uncertainty.

    "With the federation" is the adapter that the site keeps; where that is the one trained alone, the federation's
    trained on at home, which it could have had instead.
    """
    count = len(outcomes.home)
    if outcomes.untold:
        return f"{_UNTOLD}{outcomes.untold}."
    if not count:
        return f"{_UNTOLD}no records are held out (data.test or data.holdout)."
    if not outcomes.tell_something:
        why = "all of one class" if outcomes.num_classes == 1 else "too few"
        records = "1 held-out record is" if count == 1 else f"{count} held-out records are"
        return f"{_UNTOLD}your {records} {why}."
    kept = choose(outcomes)
    federated = outcomes.of(Adapter.HOME if kept is Adapter.ALONE else kept)
    if not outcomes.alone:
        together = f"with the federation {_percent(share(federated))} %"
        return f"On your {count} held-out records: {together}; nothing was trained alone to compare it with."
    ending = " Alone is better here, and is what you keep." if kept is Adapter.ALONE else ""
    if not outcomes.difference(federated, than=outcomes.alone).is_clear:
        ending += _MORE_RECORDS
    return f"On your {count} held-out records: {_beside(outcomes, federated)}.{ending}"


def reason_in(sentence: str) -> str:
    """Of a gain's sentence that has no number, why."""
    return sentence.removeprefix(_UNTOLD)


def first_sentence(outcomes: Outcomes) -> str:
    """What is known before anything is trained alone."""
    together, home = (_percent(share(one)) for one in (outcomes.together, outcomes.home))
    return (
        f"First answer, on your {len(outcomes.home)} held-out records: the federation's adapter {together} %, trained "
        f"on at home {home} %. What you would have alone comes next, and what you keep is made of both."
    )


def sentence_so_far(outcomes: Outcomes, part: float) -> str:
    """While it is trained alone, of which this part is done."""
    federated = outcomes.of(Adapter.HOME if choose(outcomes) is Adapter.ALONE else choose(outcomes))
    return f"Provisional, after {100 * part:.0f} % of the steps alone: {_beside(outcomes, federated)}."


def _beside(outcomes: Outcomes, federated: Sequence[float]) -> str:
    """Alone, with the federation, and their difference."""
    gained = outcomes.difference(federated, than=outcomes.alone)
    # The difference of the numbers as they stand there, so that a reader's own subtraction agrees.
    told = _rounded(share(federated)) - _rounded(share(outcomes.alone))
    verdict = "" if gained.is_clear else ": too close to tell"
    return (
        f"alone {_percent(share(outcomes.alone))} %, with the federation {_percent(share(federated))} % "
        f"({told:+.1f}, give or take {_percent(gained.give_or_take)}{verdict})"
    )


def _percent(part: float) -> str:
    return f"{_rounded(part):.1f}"


def _rounded(part: float) -> float:
    return round(100 * part, 1)
