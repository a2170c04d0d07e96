"""Selection of FSDP units: the modules of a sharded base model whose weights `fully_shard` gathers together.

A unit owns the parameters inside it that belong to no nested unit. The root model is the unit for all remaining ones.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable

from torch import nn

from raflora.worker.distributed.options import FullyShard, WrapPolicy
from raflora.worker.trainer.tasks.task import ModelError

_CONTAINERS = (nn.ModuleList, nn.ModuleDict)  # containers are never called, so no hook could gather their weights
_SHOWN = 8  # names listed in an error message


def units_of(
    base: nn.Module, wrap: WrapPolicy, adapted: Iterable[str], kept: Collection[nn.Parameter]
) -> list[nn.Module]:
    """Return the units below the root model, inner units first. The `kept` parameters are not sharded.

    `adapted` names the layers with LoRA. Raises ModelError if the site names a class that the base model lacks.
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
    """Return the parameters of a language model's head.

    They are gathered with the root model, since tiles of logits use them after the head has returned, too.
    """
    head = getattr(base, "get_output_embeddings", lambda: None)()
    return [] if head is None else list(head.parameters())


def shared_parameters(base: nn.Module) -> set[nn.Parameter]:
    """Return the parameters that several modules share, such as tied embeddings, which no single unit could gather.

    Replicating them takes no more memory than leaving them to the root unit, which stays gathered for a whole pass.
    """
    places = Counter(parameter for _, parameter in base.named_parameters(remove_duplicate=False))
    return {parameter for parameter, count in places.items() if count > 1}


def kept_by_name(base: nn.Module, how: FullyShard) -> set[nn.Parameter]:
    """Return the parameters of the modules that the site excludes from sharding. Raises ModelError."""
    if not how.kept_whole:
        return set()
    try:
        pattern = re.compile(how.kept_whole)
    except re.error as error:
        raise ModelError(f"fsdp_ignored_modules: {how.kept_whole!r} is not a regular expression: {error}") from None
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
        no_split = sorted(getattr(base, "_no_split_modules", None) or ())
        composite = sorted({type(module).__name__ for module in base.modules() if any(module.children())})
        others = f"its modules with submodules are {', '.join(composite[:_SHOWN])}"
        advice = f"its _no_split_modules are {', '.join(no_split)}"
        raise ModelError(
            f"fsdp_transformer_layer_cls_to_wrap of the launch file: this {type(base).__name__} has no "
            f"{', '.join(missing)}; {advice if no_split else others}"
        )
    return found[::-1]


def _by_size(base: nn.Module, least: int, kept: Collection[nn.Parameter]) -> list[nn.Module]:
    """Return the smallest modules with at least `least` unassigned weights, like size_based_auto_wrap_policy."""
    units: list[nn.Module] = []

    def rest(module: nn.Module) -> int:
        """Return the number of unassigned weights in the module, after making it a unit if it has enough."""
        free = sum(parameter.numel() for parameter in module.parameters(recurse=False) if parameter not in kept)
        free += sum(map(rest, module.children()))
        if module is base or isinstance(module, _CONTAINERS) or free < least:
            return free
        units.append(module)
        return 0

    rest(base)
    return units


def _repeated(base: nn.Module, adapted: Iterable[str]) -> list[str]:
    """Return the children of the outermost ModuleLists that contain an adapted layer, in model order."""
    lists = {name for name, module in base.named_modules() if isinstance(module, nn.ModuleList)}
    holding = set()
    for layer in adapted:
        parts = layer.split(".")
        above = (".".join(parts[:length]) for length in range(1, len(parts)))
        outermost = next((name for name in above if name in lists), None)
        if outermost is not None:
            holding.add(outermost)
    return [name for name, _ in base.named_modules() if name.rpartition(".")[0] in holding]
