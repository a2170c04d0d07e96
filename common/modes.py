"""A federation's two modes: how a site's values are protected, and which parts of the adapter it trains.

Settings, journals and messages store each mode as several fields. Code that depends on a mode asks these enums.
"""

from enum import StrEnum


class Protection(StrEnum):
    """What the coordinator sees of a site's values. A site's own DP-SGD is independent of this."""

    PLAIN = "plain"  # the values themselves
    SECURE = "secure"  # only their sum over the sites (secure aggregation)
    PRIVATE = "private"  # only that sum, of clipped values with noise

    @classmethod
    def of(cls, *, is_masked: bool, is_noised: bool) -> Protection:
        """Return the protection that these stored fields describe."""
        if is_noised:
            return cls.PRIVATE
        return cls.SECURE if is_masked else cls.PLAIN

    @property
    def is_masked(self) -> bool:
        """Whether updates go through secure aggregation."""
        return self is not Protection.PLAIN


class TrainedParts(StrEnum):
    """What a site trains in each adapted layer."""

    FACTORS = "factors"  # its slice of the LoRA factors
    FACTORS_AND_CORE = "factors_and_core"  # also a core matrix of the global rank
    CORE = "core"  # only a core matrix of the global rank, between frozen bases

    @classmethod
    def of(cls, *, trains_core: bool, has_extra_core: bool) -> TrainedParts:
        """Return the parts that these stored fields describe."""
        if trains_core:
            return cls.CORE
        return cls.FACTORS_AND_CORE if has_extra_core else cls.FACTORS
