"""Settings: one TOML file; the environment (RAFLORA__ROUNDS__QUORUM=3) overrides it, --set rounds.quorum=3 both.

Read once at start into frozen pydantic models. The only place that looks at environment variables.
"""

import os
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ConfigDict

from raflora.common.errors import ConfigError
from raflora.common.text.text_files import NoText, read_text
from raflora.common.validation import validate

ENVIRONMENT_PREFIX = "RAFLORA__"
ADDRESS_VARIABLE = "RAFLORA_COORDINATOR"
IDENTITY_VARIABLE = "RAFLORA_IDENTITY"
DATA_VARIABLE = "RAFLORA_DATA"
FAILPOINTS_VARIABLE = "RAFLORA_FAILPOINTS"
TRAINERS_VARIABLE = "RAFLORA_TRAINERS"
SITE_VARIABLE = "RAFLORA_SITE"
ANEW_VARIABLE = "RAFLORA_ANEW"
DEFAULT_ADDRESS = "127.0.0.1:7070"
_SEPARATOR = "__"
# What launchers call a process's number, the number of processes, and both again on its own machine.
_RANK = ("RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
_SIZE = ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
_LOCAL_RANK = ("LOCAL_RANK", "SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")
_LAUNCHED = re.compile(
    r"(RANK|WORLD_SIZE|LOCAL_RANK|LOCAL_WORLD_SIZE|GROUP_RANK|GROUP_WORLD_SIZE|ROLE_\w+|MASTER_ADDR|MASTER_PORT"
    r"|TORCHELASTIC_\w+|ACCELERATE_\w+|FSDP_\w+|MV2_COMM_WORLD_\w+|PMI_\w+|OMPI_COMM_WORLD_\w+)"
)
# Without two that scikit-learn sets when it is imported, for a runtime that torch does not have here.
_READ_AT_IMPORT = re.compile(
    r"(?!KMP_DUPLICATE_LIB_OK|KMP_INIT_AT_FORK)"
    r"(HOME|TMPDIR|(HF|HUGGINGFACE|TRANSFORMERS|TOKENIZERS|ACCELERATE|BNB|PYTHON\w*|PYTORCH|TORCH\w*|CUDA|OMP|GOMP|KMP"
    r"|MKL|OPENBLAS|XDG|LD|LC|LANG|USE_HUB)(_\w+)?)"
)
_TYPESET = {
    **dict.fromkeys("\u201c\u201d\u201e", 'a plain "'),
    **dict.fromkeys("\u2018\u2019", "a plain '"),
    "\xa0": "a blank",
}
_SHARDED = "ACCELERATE_USE_FSDP"
_FOREIGN = ("ACCELERATE_USE_DEEPSPEED", "ACCELERATE_USE_MEGATRON_LM")


class Section(BaseModel):
    """A part of a settings file: frozen, and an unknown key is an error."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, use_attribute_docstrings=True)


Settings = TypeVar("Settings", bound=Section)


def load_settings(
    model: type[Settings],
    path: Path | None,
    *,
    overrides: Iterable[str] = (),
    environ: Mapping[str, str] | None = None,
) -> Settings:
    """The settings of one role. Raises ConfigError that names the source, the key and what was expected."""
    content = read_toml(path) if path else {}
    sources: dict[str, str] = {}
    environment = os.environ if environ is None else environ
    for name, text in sorted(environment.items()):
        if name.startswith(ENVIRONMENT_PREFIX):
            keys = name.removeprefix(ENVIRONMENT_PREFIX).lower().split(_SEPARATOR)
            _put(content, keys, text, f"environment variable {name}", sources)
    for override in overrides:
        key, equals, text = override.partition("=")
        if not equals:
            raise ConfigError(f"--set {override}: expected KEY=VALUE, for example --set rounds.quorum=3")
        _put(content, key.split("."), text, f"--set {key}", sources)
    try:
        return validate(model, content, str(path) if path else "settings", sources)
    except ConfigError:
        if path is None and not sources:
            raise ConfigError("no settings: give --config FILE; `raflora config` lists the keys") from None
        raise


def environment_keys(environ: Mapping[str, str] | None = None) -> tuple[str, ...]:
    """The keys that the environment overrides, as --set names them: "rounds.quorum"."""
    environment = os.environ if environ is None else environ
    names = sorted(name for name in environment if name.startswith(ENVIRONMENT_PREFIX))
    return tuple(name.removeprefix(ENVIRONMENT_PREFIX).lower().replace(_SEPARATOR, ".") for name in names)


def environment_with(**changes: str) -> dict[str, str]:
    """The environment of a process that we start, with these variables changed.

    Our settings stay here: one may be a join token or a database's password, and no process of ours reads them anew.
    """
    return {**{name: text for name, text in os.environ.items() if not _is_ours_alone(name)}, **changes}


def environment_alone(**changes: str) -> dict[str, str]:
    """The same without what a launcher around us has set: the process must not take itself for one of a group."""
    return {name: text for name, text in environment_with(**changes).items() if not _LAUNCHED.fullmatch(name)}


def environment_for_sites(trainers: Path | None) -> dict[str, str]:
    """Our environment for a worker on this machine, whose trainers come from the nursery at that socket, if any."""
    return {**os.environ, TRAINERS_VARIABLE: str(trainers or "")}


def trainers_nursery(environ: Mapping[str, str] | None = None) -> Path | None:
    """Where such a worker finds it; None at a real site, whose trainer starts by itself."""
    environment = os.environ if environ is None else environ
    socket = environment.get(TRAINERS_VARIABLE)
    return Path(socket) if socket else None


def environment_anew() -> dict[str, str]:
    """Our environment for the same command in the same process, which then knows that it is no first start."""
    return {**os.environ, ANEW_VARIABLE: "1"}


def take_anew(environ: MutableMapping[str, str] | None = None) -> bool:
    """Whether this process begins anew. Its children do not."""
    environment = os.environ if environ is None else environ
    return bool(environment.pop(ANEW_VARIABLE, ""))


def take_site(environ: MutableMapping[str, str] | None = None) -> str:
    """Where a script finds the worker that started it; empty if somebody else did. Its own children do not."""
    environment = os.environ if environ is None else environ
    return environment.pop(SITE_VARIABLE, "")


def number_of_processes(environ: Mapping[str, str] | None = None) -> int:
    """That a launcher (torchrun, accelerate) started together with this one; 1 if there was none."""
    environment = os.environ if environ is None else environ
    told = environment.get("WORLD_SIZE", "")
    return int(told) if told.isdigit() else 1


def read_at_import(environ: Mapping[str, str] | None = None) -> dict[str, str]:
    """What the interpreter and libraries look at while they are loaded: a process that is forked later keeps it."""
    environment = os.environ if environ is None else environ
    return {name: text for name, text in environment.items() if _READ_AT_IMPORT.fullmatch(name)}


def replace_environment(environment: Mapping[str, str]) -> None:
    """Makes this process's environment the given one, which was another process's."""
    os.environ.clear()
    os.environ.update(environment)


@dataclass(frozen=True)
class Launched:
    """Which process of a group this is, as its launcher told it."""

    rank: int
    size: int
    local_rank: int  # among those of its machine
    host: str  # where the group meets
    port: int
    has_store: bool  # the launcher itself serves the meeting place (torchrun); else the process of rank 0 does
    is_sharded: bool  # accelerate was told to shard the model (FSDP)
    is_foreign: bool  # or to leave it to DeepSpeed or Megatron


def take_launch(environ: MutableMapping[str, str] | None = None) -> Launched:
    """What the launcher said, taken out of the environment, so that no library acts on it behind our back.

    Raises ConfigError that names what is missing.
    """
    environment = os.environ if environ is None else environ
    try:
        launched = Launched(
            rank=int(_first(environment, _RANK)),
            size=int(_first(environment, _SIZE)),
            local_rank=int(_first(environment, _LOCAL_RANK)),
            host=_first(environment, ("MASTER_ADDR",)),
            port=int(_first(environment, ("MASTER_PORT",))),
            has_store=environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
            is_sharded=_is_on(environment, _SHARDED),
            is_foreign=any(_is_on(environment, name) for name in _FOREIGN),
        )
    except ValueError as error:
        raise ConfigError(f"launch: the launcher set a variable of a group that is no number: {error}") from None
    for name in [name for name in environment if _LAUNCHED.fullmatch(name)]:
        del environment[name]
    return launched


@contextmanager
def telling_deepspeed(accelerator: str, number: int) -> Iterator[None]:
    """While it lasts DeepSpeed finds in the environment which kind of device to take, and which one is this process's.

    Not longer: accelerate would take this process for one of a group.
    """
    said = {"DS_ACCELERATOR": accelerator, "LOCAL_RANK": str(number)}
    before = {name: os.environ.get(name) for name in said}
    os.environ.update(said)
    try:
        yield
    finally:
        for name, text in before.items():
            if text is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = text


def _is_on(environment: Mapping[str, str], name: str) -> bool:
    return environment.get(name, "").lower() in {"true", "1"}


def _first(environment: Mapping[str, str], names: tuple[str, ...]) -> str:
    for name in names:
        if environment.get(name):
            return environment[name]
    raise ConfigError(
        f"launch: none of the variables {', '.join(names)} is set, which a process of a group needs; "
        "start it through torchrun, accelerate, srun or mpirun, and export MASTER_ADDR and MASTER_PORT for the last two"
    )


def _is_ours_alone(name: str) -> bool:
    return name.startswith(ENVIRONMENT_PREFIX) or name == IDENTITY_VARIABLE


def coordinator_address(environ: Mapping[str, str] | None = None, otherwise: str = "") -> str:
    """Where an observer looks for the coordinator when the command line does not say."""
    environment = os.environ if environ is None else environ
    return environment.get(ADDRESS_VARIABLE) or otherwise or DEFAULT_ADDRESS


def identity_folder(environ: Mapping[str, str] | None = None) -> Path | None:
    """As whom an observer or operator comes when the command line does not say, if the environment does."""
    environment = os.environ if environ is None else environ
    folder = environment.get(IDENTITY_VARIABLE)
    return Path(folder).expanduser() if folder else None


def data_folder(environ: Mapping[str, str] | None = None) -> Path | None:
    """Where experiments look for their data when they do not say, if the environment does."""
    environment = os.environ if environ is None else environ
    folder = environment.get(DATA_VARIABLE)
    return Path(folder).expanduser() if folder else None


def hub_address(environ: Mapping[str, str] | None = None) -> str:
    """The hub of models as Hugging Face's own libraries find it; empty if they may not ask it."""
    environment = os.environ if environ is None else environ
    if environment.get("HF_HUB_OFFLINE", "").upper() in {"1", "ON", "YES", "TRUE"}:
        return ""
    address = environment.get("HF_ENDPOINT", "").rstrip("/")
    return address if address.startswith(("http://", "https://")) else "https://huggingface.co"


def failpoints_plan(environ: Mapping[str, str] | None = None) -> str:
    """Where a test wants this process to die or fail (see raflora.common.system.failpoints); empty: nowhere."""
    environment = os.environ if environ is None else environ
    return environment.get(FAILPOINTS_VARIABLE, "")


def grpc_proxy(environ: Mapping[str, str] | None = None) -> tuple[str, str]:
    """The variable that names gRPC's proxy, if one does, and the list of hosts that go without it.

    As gRPC reads them: in small letters, the first that is set, even if it is empty.
    """
    environment = os.environ if environ is None else environ
    found = next((name for name in ("grpc_proxy", "https_proxy", "http_proxy") if name in environment), "")
    is_used = environment.get(found, "").startswith("http://")  # gRPC speaks to no other kind
    return found if is_used else "", environment.get("no_grpc_proxy", environment.get("no_proxy", ""))


def quiet_grpc_core() -> None:
    """Keeps gRPC's C core from writing its notices ("Got goaway") over a screen; call it before gRPC is imported."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


def arrow_without_threads() -> None:
    """Keeps pyarrow's allocator from starting a thread when it is imported: whoever has one cannot be forked safely."""
    os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")


def share_cores() -> None:
    """Makes torch's CPU threads sleep while they wait, instead of spinning; call it before torch is imported.

    Two trainers on two cores, each with two threads that spin, took 19 s for a round that takes 2 s so. A trainer that
    is alone loses up to a fifth with a small model. What the environment says already, stays.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")


def chooses_hub_kernels() -> bool:
    """Whether somebody has said that transformers may fetch compiled code from the hub; unset, it does."""
    return os.environ.get("USE_HUB_KERNELS", "").upper() in ("1", "ON", "YES", "TRUE")


def no_hub_kernels() -> None:
    """Says that it may not. It is read when transformers is imported, by newer versions at each model."""
    os.environ["USE_HUB_KERNELS"] = "NO"


def unsay_hub_kernels() -> None:
    """For as long as a model forgets those that it would use, which it does only where they are allowed."""
    os.environ.pop("USE_HUB_KERNELS", None)


def quiet_trackers() -> None:
    """Keeps MLflow and Weights & Biases from telling their makers how they are used, and from trying for minutes.

    Call it before their import. What the environment says already, stays.
    """
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    os.environ.setdefault("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true")  # of a run; it may hold a password
    os.environ.setdefault(
        "MLFLOW_HTTP_REQUEST_MAX_RETRIES", "3"
    )  # within a quarter of a minute; its own: 7, in minutes
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_TIMEOUT", "20")
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
    os.environ.setdefault("WANDB_SILENT", "true")  # or who has no key is asked for one, at a terminal that nobody reads


def read_toml(path: Path) -> dict[str, Any]:
    """What a settings file says. Raises ConfigError."""
    text = ""
    try:
        text = read_text(path)
        return tomllib.loads(text)
    except FileNotFoundError:
        raise ConfigError(f"{path.absolute()}: there is no such file") from None
    except (tomllib.TOMLDecodeError, NoText) as error:
        raise ConfigError(f"{path}: not valid TOML: {error}{_typeset(text, str(error))}") from None
    except OSError as error:
        raise ConfigError(f"{path.absolute()}: cannot be read: {error.strerror}") from None


def _typeset(text: str, complaint: str) -> str:
    """What to do about a quote or a blank that a word processor wrote, if the complaint's line has one."""
    place = re.search(r"line (\d+), column (\d+)", complaint)
    if not (text and place):
        return ""
    line, column = text.split("\n")[int(place[1]) - 1], int(place[2]) - 1
    found = line[column] if column < len(line) else line.rstrip()[-1:]  # a text that nothing ends goes on past the line
    if found not in _TYPESET:
        return ""
    return f"; the line has {found!r}; type {_TYPESET[found]} in its place"


def _put(content: dict[str, Any], keys: list[str], text: str, source: str, sources: dict[str, str]) -> None:
    place = content
    for key in keys[:-1]:
        place = place.setdefault(key, {})
        if not isinstance(place, dict):
            raise ConfigError(f"{source}: {key} is a value, not a section")
    place[keys[-1]] = _value_of(text)
    sources[".".join(keys)] = source


def _value_of(text: str) -> Any:
    """The TOML value that the text spells (3, true, [2, 4], "x"); the text itself if it spells none."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
