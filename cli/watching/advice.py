"""Information derived from a status: advice for its warnings, its changes, and the sites that report no gain."""

_UNTRAINED_RANKS = (
    "Bring back a site of that rank, or run `raflora evict` for sites that will not return. Until then, the adapter "
    "keeps what it has learned in those ranks."
)
# Both tables match on the wording of the coordinator's warnings (see coordinator/watching/warnings.py).
_ADVICE = (
    ("the federation paused itself", "When the sites are available again, run `raflora resume`."),
    ("a worker could not join", "Check the log at that site. `raflora doctor` there also detects most causes."),
    ("uploads are refused", "Free disk space, or restart the coordinator with a larger limits.disk_bytes."),
    ("round ", "Free disk space. The coordinator retries automatically at least once a minute."),
    ("ranks ", _UNTRAINED_RANKS),
    ("rank ", _UNTRAINED_RANKS),
)
_ADVICE_MARKERS = (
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
    """Return advice for a coordinator warning, or an empty string if the warning already includes advice."""
    if any(words in warning for words in _ADVICE_MARKERS):
        return ""
    return next((advice for beginning, advice in _ADVICE if warning.startswith(beginning)), "")
