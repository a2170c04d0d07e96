"""Which adapter in a state folder is the site's model, what it was made from, and its replacement.

Once the site has personalized, its model is `home`, until a new one is complete. Before, it is the global adapter.
"""

import json
import shutil
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import structlog
from pydantic import TypeAdapter

from raflora.common.errors import ConfigError
from raflora.common.settings_paths import located_in_state
from raflora.common.system.durable import rename_durably, write_durably
from raflora.worker.adapter_files.model_record import ModelRecord, record_in
from raflora.worker.adapter_files.peft_format import CHAT_TEMPLATE_FILE
from raflora.worker.agent.personalization.data_digest import (
    DataDigests,
    changed_data,
    changed_settings,
    digests_of,
)
from raflora.worker.agent.personalization.export import GLOBAL_COPY, HOME
from raflora.worker.agent.personalization.history import OptOutList, read_history, with_absolute_paths, with_opt_outs_of
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.data.site.opt_outs import may_list_trained_person
from raflora.worker.migrate import sources_in_gain
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer_protocol import Load, Loaded

GAIN_FILE = "gain.json"  # in a model's folder; it is written last
_SOURCES_FILE = "sources.json"
_NEXT = f".{HOME}-next"
_REPLACED = f".{HOME}-replaced"  # the model while its successor takes its name

log = structlog.get_logger()

GLOBAL_ADAPTER = "the global adapter"  # among the changes


@dataclass(frozen=True)
class Sources:
    """What a site's own model was made from, besides the base model that its raflora.json names."""

    global_adapter: str  # the start of its digest
    digests: DataDigests
    settings: dict[str, Any] = field(default_factory=dict)  # of model and data; empty if they are unknown

    @classmethod
    def of(cls, global_adapter: str, digests: DataDigests, config: WorkerConfig) -> Sources:
        """Return the sources of a model that is made with these settings."""
        sections = {"state_dir", "model", "data", "trainer"}
        return cls(global_adapter, digests, with_absolute_paths(config.model_dump(mode="json", include=sections)))

    def settings_in(self, state_dir: Path) -> WorkerConfig | None:
        """Return the settings with today's paths, if they are known."""
        with suppress(ValueError):
            return WorkerConfig.model_validate(located_in_state(self.settings, state_dir))
        return None


@dataclass(frozen=True)
class SiteModel:
    """The site's model."""

    folder: Path
    record: ModelRecord
    sources: Sources | None  # None for the global adapter's copy, and during the first personalization

    @property
    def is_own(self) -> bool:
        """Whether personalization has written it."""
        return self.folder.name in (HOME, _REPLACED)


def site_model(state_dir: Path) -> SiteModel | None:
    """Return the site's model in its latest federation, if it has one."""
    return _first_model(state_dir, (state_dir / HOME, state_dir / _REPLACED)) or global_copy(state_dir)


def global_copy(state_dir: Path) -> SiteModel | None:
    """Return the site's copy of its latest federation's global adapter, if it has one."""
    return _first_model(state_dir, sorted(state_dir.glob(f"{GLOBAL_COPY}*"), reverse=True))


def _first_model(state_dir: Path, folders: Iterable[Path]) -> SiteModel | None:
    past = read_history(state_dir)
    for folder in folders:
        record = record_in(folder)
        if record and (past is None or record.manifest_digest == past.federation.manifest_digest):
            return SiteModel(folder, record, sources_in(folder))
    return None


def sources_in(folder: Path) -> Sources | None:
    """Return the sources of a complete model."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        gain = json.loads((folder / GAIN_FILE).read_bytes())
        with suppress(OSError, ValueError):
            return TypeAdapter(Sources).validate_json((folder / _SOURCES_FILE).read_bytes())
        global_adapter, train_digest = sources_in_gain(gain)
        return Sources(global_adapter, DataDigests(train_digest))
    return None


def changes_since(model: SiteModel, current: DataConfig | None = None) -> list[str]:
    """Return in words which of the model's sources have changed, also in the `current` settings."""
    state_dir = model.folder.parent
    past = read_history(state_dir)
    if (sources := model.sources) is None:
        return [GLOBAL_ADAPTER] if past and max(past.plans, default=0) > model.record.num_rounds else []
    start = past and (past.best or past.newest)
    changes = [GLOBAL_ADAPTER] if start and not start.adapter.digest.startswith(sources.global_adapter) else []
    if (made_with := sources.settings_in(state_dir) or (past.settings if past else None)) is None:
        return changes
    data = current or made_with.data
    if past and not (current and current.opt_out):
        data = with_opt_outs_of(data, past.settings.data)
    digests = digests_of(data.model_copy(update={"test": None}), known=sources.digests)
    return changes + changed_data(sources.digests, digests) + changed_settings(made_with.data, data)


def may_hold_opt_outs(state_dir: Path, current: DataConfig | None) -> bool:
    """Return whether the site's rounds may have trained on a person who is listed now."""
    if current is None or not current.train:
        return False
    past = read_history(state_dir)
    first = past.first_opt_outs if past else None
    now = OptOutList.of(current)
    if not now.digest or (first and now.digest == first.digest):
        return False
    if not current.has_groups or (first and first.groups != now.groups):  # the trained persons are unknown
        return True
    with suppress(DataError):
        return may_list_trained_person(state_dir, current)
    return True


async def load_as_trained(trainer: TrainerProcess, load: Load, config: WorkerConfig) -> Loaded:
    """Load the base model as the site's model has recorded it. Raises ConfigError if it has other weights."""
    if (model := site_model(config.state_dir)) is None or config.trainer.script:
        return await trainer.load(load)
    order = replace(load.order, chat_template=model.record.chat_template or load.order.chat_template)
    loaded = await trainer.load(replace(load, order=order, answer_ends=model.record.answer_ends))
    if loaded.base_model_digest != model.record.base_model_digest:
        raise ConfigError(
            f"model.path: the weights of {config.model.path} have changed: their digest is {loaded.base_model_digest}, "
            f"but the federation trained on {model.record.base_model_digest}; restore them"
        )
    return loaded


def output_folder(state_dir: Path) -> Path:
    """Return where a new model is written. Only a site's first one is in use before it is complete."""
    return state_dir / (_NEXT if (state_dir / HOME / GAIN_FILE).exists() else HOME)


def write_sources(folder: Path, sources: Sources) -> None:
    """Record what the model in this folder was made from."""
    write_durably(folder / _SOURCES_FILE, TypeAdapter(Sources).dump_json(sources, indent=2) + b"\n")


def settle_replacement(state_dir: Path) -> None:
    """Make a complete new model the site's, or delete an incomplete one. It can be repeated after a crash."""
    home, new, replaced = (state_dir / name for name in (HOME, _NEXT, _REPLACED))
    if (new / GAIN_FILE).exists():
        if home.exists():
            rename_durably(home, replaced)
        rename_durably(new, home)
    for path in replaced.glob("*"):
        if path.name != CHAT_TEMPLATE_FILE and not (home / path.name).exists():  # a person has put it there
            rename_durably(path, home / path.name)
    if replaced.is_symlink():
        log.warning("`home` was a link, and its target keeps the earlier model", target=str(replaced.resolve()))
        replaced.unlink()
    for folder in (new, replaced):
        shutil.rmtree(folder, ignore_errors=True)
