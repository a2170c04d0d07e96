"""The sums over a round's tokens from which a site's input moments follow (common/lora/moments.py)."""

import torch


def counted_directions(inputs: torch.Tensor, gradients: torch.Tensor) -> torch.Tensor:
    """Return each token's input as a float32 unit vector, [tokens, width], or as zeros if the token does not count.

    A token counts if the loss depends on the layer's output for it. That leaves out padding in any architecture, with
    no need to know its attention masks. Unit vectors keep single tokens with huge activations from hiding all others.
    """
    inputs = inputs.detach().flatten(0, -2).float()
    lengths = torch.linalg.vector_norm(inputs, dim=1, keepdim=True)
    counts = (gradients.flatten(0, -2).abs().amax(dim=1, keepdim=True) > 0) & (lengths > 0)
    return torch.where(counts, inputs / lengths, 0.0)


def add_products(total: torch.Tensor, inputs: torch.Tensor, gradients: torch.Tensor) -> None:
    """Add z z^T to `total` for the input z of every token that counts."""
    directions = counted_directions(inputs, gradients)
    total.addmm_(directions.T, directions)
