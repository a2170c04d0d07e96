"""The momentum that simulated clients keep between two rounds of recipe 5, as part of a run's checkpoint."""

from collections.abc import Mapping
from typing import TypeAlias

import numpy as np
from safetensors.numpy import load, save

Momenta: TypeAlias = Mapping[str, bytes]  # by client id


def momenta_content(momenta: Momenta) -> bytes:
    """Serialize the clients' files as one."""
    return save({client: np.frombuffer(file, np.uint8) for client, file in momenta.items()})


def momenta_of(content: bytes) -> Momenta:
    """Deserialize the output of `momenta_content`."""
    return {client: file.tobytes() for client, file in load(content).items()}
