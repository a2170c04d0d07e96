"""What the operator learns of the sites' own tests of an adapter (raflora.v1.SiteRecord.clearance)."""

from collections.abc import Mapping

CLEARED = "cleared"  # it has passed a complete test, and failed none
LEAKAGE = "leakage"  # it has failed a test
WITHDRAWN = "withdrawn"  # it may hold a person who has opted out since
UNTESTED = "untested"
REPORTED = (CLEARED, LEAKAGE, WITHDRAWN, UNTESTED)
DOUBTED = "doubted"  # another round's adapter has failed a test, and this one has no result
IN_WORDS = {
    CLEARED: "has passed their leakage test",
    LEAKAGE: "has failed their leakage test",
    WITHDRAWN: "may hold a person who has opted out",
    DOUBTED: "was not tested, and that another round has failed their leakage test",
}


def clearance_in(reported: Mapping[int, str], number: int) -> str:
    """Return a site's word on a round's adapter, from its reports by round. A pass holds only for its own round."""
    own = reported.get(number, UNTESTED)
    if own == LEAKAGE:
        return own
    if WITHDRAWN in reported.values():
        return WITHDRAWN
    return DOUBTED if own == UNTESTED and LEAKAGE in reported.values() else own
