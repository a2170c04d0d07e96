"""The import of torch and transformers by a command that usually runs without them."""

import sys


def load_libraries(purpose: str) -> None:
    """Say why the command is about to pause, and silence the libraries. Call this before importing them."""
    if "torch" not in sys.modules:
        print(f"Loading torch and transformers to {purpose} ...", file=sys.stderr, flush=True)
    from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415 - torch is slow and optional

    silence_libraries()
