"""The trainers' fork server, which also loads what many of the tests' trainers would each load later.

python torch_fork_server.py FD TASK...
"""

from importlib import import_module

from raflora.worker.trainer.fork_server import main

_PRELOADED = (
    "raflora.worker.trainer.custom.federate",
    "raflora.worker.trainer.dp.training",
    "raflora.worker.prediction.site_comparison",
    *(f"transformers.models.{name}.modeling_{name}" for name in ("bert", "llama", "vit")),
)


def preload() -> None:
    for module in _PRELOADED:
        import_module(module)
    # The first call compiles the patterns of all model types.
    import_module("transformers.conversion_mapping").get_checkpoint_conversion_mapping("llama")


if __name__ == "__main__":
    main(preload)
