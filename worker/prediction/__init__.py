"""Inference with an exported model, on records that are read and prepared as in training."""

import raflora.worker.trainer  # noqa: F401 # silences libraries, which must happen before a module here imports PEFT
