"""Upload of an export to the Hugging Face Hub with the user's login. Only files written by the export are sent."""

import glob
import re
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.common.errors import ConfigError

_REPOSITORY = re.compile(r"[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}", re.ASCII)
_MAX_ERROR_CHARS = 300


def check_can_push(repository: str) -> None:
    """Check before exporting. Raises ConfigError for an invalid repository name, or Failed if not logged in."""
    if not _REPOSITORY.fullmatch(repository):
        raise ConfigError(f"--push-to {repository!r}: expected USER/REPOSITORY, for example ada/gsm8k-lora")
    from huggingface_hub import constants, get_token  # noqa: PLC0415 - slow to import

    if constants.HF_HUB_OFFLINE:
        raise Failed(f"--push-to {repository}: HF_HUB_OFFLINE is set; unset it or omit --push-to")
    if get_token() is None:
        raise Failed(f"--push-to {repository}: not logged in; run `hf auth login`, or set HF_TOKEN")


def push(folder: Path, files: Sequence[str], repository: str, *, private: bool) -> str:
    """Create the repository if needed, upload the files, and return its URL. Raises Failed.

    With `private`, nothing is uploaded to a public repository.
    """
    from huggingface_hub import HfApi  # noqa: PLC0415
    from huggingface_hub.errors import HfHubHTTPError  # noqa: PLC0415
    from huggingface_hub.utils.tqdm import disable_progress_bars  # noqa: PLC0415

    disable_progress_bars()
    api = HfApi(library_name="raflora")
    # Also catch the HTTP library's connection errors. Which library that is depends on the huggingface_hub version.
    http_errors = cast("tuple[type[Exception], ...]", HfHubHTTPError.__bases__)
    expected: tuple[type[Exception], ...] = (*http_errors, OSError, RuntimeError, ValueError)
    try:
        address = api.create_repo(repository, private=private, exist_ok=True)  # an existing one keeps its visibility
        if private and not api.model_info(repository).private:
            raise Failed(
                f"--push-to {repository}: this repository is public, so nothing was uploaded; make it private, choose "
                "another, or pass --public"
            )
        api.upload_folder(
            repo_id=repository,
            folder_path=folder,
            allow_patterns=[glob.escape(name) for name in files],
            commit_message="raflora export",
        )
    except expected as error:
        reason = plain(" ".join(str(error).split()))[:_MAX_ERROR_CHARS] or type(error).__name__
        raise Failed(
            f"--push-to {repository}: the upload failed: {reason}; the local folder is complete, so you can retry with "
            f"`hf upload {repository} {folder}{' --private' * private}`"
        ) from None
    return str(address)
