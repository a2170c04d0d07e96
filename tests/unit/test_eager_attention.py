"""The memory estimate counts the attention matrices of the families that keep them."""

from dataclasses import replace

import pytest
import torch
from transformers import MODEL_MAPPING, AutoConfig, AutoModel

from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.worker.device.footprint import EAGER_FAMILIES, BaseFacts, StepSetting, footprint_of
from raflora.worker.trainer.model.shapes import base_facts

pytestmark = pytest.mark.torch
SPEC = AdapterSpec((ModuleShape("q", 8, 8),))


def saved_bytes(model: torch.nn.Module, length: int) -> int:
    """Return what autograd keeps for one example."""
    storages = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        model(input_ids=torch.ones(1, length, dtype=torch.long), use_cache=False)
    return sum(storages.values())


@pytest.mark.parametrize("family", ["gemma2", "llama"])
def test_the_estimate_grows_with_the_square_of_the_length_as_the_saved_tensors_do(family: str) -> None:
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": 8, "head_dim": 8}
    model = AutoModel.from_config(AutoConfig.for_model(family, **sizes, num_attention_heads=4, num_key_value_heads=4))
    base = BaseFacts.from_json(base_facts(model), family)
    measured = [saved_bytes(model, length) for length in (64, 128, 192)]
    estimated = [footprint_of(SPEC, 4, base, StepSetting(1, n, "float32")).activation_bytes for n in (64, 128, 192)]
    found, wanted = (first - 2 * second + third for first, second, third in (estimated, measured))
    assert found == wanted
    assert (found > 0) == (family == "gemma2")


def test_checkpointing_keeps_one_layers_attention() -> None:
    gemma = BaseFacts(hidden_size=2304, layers=26, heads=8, model_type="gemma2")
    step = StepSetting(1, 1024, checkpoints_gradients=True)
    eager, other = (footprint_of(SPEC, 4, one, step).activation_bytes for one in (gemma, replace(gemma, model_type="")))
    assert eager - other == 8 * 8 * 1024**2


@pytest.mark.search
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")  # as some of these modules are imported
def test_transformers_has_no_sdpa_for_the_listed_families() -> None:
    classes = {family: MODEL_MAPPING[type(AutoConfig.for_model(family))] for family in EAGER_FAMILIES}
    assert not [family for family, kind in classes.items() if kind._supports_sdpa]
