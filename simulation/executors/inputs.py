"""Distribution of an experiment's input files to nodes that do not have them.

A node uses its own file if the path and content match those on the driver machine; otherwise it receives a copy.
Image files that a table only refers to are not copied, and must exist under the same path on every node.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import write_durably
from raflora.simulation.data.text_data import DataLocator
from raflora.simulation.experiment import ExperimentConfig
from raflora.worker.readers.reading import FILE_KINDS, kind_of

_PACKAGED = ("minilm", "digits")  # models that are installed with a package


@dataclass(frozen=True)
class Input:
    """The file or folder that one setting refers to."""

    setting: str  # "data.train"
    root: Path  # the folder that contains the files
    files: Mapping[str, str]  # SHA-256 by path relative to the root
    name: str  # the file name within the root; empty if the setting refers to the root itself

    def lies_in(self, root: Path) -> bool:
        """Return whether `root` contains all the files, with identical content."""
        return all((root / file).is_file() and digest_of_file(root / file) == was for file, was in self.files.items())

    def laid_in(self, shelf: Path) -> Path:
        """Return the cache folder for this input on a node that does not have its own copy."""
        return shelf / hashlib.sha256(repr(sorted(self.files.items())).encode()).hexdigest()


@dataclass(frozen=True)
class MissingInputs:
    """A trainer's response that lists the inputs it lacks."""

    inputs: tuple[Input, ...]


def inputs_of(experiment: ExperimentConfig, experiment_folder: Path) -> tuple[Input, ...]:
    """Return the experiment's inputs on this machine. Raises ConfigError if a file does not exist."""
    return tuple(_find_inputs(experiment, experiment_folder))


def with_inputs(experiment: ExperimentConfig, inputs: Sequence[Input], shelf: Path) -> ExperimentConfig | MissingInputs:
    """Return the experiment with its paths pointing to this node's files, or the inputs that are missing."""
    changes: dict[str, dict[str, object]] = {"data": {}, "clients": {}, "model": {}}
    missing = []
    for each in inputs:
        found = next((root for root in (each.root, each.laid_in(shelf)) if each.lies_in(root)), None)
        if found is None:
            missing.append(each)
            continue
        section, _, key = each.setting.partition(".")
        path = found / each.name
        original = getattr(getattr(experiment, section), key)
        if isinstance(original, tuple):  # a script with its arguments
            changes[section][key] = (str(path), *original[1:])
        else:
            changes[section][key] = str(path) if isinstance(original, str) else path
    if missing:
        return MissingInputs(tuple(missing))
    sections = {name: getattr(experiment, name).model_copy(update=update) for name, update in changes.items()}
    return experiment.model_copy(update=sections)


def store_input(each: Input, contents: Mapping[str, bytes], shelf: Path) -> None:
    """Write an input's files to the cache folder that all trainers on this node share."""
    for name, content in contents.items():
        write_durably(each.laid_in(shelf) / name, content)


def data_files(experiment: ExperimentConfig, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield each setting that names a local data file, with that file. Raises ConfigError if it does not exist."""
    data = experiment.data
    place = DataLocator(data, folder)
    for setting, name in (("data.train", data.train), ("data.test", data.test)):
        if kind_of(name) in (*FILE_KINDS, ".zip"):
            yield setting, place.find(Path(name), setting)
    lists = {"data.labels_file": data.labels_file, "clients.groups_file": experiment.clients.groups_file}
    yield from ((setting, place.find(path, setting)) for setting, path in lists.items() if path is not None)


def _find_inputs(experiment: ExperimentConfig, folder: Path) -> Iterator[Input]:
    model = experiment.model
    for setting, path in data_files(experiment, folder):
        yield _file(setting, path)
    if model.script:
        yield _file("model.script", Path(model.script[0]).absolute())
    if model.path in _PACKAGED:
        return
    inside = folder / Path(model.path).expanduser()
    if root := next((each for each in (inside, Path(model.path)) if each.is_dir()), None):
        files = sorted(path for path in root.rglob("*") if path.is_file())
        digests = {path.relative_to(root).as_posix(): digest_of_file(path) for path in files}
        yield Input("model.path", root.absolute(), digests, "")


def _file(setting: str, path: Path) -> Input:
    return Input(setting, path.absolute().parent, {path.name: digest_of_file(path)}, path.name)
