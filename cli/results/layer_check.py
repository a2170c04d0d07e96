"""The check of an adapter's layer names against its base model's checkpoint. No weights are read or downloaded.

vLLM ignores a layer that it does not find, so an adapter with other names would serve the base model's answers.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from raflora.cli.results.origin import Origin
from raflora.cli.setup.model_files import MetadataUnavailable, read_tensor_names
from raflora.cli.support.formatting import named, plain
from raflora.cli.support.output import has_torch
from raflora.common.errors import RafloraError
from raflora.common.tasks import CUSTOM, task_spec
from raflora.worker.adapter_files.layer_names import are_multimodal, loaded_name, published_name
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import ModelOrder


@dataclass(frozen=True)
class LayerCheck:
    """What the checkpoint says about an adapter's layers."""

    num_layers: int
    missing: tuple[str, ...] = ()
    is_renamed: bool = False  # the export has the published names in place of the text-only class's
    not_checked: str = ""  # the reason; empty if the check was made

    @property
    def summary(self) -> str:
        """One line for the export's report."""
        if self.not_checked:
            return f"layer names not checked: {self.not_checked}"
        how = ", after renaming model.* to model.language_model.*" if self.is_renamed else ""
        return f"{self.num_layers - len(self.missing)} of {self.num_layers} layers found in the checkpoint{how}"

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warning about missing layers, if there are any."""
        if not self.missing:
            return ()
        return (
            f"warning: the checkpoint has no layer named {named(self.missing)}, and a server may ignore such layers "
            "silently; check that --model is the federation's base model, or export with --merged",
        )


def check_layers(layers: Collection[str], origin: Origin, checkpoint: str, *, is_served: bool) -> LayerCheck:
    """Look the layers up in a folder or a Hub model. A server does not rename layers as transformers does."""
    count = len(layers)
    if origin.task == CUSTOM:
        return LayerCheck(count, not_checked="only the sites' training script knows how the base model is loaded")
    if not (is_served or Path(checkpoint).expanduser().is_dir()):
        return LayerCheck(count, not_checked="the base model is not on this machine; name its folder with --model")
    try:
        stored = {loaded_name(name).rpartition(".")[0] for name in read_tensor_names(checkpoint)}
    except MetadataUnavailable as error:
        return LayerCheck(count, not_checked=f"{plain(str(error))}; name the base model's folder with --model")
    missing = _missing(layers, stored)
    spec = task_spec(origin.task)
    if missing and spec.is_language_model and not spec.is_vision_language and not are_multimodal(layers):
        after_renaming = _missing([published_name(name) for name in layers], stored)
        if len(after_renaming) < len(missing):
            return LayerCheck(count, after_renaming, is_renamed=True)
    if not missing or is_served:
        return LayerCheck(count, missing)
    if not has_torch():
        reason = f"{len(missing)} of {count} are stored under other names, which only raflora[worker] can resolve"
        return LayerCheck(count, not_checked=reason)
    return LayerCheck(count, () if _exist_once_loaded(missing, origin, checkpoint) else missing)


def _missing(layers: Collection[str], stored: Collection[str]) -> tuple[str, ...]:
    # A checkpoint without a head, such as GPT-2's, omits the first part of each name.
    return tuple(sorted(name for name in layers if name not in stored and name.partition(".")[2] not in stored))


def _exist_once_loaded(layers: Sequence[str], origin: Origin, checkpoint: str) -> bool:
    """Return whether transformers, which renames the layers of families such as ViT, builds all of these."""
    silence_libraries()  # must run before the next import loads them
    from raflora.worker.trainer.model.shapes import shapes_of  # noqa: PLC0415 - torch is slow to import

    order = ModelOrder(origin.task, origin.labels, tuple(layers), (), lora_rank=1, seed=0)
    try:
        shapes_of(ModelConfig(path=checkpoint, device="cpu", offline=True), order)
    except RafloraError:
        return False
    return True
