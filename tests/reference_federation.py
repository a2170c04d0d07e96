"""A default language model's federation in one flat file: what the sites train, and how the coordinator merges it.

Every rule that decides the global adapter is written out, with its constants and with dense matrices. The service
computes the same adapter up to rounding (tests/unit/test_language_pins.py). Only four things come from its code: the
initial adapter, the download, the order of a site's records, and the conversations that the base model writes.

Left out are the compression of changes, secure aggregation, clipping, the planning of rounds, added passes, skipped
rounds and the local pass. docs/explanation/method.md has those, and the reasons.
"""

from dataclasses import dataclass
from math import exp, log, sqrt
from random import Random

import torch
from torch.func import functional_call
from torch.nn import functional

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.core_matrix import directions
from raflora.common.recipe.cursor import Cursor, round_blocks
from raflora.simulation.clients.distribution import AdapterDistributor

LEARNING_RATE = 1e-3
FINAL_FRACTION = 0.1
PARTS = 3  # a pass over a site's records takes three rounds
MUON_MOMENTUM = 0.8
STEP_OF_A = 60  # a step's spectral norm over the learning rate
STEP_OF_B = 80  # the same, relative to the base model's weights
REPLAY_WEIGHT = 0.8


@dataclass
class Layer:
    """One layer at one site in one round. It computes W x + B A x + U (frozen + K) V x."""

    A: torch.Tensor  # [rank, inputs], trained: the first directions of the global adapter, the site's rank slice
    B: torch.Tensor  # [outputs, rank], trained
    K: torch.Tensor  # [global rank, global rank], trained: the core matrix, which starts at zero
    U: torch.Tensor  # [outputs, global rank]: all directions of the global adapter, with unit length
    V: torch.Tensor  # [global rank, inputs]
    frozen: torch.Tensor  # diagonal: the strengths of the directions above the site's rank
    velocities: list  # Muon's momentum for A, B and K

    def product(self):
        return self.B @ self.A + self.U @ (self.frozen + self.K) @ self.V


def federate(model, examples, collator, manifest, sites):
    """Return each adapted layer's change after all rounds.

    `model` is a transformers model without an adapter, and `manifest` holds the federation's settings. Each site has a
    rank and the indices of its records among the tokenized `examples`, and comes with its conversations for replay.
    """
    num_rounds = round(manifest.rounds.passes * PARTS)
    adapter = tensors_of(manifest.first_adapter())  # by layer, (B, A): B is zero, and A has random orthonormal rows
    earlier = adapter
    for number in range(1, num_rounds + 1):
        left = min(1, (num_rounds - number) / (num_rounds / 3))  # of the cooldown, which takes the last third
        rate = LEARNING_RATE * (FINAL_FRACTION + (1 - FINAL_FRACTION) * left)
        rate *= sqrt(min(1, 20 / num_rounds))  # the noise of many rounds adds up
        updates = []
        weights = []
        for site, conversations in sites:
            layers = download(manifest, adapter, site.rank)
            batches = [collator([examples[n] for n in batch]) for batch in next_batches(manifest, site, number)]
            random = Random(manifest.plan(number, site.client_id).seed)  # noqa: S311
            order = random.sample(range(len(conversations)), 2 * len(batches))
            replayed = [conversations[order[2 * step : 2 * step + 2]] for step in range(len(batches))]
            train(model, layers, batches, replayed, rate)
            updates.append(layers)
            weights.append(update_weight(site.num_examples, manifest))
        beta = server_momentum([site.num_examples for site, _ in sites]) if number >= 3 else 0.0
        merged = {
            name: merge(adapter[name], earlier[name], [update[name] for update in updates], weights, beta)
            for name in adapter
        }
        earlier, adapter = adapter, merged
    return {name: (B @ A).numpy() for name, (B, A) in adapter.items()}


# ---------------------------------------------------------------- a site


def train(model, layers, batches, replayed, rate):
    """Take one Muon step per batch. Its length does not depend on the gradient's."""
    base = {name: model.get_submodule(name).weight.detach() for name in layers}
    rank, global_rank = next((len(layer.A), len(layer.K)) for layer in layers.values())
    of_B = STEP_OF_B * weight_scale(base.values()) / sqrt(len(layers)) * min(4, sqrt(global_rank / rank))
    rate *= sqrt(4 / max(4, len(batches)))  # the noise of many steps adds up
    for batch, conversations in zip(batches, replayed, strict=True):
        weights = {f"{name}.weight": base[name] + layer.product() for name, layer in layers.items()}
        loss = functional_call(model, weights, (), batch).loss
        logits = functional_call(model, weights, (conversations.tokens,)).logits
        (loss + REPLAY_WEIGHT * divergence(logits, conversations)).backward()
        for layer in layers.values():
            steps = STEP_OF_A, of_B, of_B / 2
            for matrix, velocity, step in zip((layer.A, layer.B, layer.K), layer.velocities, steps, strict=True):
                if matrix.grad.any():  # A has no gradient while B is zero
                    gradient = matrix.grad / matrix.grad.norm()
                    velocity.mul_(MUON_MOMENTUM).add_(gradient)
                    matrix.data -= rate * step * orthogonalized(gradient + MUON_MOMENTUM * velocity)
                matrix.grad = None


def divergence(logits, conversations):
    """Return the mean KL(base model || adapted model) over the answers, in which the n-th token counts 1 / n."""
    total = weights = 0
    written = conversations.is_answer.shape[1]
    for row, chances in enumerate(logits[:, -written - 1 : -1].softmax(dim=-1)):
        place = 0
        for position, is_answer in enumerate(conversations.is_answer[row]):
            place = place + 1 if is_answer else 0
            if place:
                tops = (
                    conversations.probabilities[row, position],
                    chances[position, conversations.top_tokens[row, position]],
                )
                base, adapted = (torch.cat([top, 1 - top.sum()[None]]) for top in tops)  # all other tokens count as one
                total += (base * (base / adapted).log()).sum() / place
                weights += 1 / place
    return total / weights


def orthogonalized(matrix):
    """Move the singular values toward 1 by three Newton-Schulz iterations."""
    matrix = matrix / matrix.norm()
    for _ in range(3):
        gram = matrix @ matrix.T
        matrix = 3.4445 * matrix + (-4.7750 * gram + 2.0315 * gram @ gram) @ matrix
    return matrix


def weight_scale(weights):
    """Return the geometric mean of the lengths to which the base model's layers map random unit vectors."""
    logarithms = []
    for weight in weights:
        vectors = torch.randn(8, weight.shape[1], generator=torch.Generator().manual_seed(0))
        logarithms.append(log((vectors @ weight.T).norm() / vectors.norm()))
    return exp(sum(logarithms) / len(logarithms))


# ---------------------------------------------------------------- the coordinator


def update_weight(num_examples, manifest):
    """Return a site's weight. A site moves with the root of its steps, so that is divided out.

    It then moves the global adapter with the root of its records. So the weights are equal for all sites that take at
    least four steps.
    """
    usual = 4 * manifest.training.batch_size * PARTS  # the records of a site that takes four steps in a round
    return round(sqrt(num_examples * usual) * sqrt(usual / max(usual, num_examples)))


def server_momentum(num_examples):
    """Return beta. The more sites there are, the shorter the mean of their changes is."""
    effective_sites = sum(num_examples) ** 2 / sum(count**2 for count in num_examples)
    return min(0.7, max(0.0, 1 - sqrt(3 / effective_sites)))


def merge(previous, earlier, updates, weights, beta):
    """Return one layer's next (B, A), from those of the last two global adapters and the sites' trained layers."""
    B, A = previous
    W = B @ A
    P = W.clone()
    # Each rank index moves by the changes of the sites that train it. The paper divides by their weights alone, which
    # passes on all the noise of a single owner. This divides by the geometric mean of theirs and everyone's.
    for index in range(len(A)):
        owners = [(update, weight) for update, weight in zip(updates, weights, strict=True) if len(update.A) > index]
        divisor = sqrt(sum(weight for _, weight in owners) * sum(weights))
        for update, weight in owners:
            change = torch.outer(update.B[:, index], update.A[index]) - torch.outer(B[:, index], A[index])
            P += weight / divisor * change
    U = functional.normalize(B, dim=0) if B.any() else updates[0].U
    for update, weight in zip(updates, weights, strict=True):
        P += weight / sum(weights) * U @ update.K @ A  # the rows of A have unit length, so V is A
    moved = (P + beta * (P - W) + beta**2 * (W - earlier[0] @ earlier[1])).detach()  # Nesterov's momentum
    if not moved.any():
        return previous
    left, strengths, right = torch.linalg.svd(moved, full_matrices=False)
    return (left * strengths)[:, : len(A)], right[: len(A)]


# ---------------------------------------------------------------- what comes from the service's code


def download(manifest, adapter, rank):
    """Return the layers as a site of this rank starts them. The directions above its rank arrive quantized."""
    factors = {name: Factors(A.numpy(), B.numpy()) for name, (B, A) in adapter.items()}
    received = AdapterDistributor(manifest, Adapter(factors, {})).for_rank(rank)
    layers = {}
    for module in manifest.spec.modules:
        parts = [each[module.name] for each in (received.adapter.modules, received.remainder) if each]
        A = torch.cat([torch.tensor(part.lora_A) for part in parts])
        B = torch.cat([torch.tensor(part.lora_B) for part in parts], dim=1)
        strengths = A.norm(dim=1) * B.norm(dim=0)
        strengths[:rank] = 0
        # While B is zero, all sites use the same fixed directions.
        U = functional.normalize(B, dim=0) if B.any() else torch.tensor(directions(module, len(A)).lora_B)
        trained = [each.clone().requires_grad_() for each in (A[:rank], B[:, :rank], torch.zeros(len(A), len(A)))]
        velocities = [torch.zeros_like(each) for each in trained]
        layers[module.name] = Layer(*trained, U, functional.normalize(A, dim=1), strengths.diag(), velocities)
    return layers


def next_batches(manifest, site, number):
    """Return the next third of the site's shuffled records."""
    plan = manifest.plan(number, site.client_id)
    order = site.train[round_blocks(Cursor((number - 1) / PARTS), plan, site.num_examples).indices(plan.seed)]
    return order.reshape(-1, plan.batch_size).tolist()


def tensors_of(adapter):
    return {name: (torch.tensor(each.lora_B), torch.tensor(each.lora_A)) for name, each in adapter.modules.items()}
