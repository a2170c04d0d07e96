"""A backend of trainers on a Ray cluster: one actor per GPU, or per CPU core if the cluster has no GPU.

This is the only module that imports ray, and it does so only when a cluster is requested. Ray serializes requests and
responses with pickle, like everything else, so anyone who can reach a Ray cluster can run code on it (decision 0011).
"""

import logging
import socket
from collections.abc import Sequence
from typing import Any

from raflora.common.errors import ConfigError, RafloraError
from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.executors.pool import Device, TrainerLost
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.run_processes import SILENCE_SECONDS
from raflora.simulation.executors.trainer import Hello, Load, Trainer, TrainerRequest, WhichDevice, automatic_device

REACH_SECONDS = 10.0  # connection timeout for the cluster's address; Ray itself would retry for minutes
GPU_CHECK_SECONDS = 120.0  # importing torch with a cold disk cache is slow


class RayBackend:
    """A Backend on a Ray cluster. Nodes that join the cluster later are used too."""

    is_far = True

    def __init__(self, address: str, place: ExperimentPaths, *, with_gpu: bool = True, most: int | None = None) -> None:
        """Connect and use all devices of one kind, or at most `most`. Raises the errors of `connect_to_ray`."""
        self._ray = connect_to_ray(address)
        self._place = place
        self._most = most
        self._on_gpus = with_gpu and has_gpu(self._ray)
        context = self._ray.get_runtime_context()
        self._head = str(context.gcs_address)
        self._here = context.get_node_id()

    def devices(self) -> Sequence[Device]:
        """Return the live devices. Raises RafloraError if the local node is down, because Ray calls would hang."""
        kind, resource = ("GPU", "GPU") if self._on_gpus else ("core", "CPU")
        nodes = sorted(self._ray.nodes(), key=lambda node: str(node["NodeID"]))
        if not any(node["NodeID"] == self._here and node["Alive"] and _is_listening(node) for node in nodes):
            raise RafloraError(
                "the Ray node on this machine is down, so no other node can be reached. Restart it (ray start); the "
                "same command then resumes from the last finished round, with or without --ray"
            )
        found = [
            Device(node["NodeID"], number, kind, _name_of(node, nodes))
            for node in nodes
            if node["Alive"]
            for number in range(int(node["Resources"].get(resource, 0.0)))
        ]
        return found[: self._most]

    def trouble(self) -> str:
        """Return a warning if the head node is unreachable: Ray calls then hang, and end the process after a minute."""
        try:
            _check_reachable(self._head)
        except ConnectionError as error:
            return (
                f"the head of the Ray cluster is unreachable: {error}. Unless it is back within a minute, Ray stops "
                "this command; the same command then resumes from the last finished round, with or without --ray"
            )
        return ""

    def start(self, device: Device) -> RayTrainer:
        """Start a trainer actor on the device's node."""
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy  # noqa: PLC0415

        needs = {"num_cpus": 0, "num_gpus": 1} if device.kind == "GPU" else {"num_cpus": 1}
        affinity = NodeAffinitySchedulingStrategy(device.address, soft=False)
        actor = self._ray.remote(Trainer).options(scheduling_strategy=affinity, **needs).remote(self._place)
        return RayTrainer(self._ray, actor, needs_gpu=device.kind == "GPU")

    def close(self) -> None:
        """Disconnect from the cluster."""
        self._ray.shutdown()


class RayTrainer:
    """A RemoteTrainer in a Ray actor."""

    def __init__(self, ray: Any, actor: Any, *, needs_gpu: bool = False) -> None:
        self._ray = ray
        self._actor = actor
        self._needs_gpu = needs_gpu

    def ask(self, order: TrainerRequest, _: EncodingCallback = lambda *_: None) -> Any:
        """Send a request and return the response. Raises TrainerLost if the actor dies or times out."""
        from ray.exceptions import ActorUnavailableError, GetTimeoutError, RayError  # noqa: PLC0415

        if isinstance(order, Hello) and self._needs_gpu and self.ask(WhichDevice()) == "cpu":
            raise TrainerLost("Ray counts a GPU there that torch cannot use; run `raflora doctor --self-test` there")
        # Waiting for a device or encoding records may take longer, and Ray reports no progress meanwhile.
        limit = None if isinstance(order, Hello | WhichDevice | Load) else SILENCE_SECONDS
        try:
            return self._ray.get(self._actor.carry_out.remote(order), timeout=limit)
        except GetTimeoutError:
            raise TrainerLost(f"its process did not respond for {SILENCE_SECONDS:.0f} s") from None
        except ActorUnavailableError:
            raise TrainerLost("its process or its node no longer responds") from None
        except RayError as error:  # Trainer returns its own errors as values, so this is a process or node failure
            lines = [line.strip() for line in str(error).splitlines() if line.strip()]
            raise TrainerLost(lines[-1] if lines else type(error).__name__) from None

    def end(self) -> None:
        """Kill the actor."""
        if self._ray.is_initialized():
            self._ray.kill(self._actor)


def has_gpu(ray: Any) -> bool:
    """Return whether any node of the cluster has a GPU that torch can use. Ray also counts other GPUs."""
    from ray.exceptions import RayError  # noqa: PLC0415
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy  # noqa: PLC0415

    check = ray.remote(num_cpus=0, num_gpus=1)(automatic_device)
    answers = [
        check.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)).remote()
        for node in ray.nodes()
        if node["Alive"] and node["Resources"].get("GPU", 0.0) >= 1.0
    ]
    try:  # No check is canceled: Ray aborts this process if it cancels a task that is just finishing.
        return any(ray.get(answer, timeout=GPU_CHECK_SECONDS) != "cpu" for answer in answers)
    except RayError:  # the GPU is busy or the node is broken; its trainer checks again and reports why
        return True


def connect_to_ray(address: str) -> Any:
    """Connect to a cluster and return the ray module. Raises ConfigError unless this machine is one of its nodes."""
    try:
        import ray  # noqa: PLC0415 - optional dependency
    except ModuleNotFoundError:
        raise ConfigError('--ray needs ray, here and on every node: pip install "raflora[ray]"') from None
    if ray.is_initialized():
        return ray
    if "://" in address:
        raise ConfigError(
            f"--ray {address}: make this machine a node (ray start --address=HOST:PORT) and use --ray auto"
        )
    try:
        if found := _resolve_address(ray, address):
            _check_reachable(found)
        ray.init(address=address, namespace="raflora", log_to_driver=False, logging_level=logging.ERROR)
        # Silence Ray, or pages of a dead node's log would bury the one-line warning. There is no public switch.
        ray._private.worker._worker_logs_enabled = False
    except (ConnectionError, RuntimeError, ValueError) as error:
        reason = str(error).strip().splitlines()[0]
        raise ConfigError(
            f"--ray {address}: {reason}. `ray start --head` starts a cluster, and `ray start --address=HOST:PORT` "
            "adds a machine to it; this machine must also be a node, and have the cluster's token if it has one"
        ) from None
    return ray


def _resolve_address(ray: Any, address: str) -> str:
    """Return the address that ray.init will connect to; empty if it cannot be determined in advance."""
    try:
        return str(ray._private.services.canonicalize_bootstrap_address(address) or address)
    except AttributeError:  # a private API, which a later version of Ray may remove
        return "" if address == "auto" else address


def _check_reachable(address: str) -> None:
    """Raise ValueError if the address is malformed, or ConnectionError if it is unreachable."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit():
        raise ValueError("expected HOST:PORT, or auto")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=REACH_SECONDS).close()
    except OSError as error:
        raise ConnectionError(f"cannot connect to {address} ({error.strerror or error})") from None


def _is_listening(node: Any) -> bool:
    """Return whether a node's raylet accepts connections.

    The head needs about 15 s to declare a node dead. Meanwhile, Ray silently terminates a process on that node as soon
    as it fetches a large result.
    """
    try:
        socket.create_connection((node["NodeManagerAddress"], node["NodeManagerPort"]), timeout=REACH_SECONDS).close()
    except OSError as error:
        return not isinstance(error, ConnectionRefusedError)  # a timeout may only mean that the machine is busy
    return True


def _name_of(node: Any, nodes: Sequence[Any]) -> str:
    """Return the node's host name, with a number appended if several nodes share it."""
    name = str(node["NodeManagerHostname"])
    namesakes = [other["NodeID"] for other in nodes if other["NodeManagerHostname"] == name]
    return name if len(namesakes) == 1 else f"{name}#{namesakes.index(node['NodeID']) + 1}"
