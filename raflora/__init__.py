"""Federated LoRA fine-tuning across sites with heterogeneous GPUs.

The names in `__all__` are the public API (docs/how-to/python.md). Everything else is internal and may change. In a
checkout, the subpackages are symlinks to the top-level folders of the repository; a wheel contains the files. At the
top level, `worker` or `common` would collide with a user's modules. Mapping the names only in the build fails in
Hatchling's editable mode, and hides them from type checkers with setuptools.
"""

TYPE_CHECKING = False  # importing typing would slow down the start of every command
if TYPE_CHECKING:
    from raflora.cli.prediction.loading import load
    from raflora.common import errors
    from raflora.merged import MergedAdapter, MergeReport
    from raflora.merging import AdapterState, merge
    from raflora.watching import Status, status
    from raflora.worker.prediction.predictor import Predictor
    from raflora.worker.trainer.custom.federate import federate
    from raflora.worker.trainer.custom.join import Round, Site, join
    from raflora.worker.trainer.tasks.predictions import Entity, Prediction

    __version__: str

__all__ = [
    "AdapterState",
    "Entity",
    "MergeReport",
    "MergedAdapter",
    "Prediction",
    "Predictor",
    "Round",
    "Site",
    "Status",
    "errors",
    "federate",
    "join",
    "load",
    "merge",
    "status",
]

_HOMES = {
    "AdapterState": "raflora.merging",
    "MergeReport": "raflora.merged",
    "MergedAdapter": "raflora.merged",
    "merge": "raflora.merging",
    "Status": "raflora.watching",
    "status": "raflora.watching",
    "federate": "raflora.worker.trainer.custom.federate",
    "join": "raflora.worker.trainer.custom.join",
    "Round": "raflora.worker.trainer.custom.join",
    "Site": "raflora.worker.trainer.custom.join",
    "load": "raflora.cli.prediction.loading",
    "Predictor": "raflora.worker.prediction.predictor",
    "Prediction": "raflora.worker.trainer.tasks.predictions",
    "Entity": "raflora.worker.trainer.tasks.predictions",
}


def __getattr__(name: str) -> object:
    """Import a public name on first use, so that `import raflora` loads neither torch nor grpc."""
    from importlib import import_module  # noqa: PLC0415

    value: object
    if name == "__version__":
        from raflora.common.version import software_version  # noqa: PLC0415

        value = software_version()
    elif name == "errors":
        value = import_module("raflora.common.errors")
    elif name in _HOMES:
        value = getattr(import_module(_HOMES[name]), name)
    else:
        raise AttributeError(f"module 'raflora' has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
