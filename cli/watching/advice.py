"""What follows from a status that does not say it itself: what to do about a warning, and who told no gain."""

from raflora.v1 import status_pb2

_NOBODY = (
    "Bring back a site of that rank, or `raflora evict` who stays away for good; until then the adapter keeps what it "
    "has learnt there."
)
_ADVICE = (
    ("the federation paused itself for good", ""),
    ("the federation paused itself", "When the sites are back, `raflora resume` goes on."),
    ("a worker could not join", "Mend it at that site: its log names the cause, `raflora doctor` there most causes."),
    ("uploads are refused", "Free disk space, or start the coordinator again with a larger limits.disk_bytes."),
    ("round ", "Free disk space; the coordinator tries again by itself at least once a minute."),
    ("ranks ", _NOBODY),
    ("rank ", _NOBODY),
)
_SAYS_WHAT_TO_DO = (
    ": found ",
    ": let ",
    "; let ",
    "; look at ",
    ": give ",
    ": start ",
    ": set ",
    "`raflora ",
    "the object store ",
)


def advice_for(warning: str) -> str:
    """What to do; nothing if the warning says it."""
    if any(words in warning for words in _SAYS_WHAT_TO_DO):
        return ""
    return next((advice for beginning, advice in _ADVICE if warning.startswith(beginning)), "")


def silent_sites(status: status_pb2.FederationStatus) -> int:
    """How many that train tell no gain: they cannot, or may not, or do not know it yet."""
    evaluators = sum(evaluation.central for evaluation in status.last_round.evaluations)
    return max(0, status.clients_known - evaluators - status.gains.sites)
