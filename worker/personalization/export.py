"""A site's own adapter as a stock PEFT folder, with a model card and the record that `raflora export --from` reads."""

import json
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.remainder import Remainder
from raflora.common.system.durable import write_durably
from raflora.common.version import software_version
from raflora.worker.messages import printable
from raflora.worker.peft_format import public_name, write_peft_folder
from raflora.worker.personalization.history import Past
from raflora.worker.personalization.selection import Adapter as Kept

HOME = "home"  # below the state folder
_RECORD = "raflora.json"  # as the exporter calls it
_CARD = "README.md"
_METHOD = {
    Kept.HOME: "the federation's adapter with what this site had learnt alone, trained on here",
    Kept.TOGETHER: "the federation's adapter",
    Kept.ALONE: "trained at this site alone",
}
_OURS = (
    "It has learnt this site's records without noise, so whoever gets it can learn about\n"
    "them. It leaves this machine only if somebody here copies it."
)
_WHO_HAS_IT = {
    Kept.HOME: _OURS,
    Kept.TOGETHER: "Every site has it, up to its own rank.",
    Kept.ALONE: _OURS,
}


@dataclass(frozen=True)
class Made:
    """What goes into the folder."""

    adapter: Adapter
    scaling: float
    kept: Kept
    base_model: str  # what this site loads it by
    base_model_digest: str
    sentence: str  # what the site gained


def whole(adapter: Adapter, remainder: Remainder, *, scaling: float) -> Adapter:
    """The adapter with the frozen directions above its rank, which PEFT multiplies by its scaling as well."""
    if not remainder:
        return adapter
    modules = {
        name: Factors(
            np.concatenate([own.lora_A, remainder[name].lora_A]),
            np.concatenate([own.lora_B, remainder[name].lora_B / np.float32(scaling)], axis=1),
        )
        for name, own in adapter.modules.items()
    }
    return Adapter(modules, adapter.tensors)


def write_home(folder: Path, made: Made, past: Past) -> None:
    """Writes or replaces the folder's files. Raises StorageFailed, TooBusy."""
    order = past.federation.load.order
    write_peft_folder(
        folder,
        made.adapter,
        scaling=made.scaling,
        base_model=made.base_model,
        task=order.task,
        modules_to_save=order.modules_to_save,
    )
    record = json.dumps(_record(made, past), indent=2, ensure_ascii=False)
    write_durably(folder / _RECORD, record.encode() + b"\n")
    write_durably(folder / _CARD, _card(folder, made, past).encode())


def _record(made: Made, past: Past) -> Mapping[str, Any]:
    """What the exporter's Origin needs."""
    federation, last_round = past.federation, max(past.plans, default=0)
    return {
        "federation": federation.load.federation,
        "base_model": public_name(made.base_model),
        "base_model_digest": made.base_model_digest,
        "task": federation.load.order.task,
        "labels": federation.load.order.labels,
        "modules": sorted(made.adapter.modules),
        "modules_to_save": federation.load.order.modules_to_save,
        "manifest_digest": federation.manifest_digest,
        "adapter_digest": "",
        "method": _METHOD[made.kept],
        "round": last_round,
        "num_rounds": last_round,
        "global_rank": made.adapter.rank,
        "rank": made.adapter.rank,
        "software_version": software_version(),
    }


def _card(folder: Path, made: Made, past: Past) -> str:
    where, base = (shlex.quote(printable(str(name))) for name in (folder.absolute(), made.base_model))
    # A site's own code need not say where it has its model from.
    line, option = (f"    base model  {base}\n", f" --model {base}") if made.base_model else ("", "")
    return f"""\
---
library_name: peft
tags:
- raflora
- lora
- federated-learning
- peft
---

# This site's own adapter

    {made.sentence}

It is {_METHOD[made.kept]}. {_WHO_HAS_IT[made.kept]}

    federation  {printable(past.federation.load.federation)}
{line}    rank        {made.adapter.rank}

These lines show how to load it, and write a copy for other software (`--merged`, `--for vllm`):

    raflora export --from {where}{option} NEW-FOLDER
"""
