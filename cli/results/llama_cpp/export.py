"""The files that `--for llama.cpp` adds to an exported PEFT folder."""

import json
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from gguf import GGUFType, GGUFWriter, Keys

from raflora.cli.results.llama_cpp import commands, ollama_template
from raflora.cli.results.llama_cpp.base_file import CONVERT_INSTEAD, base_refusal, write_base
from raflora.cli.results.llama_cpp.commands import ServedFormat
from raflora.cli.results.llama_cpp.layouts import MERGE_INSTEAD, Layout, gguf_name, layout_of
from raflora.cli.results.origin import Origin
from raflora.cli.results.report import Usage
from raflora.cli.results.vllm import unknown_request
from raflora.cli.setup.model_files import read_settings
from raflora.cli.support.errors import Failed
from raflora.cli.support.output import has_torch
from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter
from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.peft_format import with_chat_template
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.quiet import silence_libraries

_VISION_LAYERS = ("model.vision_tower.", "model.visual.", "model.multi_modal_projector.")
_NO_TEMPLATE = (
    "warning: the Modelfile has no TEMPLATE, so Ollama may format prompts differently from training; writing one needs "
    "raflora[worker], the base model on this machine, and a chat template that writes all turns alike"
)


@dataclass(frozen=True)
class GgufExport:
    """A checked request for GGUF files."""

    checkpoint: str  # the base model's folder, or its Hub ID if it is not on this machine
    layout: Layout
    with_base: bool

    def write(self, staging: Path, folder: Path, adapter: Adapter, scaling: float, origin: Origin) -> Usage:
        """Write the files to `staging`, and return how to serve them from `folder`. Raises Failed."""
        kept = {name: each for name, each in adapter.modules.items() if not name.startswith(_VISION_LAYERS)}
        self._check_sizes(Adapter(kept, {}))
        write_adapter(staging / commands.ADAPTER_FILE, Adapter(kept, {}), scaling, self.layout)
        served = self._prompt_format(origin)
        template = served.template
        (staging / commands.MODELFILE).write_text(commands.modelfile(origin, template), encoding="utf-8")
        lines = commands.serving_lines(folder, origin, served)
        if self.with_base:
            self._write_base(staging / commands.BASE_FILE, origin, served)
        else:
            can_write = not base_refusal(self.layout)
            lines = commands.conversion_lines(folder, self.checkpoint, can_write_base=can_write) + lines
        warnings = unknown_request(origin) or ([] if template else [_NO_TEMPLATE])
        if num_left_out := len(adapter.modules) - len(kept):
            warnings.append(f"warning: {commands.ADAPTER_FILE} omits {num_left_out} vision layers, which no text uses")
        return Usage((), tuple(lines), tuple(warnings))

    def _check_sizes(self, adapter: Adapter) -> None:
        """Refuse another size of the same family, whose layers have the same names."""
        width = self.layout.size("hidden_size")
        for name, factors in adapter.modules.items():
            if width not in (len(factors.lora_B), factors.lora_A.shape[1]):
                raise Failed(f"{self.checkpoint}: has the width {width}, which {name} does not fit; check --model")

    def _prompt_format(self, origin: Origin) -> ServedFormat:
        if origin.asked is None:
            return ServedFormat()
        plain = "" if origin.asked.chat else ollama_template.from_prompt_template(origin.asked.full_template)
        if not has_torch():
            return ServedFormat(plain)
        silence_libraries()  # must run before the next import loads them
        from raflora.worker.prediction.rendering import prompt_renderer  # noqa: PLC0415 - needs torch

        renderer = prompt_renderer(Path(self.checkpoint), origin.chat_template, origin.template_variables)
        if renderer is None:
            return ServedFormat(plain)
        if not origin.asked.chat:
            return ServedFormat(plain, adds_start=bool(renderer.added_start))
        # By default, llama-server turns reasoning on and prints today's date.
        options = ["--reasoning", "off"] if renderer.is_thinking_off else []
        if renderer.date:
            options += ["--chat-template-kwargs", json.dumps({"date_string": renderer.date})]
        return ServedFormat(
            ollama_template.from_chat_template(replace(renderer, tools=origin.defaults.tools)),
            options,
            adds_start=bool(renderer.added_start) and not renderer.omits_start,
            corrects_start=renderer.omits_start and not self.with_base,
        )

    def _write_base(self, path: Path, origin: Origin, served: ServedFormat) -> None:
        from raflora.worker.trainer.model.base_model import weight_files  # noqa: PLC0415 - needs torch

        with TemporaryDirectory() as scratch:
            folder = with_chat_template(Path(self.checkpoint), origin.chat_template, Path(scratch))
            ends = list(origin.answer_ends.values())
            write_base(path, sorted(weight_files(folder)), self.layout, ends, adds_start=served.adds_start)


def plan_export(origin: Origin, base: ModelConfig, *, with_base: bool) -> GgufExport:
    """Check that the adapter can be converted, and fetch the base model if it is to be written.

    Raises Failed, ConfigError or ModelError.
    """
    if not task_spec(origin.task).is_language_model or task_spec(origin.task).is_vision_language:
        raise Failed(f"--for llama.cpp: the task is {origin.task!r}, but only causal-lm and dpo are supported")
    if origin.modules_to_save:
        raise Failed(
            f"--for llama.cpp: the federation fully trained {list(origin.modules_to_save)}, which a GGUF adapter "
            f"cannot hold; {MERGE_INSTEAD}"
        )
    config = read_settings(base.path, "config.json") if Path(base.path).is_dir() or not base.offline else {}
    if not config:
        raise ConfigError(
            f"--for llama.cpp: the config.json of the base model {base.path!r} cannot be read; name its folder with "
            "--model, or fetch a gated model with `hf download` first"
        )
    plan = GgufExport(base.path, layout_of(config), with_base)
    if not with_base:
        return plan
    if unsupported := base_refusal(plan.layout):
        raise Failed(f"--with-base does not support {unsupported}; {CONVERT_INSTEAD}")
    silence_libraries()  # must run before the next import loads them
    from raflora.worker.trainer.model.merge import verified_base  # noqa: PLC0415 - needs torch

    return replace(plan, checkpoint=str(verified_base(base, origin.base_model_digest)))


def write_adapter(path: Path, adapter: Adapter, scaling: float, layout: Layout) -> None:
    """Write the factors in float32. Raises Failed for a layer that the layout does not have."""
    with closing(GGUFWriter(path, layout.architecture)) as writer:
        writer.add_type(GGUFType.ADAPTER)
        writer.add_string(Keys.Adapter.TYPE, "lora")
        # llama.cpp always divides alpha by the rank, so PEFT's lora_alpha would be wrong with rsLoRA.
        writer.add_float32(Keys.Adapter.LORA_ALPHA, scaling * adapter.rank)
        for layer, factors in sorted(adapter.modules.items()):
            name = gguf_name(layer)
            lora_A = factors.lora_A[:, layout.columns(layer, factors.lora_A.shape[1])]
            lora_B = factors.lora_B[layout.rows(layer, len(factors.lora_B))]
            writer.add_tensor(f"{name}.lora_a", np.ascontiguousarray(lora_A, np.float32))
            writer.add_tensor(f"{name}.lora_b", np.ascontiguousarray(lora_B, np.float32))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
