"""A site that is about to enroll in a federation with certificates: settings, a simulated clock, and join tokens."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coordinators import settings_of
from identities import Identities

from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.enrollment import Admission, admit
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.retry import Clock, Retrier
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig

DAY = 86_400.0


class Killed(BaseException):
    """Simulates kill -9 at a failpoint."""


@dataclass
class SteppedClock:
    """A clock that advances only by sleeping. `before_sleep` lets the test inspect the state at each pause."""

    at: float = field(default_factory=time.time)
    pauses: list[float] = field(default_factory=list)
    before_sleep: Callable[[], Any] = lambda: None

    async def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.before_sleep()
        self.at += seconds
        await asyncio.sleep(0)

    @property
    def clock(self) -> Clock:
        return Clock(now=lambda: self.at, sleep=self.sleep, chance=lambda: 0.5, wall_time=lambda: self.at)


def federation(folder: Path, identities: Identities, **changes: Any) -> CoordinatorConfig:
    changes = {"rounds__num_rounds": 1, "rounds__min_clients": 1, "adapter__global_rank": 4, **changes}
    settings = settings_of(folder / "federation", server__identity=identities.settings(), **changes)
    settings["adapter"].update(target_modules=["q_proj", "v_proj"], modules_to_save=["head"])
    return CoordinatorConfig.model_validate(settings)


def worker(folder: Path, name: str = "gpu1", **where: Any) -> WorkerConfig:
    return WorkerConfig(
        name=name,
        rank=4,
        state_dir=folder / "state",
        coordinator=CoordinatorAddress(rpc_timeout_seconds=5, **where),
        model=ModelConfig(path=str(folder)),
        data=DataConfig(train="none"),
    )


async def come_in(config: WorkerConfig, clock: Clock = Clock(), *, anew: bool = False) -> Admission:
    config.state_dir.mkdir(exist_ok=True)
    return await admit(config, Retrier(config.state_dir, clock), clock, anew=anew)


def client_of(admission: Admission) -> CoordinatorClient:
    return CoordinatorClient(admission.where, Credentials(admission.client_id, "key", "0"))


def token_at(identities: Identities, address: str, site: str = "clinic-a", **how: Any) -> str:
    workers = how.get("workers", 1)
    again = how.get("again", False)
    return identities.issuer.invite(site, workers=workers, days=how.get("days", 7.0), again=again, address=address)[
        1
    ].text
