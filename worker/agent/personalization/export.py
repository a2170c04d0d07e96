"""Export of the selected adapter as a standard PEFT folder, with a model card and metadata for `raflora export`."""

import shlex
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.core_matrix import as_lora
from raflora.common.lora.target_range import in_target_units
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.system.durable import write_durably
from raflora.common.version import software_version
from raflora.worker.adapter_files.model_record import ModelRecord, write_origin
from raflora.worker.adapter_files.peft_format import public_name, write_peft_folder
from raflora.worker.adapter_files.prompting import Prompting, prompt_format_of
from raflora.worker.agent.final_adapter import read_result
from raflora.worker.agent.messages import printable
from raflora.worker.agent.personalization.gain import TITLES
from raflora.worker.agent.personalization.history import TrainingHistory
from raflora.worker.agent.personalization.initialization import with_frozen_directions
from raflora.worker.agent.personalization.selection import Adapter as Kept
from raflora.worker.agent.personalization.selection import Personalization
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer_protocol import Evaluate, Loaded

HOME = "home"  # the output folder, inside the state folder
GLOBAL_COPY = "adapter"  # beside it: the federation's best adapter
OFFERED = {Kept.HOME: "personalized", Kept.ALONE: "local-only"}  # likewise: trained, but not the site's model
CARD = "README.md"
_METHOD = {
    Kept.HOME: "the global adapter, fine-tuned locally",
    Kept.TOGETHER: "the federation's global adapter",
    Kept.ALONE: "this site's local-only adapter",
}
_PRIVACY_NOTE = (
    "It was trained on this site's records without differential privacy, so anyone who\n"
    "obtains it can learn about them. It leaves this machine only if someone here copies it."
)
_QUOTES_RECORDS = "\nIts raflora.json quotes the system message or tools of this site's records."
_CLASS_PRIOR_NOTE = (
    "Its bias reveals this site's class shares,\n"
    "without differential privacy. It leaves this machine only if someone here copies it."
)


@dataclass(frozen=True)
class ExportContents:
    """The contents of the output folder."""

    adapter: Adapter
    scaling: float
    kept: Kept
    base_model: str  # the name or path from which this site loads the base model
    base_model_digest: str
    sentence: str  # summary of the site's gain
    personalization: Personalization = Personalization.FINE_TUNING
    preprocessing: Preprocessing | None = None
    title: str = "Personalized adapter"
    round: int | None = None  # of the global adapter; None: the one that personalization starts from
    last_round: int | None = None  # of the federation, if the site's history may lack it
    prompting: Prompting | None = None
    adapter_digest: str = ""  # of the global adapter that it is or is made from

    @classmethod
    def read(cls, located: Evaluate, kept: Kept, sentence: str, loaded: Loaded, config: WorkerConfig) -> Self:
        """Read an adapter from the trainer's files, as plain LoRA with all its directions."""
        adapter, remainder = read_result(located, loaded.spec)
        scaling = 1.0 if located.trains_core else located.scaling
        if located.trains_core:
            adapter = as_lora(adapter, loaded.spec, scaling=located.scaling)
        else:
            adapter = with_frozen_directions(adapter, remainder, scaling=scaling)
        base = loaded.base_model or config.model.path
        found = cls(adapter, scaling, kept, base, loaded.base_model_digest, sentence, title=TITLES[kept])
        return replace(found, preprocessing=loaded.preprocessing, prompting=loaded.prompting)

    @property
    def is_class_prior(self) -> bool:
        """Whether the adapter differs from the global one only in its output bias."""
        return self.kept is Kept.HOME and self.personalization is Personalization.CLASS_PRIOR


def write_personalized(folder: Path, made: ExportContents, past: TrainingHistory) -> None:
    """Write or replace the files of the output folder. Raises StorageFailed or TooBusy."""
    order = past.federation.load.order
    write_peft_folder(
        folder,
        in_target_units(made.adapter, order.task, order.labels),
        scaling=made.scaling,
        base_model=made.base_model,
        task=order.task,
        modules_to_save=order.modules_to_save,
    )
    write_origin(folder, _record(made, past))
    write_durably(folder / CARD, _card(made, past).encode())


def _record(made: ExportContents, past: TrainingHistory) -> ModelRecord:
    federation = past.federation
    order = federation.load.order
    prompting = made.prompting or Prompting()
    base = Path(made.base_model).expanduser()
    is_local = bool(made.base_model) and base.is_dir()
    return ModelRecord(
        federation=federation.load.federation,
        base_model=public_name(str(base.absolute()) if is_local else made.base_model),
        has_local_base=is_local,
        base_model_digest=made.base_model_digest,
        task=order.task,
        labels=order.labels,
        modules=tuple(sorted(made.adapter.modules)),
        modules_to_save=order.modules_to_save,
        manifest_digest=federation.manifest_digest,
        adapter_digest=made.adapter_digest,
        method=_method(made, past),
        site_adapter=made.kept.value,
        round=past.start_round if made.round is None else made.round,
        num_rounds=max(past.last_round, made.round or 0, made.last_round or 0),
        global_rank=made.adapter.rank,
        rank=made.adapter.rank,
        software_version=software_version(),
        preprocessing=made.preprocessing,
        asked=prompting.asked or prompt_format_of(made.preprocessing, past.settings.data.system_message),
        chat_template=prompting.chat_template or order.chat_template,
        answer_ends=prompting.answer_ends,
        tokenizer_digest=prompting.tokenizer_digest,
        accepted_risks=() if made.kept is Kept.ALONE else past.federation.findings,
    )


def _method(made: ExportContents, past: TrainingHistory) -> str:
    if made.is_class_prior:
        return "the global adapter with its output bias shifted toward this site's class shares"
    if made.kept is Kept.HOME and past.freezes_head:
        return "the global adapter, fine-tuned locally with its head frozen"
    return _METHOD[made.kept]


def _sharing_note(made: ExportContents, global_rank: int) -> str:
    if made.kept is not Kept.TOGETHER:
        return _CLASS_PRIOR_NOTE if made.is_class_prior else _PRIVACY_NOTE
    if made.adapter.rank < global_rank:
        return f"This copy is truncated to rank {made.adapter.rank}; the operator can export rank {global_rank}."
    return "This copy has its full rank."


def _card(made: ExportContents, past: TrainingHistory) -> str:
    base = shlex.quote(printable(made.base_model))
    # A custom script's model may have no name or path.
    line, option = (f"    base model  {base}\n", f" --model {base}") if made.base_model else ("", "")
    shared = (made.prompting or Prompting()).defaults
    quotes = _QUOTES_RECORDS if shared.system_message or shared.tools else ""
    return f"""\
---
library_name: peft
tags:
- raflora
- lora
- federated-learning
- peft
---

# {made.title}

    {made.sentence}

This is {_method(made, past)}. {_sharing_note(made, past.federation.global_rank)}{quotes}

    federation  {printable(past.federation.load.federation)}
{line}    rank        {made.adapter.rank}

This command shows how to load the adapter and writes a copy for other software (`--merged`, `--for vllm`):

    raflora export --from THIS-FOLDER{option} NEW-FOLDER
"""
