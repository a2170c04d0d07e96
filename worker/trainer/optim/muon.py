"""The orthogonalization that both kinds of Muon apply to their momentum, by Newton-Schulz iterations.

The coefficients are from Jordan et al., "Muon" (2024). `torch.optim.Muon` is not used: it computes in bfloat16, which
is slow on most CPUs and on older GPUs, and it handles one matrix at a time.
"""

import torch

_ITERATIONS = 5
_COEFFICIENTS = 3.4445, -4.7750, 2.0315


def orthogonalized(matrices: torch.Tensor, iterations: int = _ITERATIONS) -> torch.Tensor:
    """Return a batch of square or wide matrices with their singular values, except for tiny ones, moved close to 1."""
    linear, cubic, quintic = _COEFFICIENTS
    result: torch.Tensor = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp(min=1e-20)
    for _ in range(iterations):
        gram = result @ result.mT
        result = torch.baddbmm(result, torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic), result, beta=linear)
    return result
