"""The strength of server momentum. Pure."""

from collections.abc import Sequence
from math import sqrt

from raflora.common.recipe.versions import Recipe


def server_momentum(recipe: Recipe, num_examples: Sequence[int], num_classes: int = 0) -> float:
    """Return the coefficient beta of `aggregation.momentum = "auto"`, for a round whose updates have these weights.

    The mean of K unrelated updates is sqrt(K) times shorter than each of them, and momentum lengthens steps by up to
    1 / (1 - beta). This keeps the step at that of `sites_without_momentum`, with K the effective number of sites.
    `num_classes` is that of a closed-form head.
    """
    sites = sum(num_examples) ** 2 / sum(count**2 for count in num_examples)
    without = recipe.few_classes_sites if 2 <= num_classes < recipe.few_classes else recipe.sites_without_momentum
    return min(recipe.max_momentum, max(0.0, 1.0 - sqrt(without / sites)))
