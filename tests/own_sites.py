"""Sites with custom training scripts: a tiny torch model, its training loop, and a federation for it."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from coordinators import settings_of

import raflora
from raflora.coordinator.config import CoordinatorConfig

IN = 6
OUT = 8
EXAMPLES = 32


class Tiny(torch.nn.Module):
    """A base model that is identical at every site."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            self.up = torch.nn.Linear(IN, OUT)
            self.down = torch.nn.Linear(OUT, IN)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.down(torch.tanh(self.up(x)))


def custom_settings(folder: Path, **changes: Any) -> dict[str, Any]:
    """Two rounds of two sites; no labels."""
    given: dict[str, Any] = {
        "model": {"base_model": "tiny", "task": "custom"},
        "adapter": {"target_modules": ["up", "down"], "global_rank": 4},
        "rounds__min_clients": 2,
        "training__learning_rate": 0.05,
        "training__local_steps": 3,
    }
    return settings_of(folder, **{**given, **changes})


def custom_federation(folder: Path, **changes: Any) -> CoordinatorConfig:
    """Return `custom_settings(...)` as a validated config."""
    return CoordinatorConfig.model_validate(custom_settings(folder, **changes))


def site_file(folder: Path, name: str, address: str, rank: int, more: str = "") -> Path:
    file = folder / f"{name}.toml"
    file.write_text(
        f'name = "{name}"\nrank = {rank}\nstate_dir = "{folder / name}"\n[coordinator]\naddress = "{address}"\n{more}\n'
    )
    return file


def data(seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return inputs and their targets, which are the reversed inputs."""
    x = torch.randn(EXAMPLES, IN, generator=torch.Generator().manual_seed(seed))
    return x, x.flip(1)


def fit(model: torch.nn.Module, plan: Any, seed: int) -> float:
    """Run a plain torch loop and return the last loss."""
    x, y = data(seed)
    optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=plan.learning_rate)
    for _ in range(plan.local_steps):
        loss = torch.nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss.item()


def take_part(
    file: Path,
    seed: int,
    model: torch.nn.Module,
    *,
    on_round: Callable[[Any, int], None] = lambda *_: None,
    **more: Any,
) -> tuple[Any, list[int]]:
    """Take part in every round. Return the model with the final adapter, and the round numbers."""
    rounds = []
    with raflora.join(file, model, num_examples=EXAMPLES, **more) as site:
        for round in site:
            on_round(round, seed)
            loss = fit(model, round.plan, seed)
            assert round.submit(metrics={"train_loss": loss})
            rounds.append(round.number)
    return site.model, rounds


def adapter_in(model: Any) -> Mapping[str, Any]:
    """The factors, as plain PEFT gives them."""
    from peft import get_peft_model_state_dict  # noqa: PLC0415 - only where a model is

    state: Mapping[str, Any] = get_peft_model_state_dict(model)
    return state


async def beside(*calls: Callable[[], Any]) -> list[Any]:
    """Run each call in its own daemon thread, which cannot block the tests' exit, and return the results."""
    loop = asyncio.get_running_loop()
    results = [loop.create_future() for _ in calls]

    def run(call: Callable[[], Any], result: asyncio.Future[Any]) -> None:
        try:
            loop.call_soon_threadsafe(result.set_result, call())
        except BaseException as error:
            loop.call_soon_threadsafe(result.set_exception, error)

    for call, result in zip(calls, results, strict=True):
        threading.Thread(target=run, args=(call, result), daemon=True).start()
    return list(await asyncio.gather(*results))
