"""Several real workers without torch, for federations with secure aggregation."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from coordinators import config_of
from worker_site import TRAINER

from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.replay import replay
from raflora.worker.agent.run import work
from raflora.worker.config import CoordinatorAddress, DataConfig, ModelConfig, WorkerConfig
from raflora.worker.policy_config import SitePolicy

RANKS = {"ada": 2, "bob": 2, "cem": 4, "dan": 4, "eve": 4}


def masking(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Return the config of a five-site federation with secure aggregation."""
    settings = {
        "aggregation__method": "raflora-factors",
        "aggregation__masked": True,
        "adapter__global_rank": 4,
        "rounds__min_clients": 5,
        "rounds__quorum": 4,
        "rounds__num_rounds": 1,
        "training__learning_rate": 1.0,
        "training__decay": "constant",
        "training__batch_size": 8,
        **changes,
    }
    return config_of(folder, **settings)


def site_of(
    folder: Path, address: str, name: str, policy: SitePolicy = SitePolicy(), join_token: str = ""
) -> WorkerConfig:
    """A worker's settings; its trainer is tests/tiny_trainer.py."""
    own = folder / name
    own.mkdir(exist_ok=True)
    return WorkerConfig(
        name=name,
        rank=RANKS[name],
        state_dir=own / "state",
        coordinator=CoordinatorAddress(address=address, rpc_timeout_seconds=20, join_token=join_token),
        model=ModelConfig(path=str(own)),
        data=DataConfig(train=str(own / "records.jsonl")),
        policy=policy,
    )


@asynccontextmanager
async def at_work(
    folder: Path,
    address: str,
    policies: Mapping[str, SitePolicy] = {},
    tokens: Mapping[str, str] = {},
    names: Iterable[str] = tuple(RANKS),
    *,
    trainer: tuple[str, ...] = TRAINER,
) -> AsyncIterator[dict[str, asyncio.Task[None]]]:
    """Run these sites until the block exits."""
    tasks = {}
    for name in names:
        config = site_of(folder, address, name, policies.get(name, SitePolicy()), tokens.get(name, ""))
        config.state_dir.mkdir(exist_ok=True)
        tasks[name] = asyncio.create_task(work(config, trainer))
    try:
        yield tasks
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)


def stored(config: CoordinatorConfig) -> State:
    """Return the state that the journal records, once the coordinator has stopped."""
    journal = SqlJournal(f"sqlite:///{config.state_dir / 'journal.sqlite'}")
    try:
        return replay(config.name, journal)[0]
    finally:
        journal.close()
