"""The demo's dataset: handwritten digits with a domain shift, as if seen by cameras mounted sideways.

The base model (digits_base/) was pretrained on 500 upright digits. The sites hold other digits, rotated by 90 degrees
and inverted, each site with its own label distribution. The data ships with scikit-learn; nothing is downloaded.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from raflora.simulation.data.partition import dirichlet_partition, skewed_sample

BASE_FOLDER = Path(__file__).parents[1] / "digits_base"
LABELS = tuple(str(digit) for digit in range(10))
PRETRAIN_EXAMPLES = 500
TEST_EXAMPLES = 300
_SEED = 2026  # for the fixed split into pretraining, site and test data
_SKLEARN_LEVELS = 16
_GREY_LEVELS = 255


@dataclass(frozen=True)
class Digits:
    """Grayscale images and their labels."""

    images: NDArray[np.uint8]  # [count, 8, 8]
    labels: NDArray[np.int64]  # [count]

    def take(self, indices: NDArray[np.int64]) -> Digits:
        """Return the digits at these indices."""
        return Digits(self.images[indices], self.labels[indices])


@dataclass(frozen=True)
class DigitsTask:
    """The three disjoint splits of the data."""

    pretrain: Digits  # upright, as the base model saw them
    sites: Digits  # rotated and inverted, to be partitioned among the workers
    test: Digits  # rotated and inverted, never used for training


def digits_task() -> DigitsTask:
    """Load the data, always with the same splits."""
    from sklearn.datasets import load_digits  # noqa: PLC0415 # optional dependency that only the demo needs

    found = load_digits()
    images = np.round(found.images * (_GREY_LEVELS / _SKLEARN_LEVELS)).astype(np.uint8)
    every = Digits(images, found.target.astype(np.int64))
    order = np.random.Generator(np.random.PCG64(_SEED)).permutation(len(every.labels))
    pretrain, test, sites = np.split(order, [PRETRAIN_EXAMPLES, PRETRAIN_EXAMPLES + TEST_EXAMPLES])
    return DigitsTask(
        pretrain=every.take(pretrain), sites=_sideways(every.take(sites)), test=_sideways(every.take(test))
    )


def sites_for(names: Sequence[str], *, alpha: float = 1.0, seed: int = 0) -> dict[str, Digits]:
    """Partition all of the site data among these workers."""
    sites = digits_task().sites
    parts = dirichlet_partition(sites.labels.tolist(), len(names), alpha=alpha, seed=seed, at_least=32)
    return {name: sites.take(part) for name, part in zip(names, parts, strict=True)}


def sample_for(name: str, *, count: int = 200, alpha: float = 1.0, seed: int = 0) -> Digits:
    """Sample the data of a worker that knows only its own name, such as a replica of a scaled container."""
    sites = digits_task().sites
    return sites.take(skewed_sample(sites.labels.tolist(), name, count=count, alpha=alpha, seed=seed))


def write_jsonl(digits: Digits, path: Path) -> None:
    """Write one digit per line: `image` as rows of gray values from 0 to 255, and `label` as an integer."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8") as file:
        for image, label in zip(digits.images.tolist(), digits.labels.tolist(), strict=True):
            file.write(json.dumps({"image": image, "label": label}, separators=(",", ":")) + "\n")


def _sideways(digits: Digits) -> Digits:
    return Digits(_GREY_LEVELS - np.rot90(digits.images, axes=(1, 2)), digits.labels)
