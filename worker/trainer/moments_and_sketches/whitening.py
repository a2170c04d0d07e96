"""Whitening of the cores' inputs for Muon, by the input moments that the round has collected so far.

Between bases from the data, a few input directions have most of the variance. They would set the step size, and all
others would hardly be learned. With the moments M at a mean eigenvalue of 1, and L L^T = I + M, Muon's direction is

    orthogonalized(G L^-T) L^-1

L^-1 lengthens no vector, so the bounds on a core (common/recipe/step_size.py) still hold.
"""

from collections.abc import Mapping, Sequence

import torch

from raflora.worker.trainer.distributed.group import Group


class InputWhitening:
    """The matrices L^-1 of all cores during one round."""

    def __init__(self, products: Mapping[torch.Tensor, torch.Tensor], group: Group) -> None:
        """`products` holds each core's sum of z z^T in this process, to which every backward pass adds."""
        self._products = products
        self._group = group
        self._steps = 0
        self._matrices = torch.empty(0)

    def for_next_step(self, cores: Sequence[torch.Tensor], is_finite: torch.Tensor) -> torch.Tensor:
        """Return [cores, rank, rank]. The moments settle quickly, so they are read only in steps 1, 2, 4 and so on."""
        self._steps += 1
        if self._steps.bit_count() == 1:
            products = torch.stack([self._products[core].to(cores[0].device) for core in cores])
            self._group.agree()
            self._group.add_up(products)
            self._matrices = whitening_matrices(products)
            if not is_finite:  # in float16, a step that overflows has counted no tokens
                self._steps -= 1
        return self._matrices

    def snapshot(self) -> dict[str, torch.Tensor]:
        """See Resumable. It includes the sums, which become the update's input moments."""
        sums = {f"moments/{number}": products for number, products in enumerate(self._products.values())}
        return {**sums, "whitening/steps": torch.tensor(self._steps), "whitening/matrices": self._matrices}

    def restore(self, saved: Mapping[str, torch.Tensor]) -> None:
        """See Resumable."""
        for number, products in enumerate(self._products.values()):
            products.copy_(saved[f"moments/{number}"])
        self._steps = int(saved["whitening/steps"])
        matrices = saved["whitening/matrices"].to(next(iter(self._products)).device)
        # The solver's result is in column order, on which the last bits of a product depend.
        self._matrices = matrices.mT.contiguous().mT if self._steps else matrices


def whitening_matrices(products: torch.Tensor) -> torch.Tensor:
    """Return L^-1 for each sum of z z^T. A sum that is zero or not finite gives the identity."""
    variances = products.diagonal(dim1=1, dim2=2).mean(dim=1)[:, None, None]
    moments = torch.where(variances.isfinite() & (variances > 0), products / variances, 0.0)
    identity = torch.eye(products.shape[1], device=products.device)
    lower = torch.linalg.cholesky(identity + moments)
    inverse: torch.Tensor = torch.linalg.solve_triangular(lower, identity, upper=False)
    return inverse
