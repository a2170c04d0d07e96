"""Which modules of a base model are gathered at once when it is divided over a group (PyTorch's `fully_shard`).

A unit holds what lies in it and in none of the units inside it; what is in no unit is one more, the model itself.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable

from torch import nn

from raflora.worker.distributed.sharing import FullyShard, Wrap
from raflora.worker.trainer.tasks.task import ModelError

_CONTAINERS = (nn.ModuleList, nn.ModuleDict)  # they are never called, so nothing could gather them
_SHOWN = 8  # names in an error message


def units_of(base: nn.Module, wrap: Wrap, adapted: Iterable[str], kept: Collection[nn.Parameter]) -> list[nn.Module]:
    """The units below the model itself, inner ones before those around them; `kept` parameters are not divided.

    `adapted` names the layers with LoRA. Raises ModelError if the base has no module of a class that is named.
    """
    if wrap.policy == "whole":
        return []
    if wrap.policy == "size":
        return _by_size(base, wrap.min_num_params, {*kept, *parameters_of_head(base)})
    classes = wrap.classes or tuple(getattr(base, "_no_split_modules", None) or ())
    if wrap.policy == "classes" and classes:
        return _by_class(base, classes, named_by_the_site=bool(wrap.classes))
    return [base.get_submodule(name) for name in _repeated(base, adapted)]


def parameters_of_head(base: nn.Module) -> list[nn.Parameter]:
    """Of a language model's last layer, which training computes without calling it: its weights come with the model."""
    head = getattr(base, "get_output_embeddings", lambda: None)()
    return [] if head is None else list(head.parameters())


def shared_parameters(base: nn.Module) -> set[nn.Parameter]:
    """Those that lie in several places, as in embeddings and a tied head: no one unit could gather them for all.

    Whole in every process they take no more memory than gathered for a whole pass, as what is in no unit is.
    """
    places = Counter(parameter for _, parameter in base.named_parameters(remove_duplicate=False))
    return {parameter for parameter, count in places.items() if count > 1}


def kept_by_name(base: nn.Module, how: FullyShard) -> set[nn.Parameter]:
    """The parameters of the modules that the site wants whole in every process. Raises ModelError."""
    if not how.kept_whole:
        return set()
    try:
        pattern = re.compile(how.kept_whole)
    except re.error as error:
        raise ModelError(f"fsdp_ignored_modules: {how.kept_whole!r} is no pattern of names: {error}") from None
    chosen = [module for name, module in base.named_modules() if pattern.fullmatch(name)]
    if not chosen:
        raise ModelError(f"fsdp_ignored_modules: no module of this {type(base).__name__} matches {how.kept_whole!r}")
    return {parameter for module in chosen for parameter in module.parameters()}


def _by_class(base: nn.Module, classes: Collection[str], *, named_by_the_site: bool) -> list[nn.Module]:
    head = {id(parameter) for parameter in parameters_of_head(base)}
    found = [
        module
        for module in base.modules()
        if type(module).__name__ in classes and module is not base and not head & {id(p) for p in module.parameters()}
    ]
    missing = sorted({*classes} - {type(module).__name__ for module in base.modules()})
    if named_by_the_site and missing:
        whole = sorted(getattr(base, "_no_split_modules", None) or ())
        there = sorted({type(module).__name__ for module in base.modules() if any(module.children())})
        others = f"its modules with others inside are {', '.join(there[:_SHOWN])}"
        advice = f"what must not be split, it says, is {', '.join(whole)}"
        raise ModelError(
            f"fsdp_transformer_layer_cls_to_wrap of the launch file: this {type(base).__name__} has no "
            f"{', '.join(missing)}; {advice if whole else others}"
        )
    return found[::-1]


def _by_size(base: nn.Module, least: int, kept: Collection[nn.Parameter]) -> list[nn.Module]:
    """As PyTorch's size_based_auto_wrap_policy: the smallest modules that hold so many weights not yet in a unit."""
    units: list[nn.Module] = []

    def rest(module: nn.Module) -> int:
        """How many weights in here are in no unit; a module with enough of them becomes one."""
        free = sum(parameter.numel() for parameter in module.parameters(recurse=False) if parameter not in kept)
        free += sum(map(rest, module.children()))
        if module is base or isinstance(module, _CONTAINERS) or free < least:
            return free
        units.append(module)
        return 0

    rest(base)
    return units


def _repeated(base: nn.Module, adapted: Iterable[str]) -> list[str]:
    """The members of the outermost lists of modules that hold an adapted layer, in the model's order."""
    lists = {name for name, module in base.named_modules() if isinstance(module, nn.ModuleList)}
    holding = set()
    for layer in adapted:
        parts = layer.split(".")
        above = (".".join(parts[:length]) for length in range(1, len(parts)))
        outermost = next((name for name in above if name in lists), None)
        if outermost is not None:
            holding.add(outermost)
    return [name for name, _ in base.named_modules() if name.rpartition(".")[0] in holding]
