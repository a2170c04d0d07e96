"""Fine-tune one model across sites with unequal GPUs.

What stands in `__all__` is the public interface; docs/python.md shows it. Everything else is internal and may change.
The folders beside this file are links to those at the top of the repository; a wheel holds the files themselves.
"""

TYPE_CHECKING = False  # as typing has it; every Python of an installed environment pays for what this file imports
if TYPE_CHECKING:
    from raflora.common import errors
    from raflora.merged import MergedAdapter, MergeReport
    from raflora.merging import AdapterState, merge
    from raflora.watching import Status, status
    from raflora.worker.trainer.custom.federate import federate
    from raflora.worker.trainer.custom.join import Round, Site, join

    __version__: str

__all__ = [
    "AdapterState",
    "MergeReport",
    "MergedAdapter",
    "Round",
    "Site",
    "Status",
    "errors",
    "federate",
    "join",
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
}


def __getattr__(name: str) -> object:
    """Loads what is asked for, and no more: neither torch nor grpc comes with `import raflora`."""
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
