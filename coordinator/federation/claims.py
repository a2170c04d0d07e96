"""The differential privacy that sites claim, and the claim that covers several contributions of one site."""

from dataclasses import dataclass

UNITS = ("", "record", "group", "person")  # from the weakest to the strongest


@dataclass(frozen=True)
class PrivacyClaim:
    """The differential privacy parameters that a site reports. The coordinator cannot verify them."""

    epsilon: float
    delta: float
    shares_noise: bool = False
    unit: str = ""  # one of UNITS; empty: not reported
    group_by: str = ""  # what tells the persons or groups apart, in the site's words; empty: not reported


def weakest(one: PrivacyClaim | None, other: PrivacyClaim | None) -> PrivacyClaim | None:
    """Return the strongest claim that both imply. None stands for a contribution without a privacy budget."""
    if one is None or other is None:
        return None
    if one == other:
        return one
    unit = min(one.unit, other.unit, key=UNITS.index)
    columns = {claim.group_by for claim in (one, other) if claim.unit == unit}
    if unit == "group" and len(columns) > 1:  # a group by one column may span several by the other
        unit = "record"
    return PrivacyClaim(
        epsilon=max(one.epsilon, other.epsilon),
        delta=max(one.delta, other.delta),
        shares_noise=one.shares_noise or other.shares_noise,
        unit=unit,
        group_by=columns.pop() if len(columns) == 1 else "",
    )
