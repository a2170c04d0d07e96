"""Trainers on the nodes of a Ray cluster: an actor for each GPU, or for each core where there is none.

The only file that imports ray, and only once somebody names a cluster. Ray carries orders and answers with pickle, as
it does everything: whoever can reach a Ray cluster can run code on it (decision 0011).
"""

import logging
import socket
from collections.abc import Sequence
from typing import Any

from raflora.common.errors import ConfigError, RafloraError
from raflora.simulation.data.feature_files import Told
from raflora.simulation.executors.materials import RunPlace
from raflora.simulation.executors.pool import Device, TrainerLost
from raflora.simulation.executors.run_processes import SILENCE_SECONDS
from raflora.simulation.executors.trainer import Hello, Load, Order, Trainer

REACH_SECONDS = 10.0  # that a cluster's address gets to answer; Ray itself would try for minutes


class RayBackend:
    """See Fleet. A node that joins the cluster later is found, too."""

    is_far = True

    def __init__(self, address: str, place: RunPlace, *, with_gpu: bool = True, most: int | None = None) -> None:
        """On all devices of a kind, or so many of them. Raises what `connected` raises."""
        self._ray = connected(address)
        self._place = place
        self._most = most
        self._on_gpus = with_gpu and has_gpu(self._ray)
        context = self._ray.get_runtime_context()
        self._head, self._here = str(context.gcs_address), context.get_node_id()

    def devices(self) -> Sequence[Device]:
        """See Fleet. Raises RafloraError if this machine is no node any more: Ray would let calls wait for ever."""
        kind, resource = ("GPU", "GPU") if self._on_gpus else ("core", "CPU")
        nodes = sorted(self._ray.nodes(), key=lambda node: str(node["NodeID"]))
        if not any(node["NodeID"] == self._here and node["Alive"] for node in nodes):
            raise RafloraError(
                "Ray's node on this machine has gone, and without it no other node can be asked. Start it again (ray "
                "start); the same command then goes on from the last finished round, with --ray or without"
            )
        found = [
            Device(node["NodeID"], number, kind, _name_of(node, nodes))
            for node in nodes
            if node["Alive"]
            for number in range(int(node["Resources"].get(resource, 0.0)))
        ]
        return found[: self._most]

    def trouble(self) -> str:
        """See Fleet. Without its head Ray answers no call, and after a minute ends the process that made it."""
        try:
            _check_reachable(self._head)
        except ConnectionError as error:
            return (
                f"the head of the Ray cluster has gone: {error}. Unless it is back within a minute, Ray ends this "
                "command; the same command then goes on from the last finished round, with --ray or without"
            )
        return ""

    def start(self, device: Device) -> "RayTrainer":
        """See Fleet."""
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy  # noqa: PLC0415

        needs = {"num_cpus": 0, "num_gpus": 1} if device.kind == "GPU" else {"num_cpus": 1}
        there = NodeAffinitySchedulingStrategy(device.address, soft=False)
        actor = self._ray.remote(Trainer).options(scheduling_strategy=there, **needs).remote(self._place)
        return RayTrainer(self._ray, actor)

    def close(self) -> None:
        """See Fleet."""
        self._ray.shutdown()


class RayTrainer:
    """See FarTrainer."""

    def __init__(self, ray: Any, actor: Any) -> None:
        self._ray = ray
        self._actor = actor

    def ask(self, order: Order, _: Told = lambda *_: None) -> Any:
        """See FarTrainer."""
        from ray.exceptions import ActorUnavailableError, GetTimeoutError, RayError  # noqa: PLC0415

        # Who waits for a device or encodes records may take longer, and Ray does not tell of it.
        limit = None if isinstance(order, Hello | Load) else SILENCE_SECONDS
        try:
            return self._ray.get(self._actor.carry_out.remote(order), timeout=limit)
        except GetTimeoutError:
            raise TrainerLost(f"its process said nothing for {SILENCE_SECONDS:.0f} s") from None
        except ActorUnavailableError:
            raise TrainerLost("its process or its node does not answer any more") from None
        except RayError as error:  # Trainer answers errors of its own as values: these are about process and node
            lines = [line.strip() for line in str(error).splitlines() if line.strip()]
            raise TrainerLost(lines[-1] if lines else type(error).__name__) from None

    def end(self) -> None:
        """See FarTrainer."""
        if self._ray.is_initialized():
            self._ray.kill(self._actor)


def has_gpu(ray: Any) -> bool:
    """Whether any node has one to give."""
    return bool(ray.cluster_resources().get("GPU", 0.0) >= 1.0)


def connected(address: str) -> Any:
    """The module ray, connected to a cluster. Raises ConfigError if there is none that this machine is a node of."""
    try:
        import ray  # noqa: PLC0415 - an extra, and only for who asks
    except ModuleNotFoundError:
        raise ConfigError('--ray needs ray, here and on every node: pip install "raflora[ray]"') from None
    if ray.is_initialized():
        return ray
    if "://" in address:
        raise ConfigError(
            f"--ray {address}: make this machine a node (ray start --address=HOST:PORT) and say --ray auto"
        )
    try:
        if found := _as_ray_finds(ray, address):
            _check_reachable(found)
        ray.init(address=address, namespace="raflora", log_to_driver=False, logging_level=logging.ERROR)
        # All that Ray would print here: pages of a dead node's log bury our line about it. There is no public switch.
        ray._private.worker._worker_logs_enabled = False
    except (ConnectionError, RuntimeError, ValueError) as error:
        reason = str(error).strip().splitlines()[0]
        raise ConfigError(
            f"--ray {address}: {reason}. `ray start --head` begins a cluster, and `ray start --address=HOST:PORT` "
            "makes a machine a node of it; this one must be a node, too, and have the cluster's token if it has one"
        ) from None
    return ray


def _as_ray_finds(ray: Any, address: str) -> str:
    """What ray.init will make of an address; empty if only ray.init can tell."""
    try:
        return str(ray._private.services.canonicalize_bootstrap_address(address) or address)
    except AttributeError:  # it is no public part of Ray: a later one may not have it
        return "" if address == "auto" else address


def _check_reachable(address: str) -> None:
    """Raises ValueError for what is no address, ConnectionError if nobody answers there."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit():
        raise ValueError("expected HOST:PORT, or auto")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=REACH_SECONDS).close()
    except OSError as error:
        raise ConnectionError(f"nobody answers at {address} ({error.strerror or error})") from None


def _name_of(node: Any, nodes: Sequence[Any]) -> str:
    """The host's name, with something more where several nodes have it."""
    name = str(node["NodeManagerHostname"])
    namesakes = [other["NodeID"] for other in nodes if other["NodeManagerHostname"] == name]
    return name if len(namesakes) == 1 else f"{name}#{namesakes.index(node['NodeID']) + 1}"
