"""`raflora.merge` accepts adapters trained by stock PEFT, and PEFT loads the result."""

from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model, get_peft_model_state_dict, set_peft_model_state_dict

import raflora
from raflora.common.errors import AdapterMismatch

pytestmark = pytest.mark.torch


class Base(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.up_proj = torch.nn.Linear(10, 12, bias=False)
        self.head = torch.nn.Linear(12, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.up_proj(x))


def site(seed: int, **config: Any) -> Any:
    told = LoraConfig(target_modules=["up_proj"], modules_to_save=["head"], init_lora_weights=False, **config)
    model = get_peft_model(Base(), told)
    torch.manual_seed(seed)
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.1 if "lora" in name else 1.0)
    return model


def test_adapters_from_stock_peft_are_merged_and_the_result_loads_in_peft(tmp_path: Path) -> None:
    one = site(1, r=4, lora_alpha=8, alpha_pattern={"up_proj": 20})
    other = site(2, r=2, lora_alpha=8, use_rslora=True)
    one.save_pretrained(tmp_path / "one")
    state = raflora.AdapterState(get_peft_model_state_dict(other), other.peft_config["default"], name="other")
    merged = raflora.merge({tmp_path / "one": 1, state: 3}, method="flexlora", rank=6)
    merged.save(tmp_path / "merged")

    loaded = PeftModel.from_pretrained(Base(), tmp_path / "merged")
    delta = [model.base_model.model.up_proj.get_delta_weight("default") for model in (one, other, loaded)]
    torch.testing.assert_close(delta[2], 0.25 * delta[0] + 0.75 * delta[1])
    heads = [model.base_model.model.head.modules_to_save["default"].weight for model in (one, other, loaded)]
    torch.testing.assert_close(heads[2], 0.25 * heads[0] + 0.75 * heads[1])

    for_other = merged.at_rank(2, lora_alpha=8, use_rslora=True)
    set_peft_model_state_dict(other, for_other.state_dict("torch"))
    smaller = PeftModel.from_pretrained(Base(), _saved(merged.at_rank(2), tmp_path / "two"))
    x = torch.ones(1, 10)
    torch.testing.assert_close(other(x), smaller(x))


def _saved(merged: raflora.MergedAdapter, folder: Path) -> Path:
    merged.save(folder)
    return folder


def trained(**config: Any) -> Any:
    """Return a PEFT model after a few training steps."""
    torch.manual_seed(0)
    model = get_peft_model(Base(), LoraConfig(r=2, lora_alpha=6, target_modules=["up_proj"], **config))
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    for _ in range(3):
        model(torch.ones(1, 10)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def assert_merged_alone_computes_the_same(model: Any, given: Any, folder: Path) -> None:
    raflora.merge({given: 1}).save(folder)
    x = torch.ones(1, 10)
    torch.testing.assert_close(PeftModel.from_pretrained(Base(), folder)(x), model(x))


@pytest.mark.parametrize("start", [True, False, "gaussian", "orthogonal", "mica"])
def test_initializations_that_do_not_change_the_base_model_are_merged(tmp_path: Path, start: Any) -> None:
    model = trained(init_lora_weights=start)
    model.save_pretrained(tmp_path / "one")
    assert_merged_alone_computes_the_same(model, tmp_path / "one", tmp_path / "merged")


@pytest.mark.filterwarnings("ignore:.*changes the base weights of the model")
@pytest.mark.parametrize("start", ["pissa", "pissa_niter_4", "olora"])
def test_initializations_that_change_the_base_model_are_rejected_unless_converted(tmp_path: Path, start: str) -> None:
    torch.manual_seed(0)
    begun = get_peft_model(Base(), LoraConfig(r=2, lora_alpha=6, target_modules=["up_proj"], init_lora_weights=start))
    begun.peft_config["default"].init_lora_weights = True  # as PEFT's documentation instructs
    begun.save_pretrained(tmp_path / "begun")
    model = trained(init_lora_weights=start)
    model.save_pretrained(tmp_path / "one")
    with pytest.raises(AdapterMismatch, match=f"init_lora_weights='{start}', which also changes the base model"):
        raflora.merge({tmp_path / "one": 1})
    if start != "pissa_niter_4":  # this initialization is random
        model.save_pretrained(tmp_path / "two", path_initial_model_for_weight_conversion=str(tmp_path / "begun"))
        assert_merged_alone_computes_the_same(model, tmp_path / "two", tmp_path / "merged")


@pytest.mark.parametrize("around", ["", "module.", "_orig_mod.", "_fsdp_wrapped_module."])
def test_raw_parameter_names_are_converted_to_peft_names(tmp_path: Path, around: str) -> None:
    model = trained(modules_to_save=["head"])
    state = {f"{around}{name}": p for name, p in model.named_parameters() if p.requires_grad}
    given = raflora.AdapterState(state, model.peft_config["default"])
    assert_merged_alone_computes_the_same(model, given, tmp_path / "merged")


def test_two_adapters_in_one_state_are_not_mixed_up() -> None:
    model = trained()
    model.add_adapter("other", LoraConfig(r=2, target_modules=["up_proj"]))
    state = {name: tensor for name, tensor in model.state_dict().items() if "lora_" in name}
    with pytest.raises(AdapterMismatch, match="for two adapters; select one"):
        raflora.merge({raflora.AdapterState(state, model.peft_config["default"]): 1})
    with pytest.raises(AdapterMismatch, match="state dict of a whole model"):
        raflora.merge({raflora.AdapterState(model.state_dict(), model.peft_config["default"]): 1})


def test_a_targeted_language_head_keeps_its_base_as_peft_saves_it(tmp_path: Path) -> None:
    """PEFT saves lm_head.base_layer.weight with the adapter, because the vocabulary may have grown."""
    model = trained()
    base = model.base_model.model.up_proj.base_layer.weight
    state = {name.replace("up_proj", "lm_head"): t for name, t in get_peft_model_state_dict(model).items()}
    state["base_model.model.lm_head.base_layer.weight"] = base
    merged = raflora.merge({raflora.AdapterState(state, model.peft_config["default"]): 1}).state_dict("torch")
    torch.testing.assert_close(merged["base_model.model.lm_head.base_layer.weight"], base.detach())
