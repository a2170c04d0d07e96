"""The model families that the recipe treats differently, recognized by the names of their layers.

The coordinator knows no more of a model than these names, and a site's weights may be quantized or sharded.
"""

import re
from functools import lru_cache

# A pattern in a layer's name, and the factor on Muon's step for that layer.
_STEP_FACTORS = (
    # T5's weights are 7 to 20 times larger than those of its queries, which include the attention's scale. The queries
    # dominate the slope, so the other layers take longer steps than it allows.
    (re.compile(r"coder\.block\.\d+\.layer\.\d+\.(?!\w+\.q\b)"), 16.0),
)


@lru_cache(maxsize=4096)
def layer_factor(name: str) -> float:
    """Return the factor on Muon's step for the layer, or for the core matrix, of this name."""
    return next((factor for pattern, factor in _STEP_FACTORS if pattern.search(name)), 1.0)
