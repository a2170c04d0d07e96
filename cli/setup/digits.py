"""`raflora digits`: writes the built-in example to files, so that regular workers can train on it."""

import filecmp
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import PositiveInt

from raflora.common.errors import ConfigError


def digits(
    folder: Path,
    /,
    *,
    sample_for: Annotated[
        str | None, Parameter(help="Write one worker's sample, derived from this name (for scaled containers).")
    ] = None,
    clients: Annotated[PositiveInt | None, Parameter(help="Split the full dataset among this many workers.")] = None,
) -> None:
    """Write the example digits dataset and its base model.

    The dataset consists of rotated handwritten digits, split unevenly among the workers. The base model was trained on
    upright digits. FOLDER receives base-model/, test.jsonl and train.jsonl. With --clients, each train.jsonl goes into
    its own folder: worker-1/, worker-2/, and so on. Requires scikit-learn (the `demo` extra). Nothing is downloaded.
    """
    if (sample_for is None) == (clients is None):
        raise ConfigError("raflora digits: pass exactly one of --sample-for NAME and --clients N")
    try:
        from raflora.simulation.data import digits as example  # noqa: PLC0415 - needs an extra

        task = example.digits_task()
    except ModuleNotFoundError as error:
        raise ConfigError(f"raflora digits needs {error.name}: pip install 'raflora[demo]'") from None
    if sample_for is not None:
        parts = {folder / "train.jsonl": example.sample_for(sample_for)}
    else:
        names = [f"worker-{number}" for number in range(1, (clients or 0) + 1)]
        parts = {folder / name / "train.jsonl": part for name, part in example.sites_for(names).items()}
    _check_free(folder, [*parts, folder / "test.jsonl", folder / "base-model"], example.BASE_FOLDER)
    shutil.copytree(example.BASE_FOLDER, folder / "base-model", dirs_exist_ok=True)
    print(f"base model  {folder / 'base-model'}")
    for path, part in {**parts, folder / "test.jsonl": task.test}.items():
        example.write_jsonl(part, path)
        print(f"{len(part.labels):4} digits  {path}")


def _check_free(folder: Path, paths: Iterable[Path], base: Path) -> None:
    """Raise ConfigError if any of the paths exists, unless the folder holds the example already."""
    is_example = filecmp.cmpfiles(base, folder / "base-model", ["config.json"], shallow=False)[0]
    if not is_example and (taken := next(filter(Path.exists, paths), None)):
        raise ConfigError(f"{taken}: exists, and this command did not write it; choose another folder")
