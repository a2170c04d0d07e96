"""`raflora spec`: describes a base model as JSON for the coordinator. Requires torch."""

import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.support.formatting import split_labels
from raflora.cli.support.output import check_replaceable, require_torch
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.lora.adapter import AdapterSpec
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer_protocol import ModelOrder

_SEED = 0  # shapes do not depend on the seed


def spec(
    model: Annotated[str, Parameter(help="Local folder or Hugging Face Hub ID.")],
    /,
    *,
    target_modules: Annotated[
        tuple[str, ...], Parameter(consume_multiple=True, help="Layers to adapt, as in adapter.target_modules.")
    ],
    task: Annotated[str, Parameter(help="Task, as in model.task: causal-lm, image-classification, ...")],
    modules_to_save: Annotated[
        tuple[str, ...], Parameter(consume_multiple=True, help="Fully trained layers, as in adapter.modules_to_save.")
    ] = (),
    labels: Annotated[
        tuple[str, ...],
        Parameter(consume_multiple=True, help="Class labels. Their number sets the size of a trained head."),
    ] = (),
    revision: Annotated[str | None, Parameter(help="Hub commit of the model.")] = None,
    offline: Annotated[bool, Parameter(help="Load the model without network access.")] = False,
    out: Annotated[Path | None, Parameter(help="Write the JSON to this file instead of standard output.")] = None,
) -> None:
    """Describe a base model: digest, adapted modules and shapes.

    Set adapter.spec in the coordinator's settings to the resulting file, so that the coordinator does not have to trust
    a worker for this information.
    """
    check_replaceable(out, '{\n  "base_model_digest": ')
    require_torch("`raflora spec`")
    silence_libraries()  # must run before the imports below load the libraries
    from raflora.worker.trainer.model.adapter import describe_model  # noqa: PLC0415 - torch is optional and slow to import
    from raflora.worker.trainer.model.shapes import shapes_of  # noqa: PLC0415 - also imports torch

    order = ModelOrder(task, split_labels(labels), target_modules, modules_to_save, lora_rank=1, seed=_SEED)
    config = ModelConfig(path=model, revision=revision, device="cpu", offline=offline)
    try:
        described, digest = describe_model(config, order)
        base = shapes_of(config, order).base
    except RafloraError as error:
        raise ConfigError(str(error)) from None
    text = spec_json(described, digest, base)
    if out is None:
        print(text)
    else:
        out.write_text(text + "\n", encoding="utf-8")
        print(f"{out}: {len(described.modules)} modules, {len(described.tensors)} tensors, digest {digest}")


def spec_json(described: AdapterSpec, base_model_digest: str, base: Mapping[str, int | str] | None = None) -> str:
    """Return the spec file's JSON: the base model digest, each module's sizes and each tensor's shape.

    `base` describes the rest of the model for `raflora plan` (see `worker/trainer/model/shapes.py`). The coordinator
    does not use it.
    """
    shapes = {"modules": list(map(asdict, described.modules)), "tensors": list(map(asdict, described.tensors))}
    return json.dumps({"base_model_digest": base_model_digest, "base": dict(base or {}), **shapes}, indent=2)
