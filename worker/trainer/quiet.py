"""Suppression of library output: progress bars, and warnings meant for authors of training scripts."""

import logging
import warnings

from raflora.worker.trainer.hub_code import refuse_hub_code


def silence_libraries() -> None:
    """Silence the libraries for the whole process, except for errors, and disable hub kernels."""
    refuse_hub_code()
    import transformers  # noqa: PLC0415 - takes seconds, so only callers that load a model import it
    from huggingface_hub import constants  # noqa: PLC0415
    from huggingface_hub.utils.tqdm import disable_progress_bars  # noqa: PLC0415

    transformers.utils.logging.set_verbosity_error()  # type: ignore[no-untyped-call]
    transformers.utils.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    disable_progress_bars()
    constants.HF_HUB_DISABLE_TELEMETRY = True
    for client in ("httpx", "httpx2"):  # the HTTP client depends on the version of huggingface_hub
        logging.getLogger(client).setLevel(logging.WARNING)  # otherwise every request is logged
    logging.getLogger("accelerate.big_modeling").setLevel(logging.ERROR)  # it warns of intended offloading
    logging.captureWarnings(True)
    # These libraries' warnings have been reviewed, and none requires action by the site.
    for module in ("torch", "transformers", "peft", "accelerate", "bitsandbytes", "trl"):
        warnings.filterwarnings("ignore", module=rf"{module}(\..*)?")
