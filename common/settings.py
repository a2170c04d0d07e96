"""Loading of settings from a TOML file, environment variables and the command line.

An environment variable (RAFLORA__ROUNDS__QUORUM=3) overrides the file, and `--set rounds.quorum=3` overrides both.
Settings are read once at startup into frozen pydantic models. No other module reads environment variables.
"""

import os
import pwd
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict

from raflora.common.errors import ConfigError
from raflora.common.settings_paths import located_in_file
from raflora.common.system.environment import current_environment
from raflora.common.text.text_files import NoText, read_text
from raflora.common.validation import validate

ENVIRONMENT_PREFIX = "RAFLORA__"
ADDRESS_VARIABLE = "RAFLORA_COORDINATOR"
IDENTITY_VARIABLE = "RAFLORA_IDENTITY"
DATA_VARIABLE = "RAFLORA_DATA"
FAILPOINTS_VARIABLE = "RAFLORA_FAILPOINTS"
TRAINERS_VARIABLE = "RAFLORA_TRAINERS"
SITE_VARIABLE = "RAFLORA_SITE"
RESTART_VARIABLE = "RAFLORA_ANEW"
DEFAULT_ADDRESS = "127.0.0.1:7070"
_SEPARATOR = "__"
# The variables in which launchers pass a process's rank, the world size and the local rank.
_RANK = ("RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
_SIZE = ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
_LOCAL_RANK = ("LOCAL_RANK", "SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")
_LAUNCHED = re.compile(
    r"(RANK|WORLD_SIZE|LOCAL_RANK|LOCAL_WORLD_SIZE|GROUP_RANK|GROUP_WORLD_SIZE|ROLE_\w+|MASTER_ADDR|MASTER_PORT"
    r"|TORCHELASTIC_\w+|ACCELERATE_\w+|FSDP_\w+|MV2_COMM_WORLD_\w+|PMI_\w+|OMPI_COMM_WORLD_\w+)"
)
# Excludes two variables that scikit-learn sets on import, for a runtime that torch does not use here.
_READ_AT_IMPORT = re.compile(
    r"(?!KMP_DUPLICATE_LIB_OK|KMP_INIT_AT_FORK)"
    r"(HOME|TMPDIR|(HF|HUGGINGFACE|TRANSFORMERS|TOKENIZERS|ACCELERATE|BNB|PYTHON\w*|PYTORCH|TORCH\w*|CUDA|OMP|GOMP|KMP"
    r"|MKL|OPENBLAS|XDG|LD|LC|LANG|USE_HUB)(_\w+)?)"
)
_TYPESET = {
    **dict.fromkeys("\u201c\u201d\u201e", 'a plain "'),
    **dict.fromkeys("\u2018\u2019", "a plain '"),
    "\xa0": "a regular space",
}
_SHARDED = "ACCELERATE_USE_FSDP"
_FOREIGN = ("ACCELERATE_USE_DEEPSPEED", "ACCELERATE_USE_MEGATRON_LM")


class Section(BaseModel):
    """A section of a settings file. Sections are frozen and reject unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, use_attribute_docstrings=True)


def load_settings[Settings: Section](
    model: type[Settings],
    path: Path | None,
    *,
    overrides: Iterable[str] = (),
    environ: Mapping[str, str] | None = None,
    given: dict[str, Any] | None = None,
) -> Settings:
    """Load the settings of one role. Raises ConfigError naming the source, the key and what was expected.

    Without a path, `given` takes the place of the file's content.
    """
    content = located_in_file(read_toml(path), path) if path else deepcopy(given or {})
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
        if path is None and not (sources or given):
            raise ConfigError("no settings: pass --config FILE; `raflora config` lists the keys") from None
        raise


def environment_keys() -> tuple[str, ...]:
    """Return the keys that the environment overrides, in the form that --set uses, such as "rounds.quorum"."""
    names = sorted(name for name in os.environ if name.startswith(ENVIRONMENT_PREFIX))
    return tuple(name.removeprefix(ENVIRONMENT_PREFIX).lower().replace(_SEPARATOR, ".") for name in names)


def environment_with(**changes: str) -> dict[str, str]:
    """Return the environment for a child process, with `changes` applied.

    raFLoRA's settings are removed: they may include a join token or a database password, and no child reads them.
    """
    return {name: text for name, text in current_environment().items() if not _is_private_setting(name)} | changes


def environment_without_launcher(**changes: str) -> dict[str, str]:
    """Return `environment_with` minus launcher variables, so that the child does not join a process group."""
    return {name: text for name, text in environment_with(**changes).items() if not _LAUNCHED.fullmatch(name)}


def environment_for_sites(trainers: Path | None) -> dict[str, str]:
    """Return the environment for a local worker whose trainers come from the fork server at `trainers`, if given."""
    return {**current_environment(), TRAINERS_VARIABLE: str(trainers or "")}


def trainer_fork_server() -> Path | None:
    """Return the socket of the trainers' fork server, or None at a real site, where trainers start normally."""
    socket = os.environ.get(TRAINERS_VARIABLE)
    return Path(socket) if socket else None


def environment_for_restart() -> dict[str, str]:
    """Return the environment for re-executing the command in this process, with a marker for the restart."""
    return {**current_environment(), RESTART_VARIABLE: "1"}


def take_restart_marker() -> bool:
    """Return whether this process was restarted, and remove the marker so that children do not inherit it."""
    return bool(os.environ.pop(RESTART_VARIABLE, ""))


def take_site() -> str:
    """Return the address of the worker that started this script, or an empty string if no worker did.

    The variable is removed so that children do not inherit it.
    """
    return os.environ.pop(SITE_VARIABLE, "")


def number_of_processes() -> int:
    """Return the world size set by a launcher (torchrun, accelerate), or 1 without a launcher."""
    world_size = os.environ.get("WORLD_SIZE", "")
    return int(world_size) if world_size.isdigit() else 1


def read_at_import(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the variables that the interpreter and libraries read at import. A forked process keeps their effect."""
    return {name: text for name, text in environment.items() if _READ_AT_IMPORT.fullmatch(name)}


def replace_environment(environment: Mapping[str, str]) -> None:
    """Replace this process's environment with that of another process."""
    os.environ.clear()
    os.environ.update(environment)


@dataclass(frozen=True)
class LaunchContext:
    """This process's position in a process group, as set by its launcher."""

    rank: int
    size: int
    local_rank: int  # the rank among the processes on this machine
    host: str  # the rendezvous address
    port: int
    has_store: bool  # whether the launcher hosts the rendezvous store (torchrun); otherwise rank 0 does
    is_sharded: bool  # whether accelerate is configured to shard the model (FSDP)
    is_foreign: bool  # whether accelerate is configured for DeepSpeed or Megatron


def take_launch(environment: MutableMapping[str, str] = os.environ) -> LaunchContext:
    """Read the launcher's variables and remove them from the environment, so that no library acts on them.

    Raises ConfigError naming the variable that is missing.
    """
    try:
        launched = LaunchContext(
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
        raise ConfigError(f"launch: the launcher set a process group variable that is not a number: {error}") from None
    for name in [name for name in environment if _LAUNCHED.fullmatch(name)]:
        del environment[name]
    return launched


@contextmanager
def deepspeed_environment(accelerator: str, number: int) -> Iterator[None]:
    """Temporarily set the variables that give DeepSpeed the accelerator type and this process's device index.

    They are restored on exit, because accelerate would otherwise treat this process as part of a process group.
    """
    variables = {"DS_ACCELERATOR": accelerator, "LOCAL_RANK": str(number)}
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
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
        f"launch: none of the variables {', '.join(names)} is set, but a process group needs one; "
        "start with torchrun, accelerate, srun or mpirun, and export MASTER_ADDR and MASTER_PORT for the last two"
    )


def _is_private_setting(name: str) -> bool:
    return name.startswith(ENVIRONMENT_PREFIX) or name == IDENTITY_VARIABLE


def coordinator_address(environment: Mapping[str, str] = os.environ, otherwise: str = "") -> str:
    """Return the coordinator address to use when the command line gives none."""
    return environment.get(ADDRESS_VARIABLE) or otherwise or DEFAULT_ADDRESS


def identity_folder() -> Path | None:
    """Return the identity folder from the environment, if set. It applies when the command line gives none."""
    folder = os.environ.get(IDENTITY_VARIABLE)
    return Path(folder).expanduser() if folder else None


def data_folder() -> Path | None:
    """Return the data folder from the environment, if set. It applies when an experiment names none."""
    folder = os.environ.get(DATA_VARIABLE)
    return Path(folder).expanduser() if folder else None


def hub_address() -> str:
    """Return the Hub URL that the Hugging Face libraries use, or an empty string in offline mode."""
    offline = os.environ.get("HF_HUB_OFFLINE") or os.environ.get("TRANSFORMERS_OFFLINE", "")
    if offline.upper() in {"1", "ON", "YES", "TRUE"}:
        return ""
    address = os.environ.get("HF_ENDPOINT", "").rstrip("/")
    return address if address.startswith(("http://", "https://")) else "https://huggingface.co"


@dataclass(frozen=True)
class StoreEnvironment:
    """The AWS variables that affect presigned uploads."""

    uses_web_identity: bool  # the credentials come from a role that is assumed with a token file, as on EKS
    has_sts_endpoint: bool
    region: str
    encrypts_by_header: bool


def store_environment() -> StoreEnvironment:
    """Read the AWS variables. Static keys take precedence over a web identity, as they do in obstore."""
    found = {name for name, value in os.environ.items() if value}
    return StoreEnvironment(
        uses_web_identity={"AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"} <= found and "AWS_ACCESS_KEY_ID" not in found,
        has_sts_endpoint="AWS_ENDPOINT_URL_STS" in found,
        region=os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1",
        encrypts_by_header="AWS_SERVER_SIDE_ENCRYPTION" in found,
    )


def failpoints_plan() -> str:
    """Return the failpoint plan set by a test (see raflora.common.system.failpoints), or an empty string."""
    return os.environ.get(FAILPOINTS_VARIABLE, "")


def proxy_url() -> tuple[str, str]:
    """Return the name of the variable that sets the proxy to the coordinator and its URL, or two empty strings.

    As in gRPC, the first variable that is set wins even if it is empty. As in curl, the default scheme is http.
    """
    names = ("grpc_proxy", "https_proxy", "http_proxy", "HTTPS_PROXY", "HTTP_PROXY")
    found = next((name for name in names if name in os.environ), "")
    url = os.environ.get(found, "").strip()
    return found, url if "://" in url or not url else f"http://{url}"


def grpc_proxy() -> tuple[str, str]:
    """Return the name of the variable that sets gRPC's proxy, if any, and the list of hosts that bypass the proxy."""
    found, url = proxy_url()
    exempt = ",".join(filter(None, (os.environ.get("no_proxy"), os.environ.get("NO_PROXY", "").strip())))
    is_used = url.startswith("http://")  # gRPC supports only HTTP proxies
    return found if is_used else "", os.environ.get("no_grpc_proxy", exempt)  # noqa: SIM112


def login_name() -> str:
    """Return the name of this process's user, or of the one who ran it with sudo."""
    try:
        name = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # in a container with an arbitrary user ID
        name = str(os.getuid())
    return f"{person} as {name}" if (person := os.environ.get("SUDO_USER")) else name


def quiet_grpc_core() -> None:
    """Stop gRPC's C core from printing notices such as "Got goaway". Call this before importing gRPC."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")


def arrow_without_threads() -> None:
    """Stop pyarrow's allocator from starting a thread on import, which would make forking unsafe."""
    os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")


def configure_cpu_kernels() -> None:
    """Make torch's idle CPU threads sleep instead of spinning, and bound its kernels. Call this before importing torch.

    With spinning, two trainers with two threads each on two CPU cores took 19 s for a round that otherwise takes 2 s.
    A single trainer with a small model is up to a fifth slower. An existing value in the environment is kept.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # torch keeps a compiled bfloat16 kernel for each of 1,024 batch shapes, although few shapes ever recur.
    # A pass needs dozens, which a smaller cache would compile again for each layer.
    for cache in ("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "LRU_CACHE_CAPACITY"):
        os.environ.setdefault(cache, "128")


def disable_native_jit() -> None:
    """Stop torch from replacing its built-in GPU operators with Triton kernels. Call this before importing torch.

    Triton needs a C compiler, and torch has no fallback without one. The per-example gradients of a classification
    head use such an operator. An existing value in the environment is kept.
    """
    os.environ.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")


def chooses_hub_kernels() -> bool:
    """Return whether the user explicitly allowed transformers to fetch kernels from the Hub (it does so if unset)."""
    return os.environ.get("USE_HUB_KERNELS", "").upper() in ("1", "ON", "YES", "TRUE")


def no_hub_kernels() -> None:
    """Disable Hub kernels. transformers reads the variable on import, and newer versions also for each model."""
    os.environ["USE_HUB_KERNELS"] = "NO"


def unset_hub_kernels() -> None:
    """Unset USE_HUB_KERNELS while a model drops its Hub kernels, which it does only if they are allowed."""
    os.environ.pop("USE_HUB_KERNELS", None)


def quiet_trackers() -> None:
    """Disable telemetry in MLflow and Weights & Biases, and stop them from retrying for minutes.

    Call this before importing them. Existing values in the environment are kept.
    """
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    os.environ.setdefault("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true")  # a run's URL may contain a password
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "3")  # about 15 s; the default of 7 takes minutes
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_TIMEOUT", "20")
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
    os.environ.setdefault("WANDB_SILENT", "true")  # otherwise it prompts for a missing key on an unattended terminal


def read_toml(path: Path) -> dict[str, Any]:
    """Parse a TOML settings file. Raises ConfigError if it is missing, unreadable or invalid."""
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


def _typeset(text: str, message: str) -> str:
    """Return a hint if the parse error points at a typographic quote or a non-breaking space."""
    place = re.search(r"line (\d+), column (\d+)", message)
    if not (text and place):
        return ""
    line = text.split("\n")[int(place[1]) - 1]
    column = int(place[2]) - 1
    # For an unterminated string, the error points past the end of the line.
    found = line[column] if column < len(line) else line.rstrip()[-1:]
    if found not in _TYPESET:
        return ""
    return f"; the line has {found!r}; replace it with {_TYPESET[found]}"


def _put(content: dict[str, Any], keys: list[str], text: str, source: str, sources: dict[str, str]) -> None:
    place = content
    for key in keys[:-1]:
        place = place.setdefault(key, {})
        if not isinstance(place, dict):
            raise ConfigError(f"{source}: {key} is a value, not a section")
    place[keys[-1]] = parse_setting(keys[-1], text)
    sources[".".join(keys)] = source


def parse_setting(key: str, text: str) -> Any:
    """Parse the value of a setting. A column may be called 2024 or true, and its name is still a text."""
    value = parse_value(text)
    return text if key.strip().endswith("_column") and not isinstance(value, str) else value


def parse_value(text: str) -> Any:
    """Parse `text` as a TOML value (3, true, [2, 4], "x"), or return it unchanged if that fails."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
