"""The site's finished model as a candidate, for a comparison that must neither choose nor write a model."""

from dataclasses import dataclass
from pathlib import Path

from raflora.common.lora.codec import encode
from raflora.common.lora.target_range import in_standard_units
from raflora.common.system.durable import write_durably
from raflora.worker.adapter_files.peft_format import read_peft_folder
from raflora.worker.agent.personalization.resumable_run import DTYPE
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import Personalization
from raflora.worker.trainer_protocol import Evaluate, ModelOrder


@dataclass(frozen=True)
class KeptModel:
    """The candidate that the site has kept, and its exported weights."""

    kept: Kept
    personalization: Personalization
    located: Evaluate


def stored_for_trainer(folder: Path, order: ModelOrder, file: Path) -> Evaluate:
    """Write a PEFT folder's adapter as the trainer reads it, and return its location. Raises AdapterMismatch."""
    adapter, scaling = read_peft_folder(folder)
    write_durably(file, encode(in_standard_units(adapter, order.task, order.labels)))
    return Evaluate(str(file), adapter.rank, scaling, DTYPE)
