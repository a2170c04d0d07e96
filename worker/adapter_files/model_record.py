"""The part of raflora.json that every exported model has, and the file's only writer.

An export from the coordinator adds the federation's provenance to it (cli/results/origin.py).
"""

from dataclasses import KW_ONLY, dataclass
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from raflora.common.errors import InvalidRequest
from raflora.common.reports.knowledge import Knowledge
from raflora.common.reports.preprocessing import Preprocessing
from raflora.common.reports.retention import Retention
from raflora.common.system.durable import write_durably
from raflora.worker.adapter_files.peft_format import write_chat_template
from raflora.worker.adapter_files.prompting import Prompting, prompt_format_of

RECORD_FILE = "raflora.json"


@dataclass(frozen=True)
class ModelRecord(Prompting):
    """What an exported model is, and how its input is prepared."""

    federation: str
    base_model: str
    base_model_digest: str
    task: str
    labels: tuple[str, ...]
    modules: tuple[str, ...]
    modules_to_save: tuple[str, ...]
    manifest_digest: str
    adapter_digest: str  # of the global adapter, as shown by `status` and `rounds`; empty if unknown
    method: str
    round: int
    num_rounds: int
    global_rank: int
    rank: int  # the number of the global adapter's directions in the folder, excluding zero padding
    software_version: str
    _: KW_ONLY
    preprocessing: Preprocessing | None = None  # None if no site reported it
    site_adapter: str = ""  # in a site's folder, "together", "home" or "alone"; `global_rank` is then this adapter's
    has_local_base: bool = False  # `base_model` is the name of a folder, which means nothing on the Hub
    retention: Retention | None = None  # of a chat model; None: not checked
    knowledge: Knowledge | None = None  # of the sites' facts, or of its own site's; None: not counted
    accepted_risks: tuple[str, ...] = ()  # the findings that it has inherited or was exported despite

    def __post_init__(self) -> None:
        if self.asked is None:
            object.__setattr__(self, "asked", prompt_format_of(self.preprocessing))

    @property
    def template_variables(self) -> dict[str, str | bool]:
        """The recorded variables of the chat template."""
        return self.preprocessing.template_variables if self.preprocessing else {}


def write_origin(folder: Path, origin: ModelRecord) -> None:
    """Write raflora.json, and any chat template, to the folder atomically."""
    write_chat_template(folder, origin.chat_template)
    write_durably(folder / RECORD_FILE, TypeAdapter(type(origin)).dump_json(origin, indent=2) + b"\n")


def record_in(folder: Path) -> ModelRecord | None:
    """Return a folder's record, or None if it is missing or damaged."""
    try:
        return TypeAdapter(ModelRecord).validate_json((folder / RECORD_FILE).read_bytes())
    except OSError, InvalidRequest, ValidationError:
        return None
