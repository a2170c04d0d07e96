"""Failpoint plans that target suspected bugs: kill once at every step, or repeatedly at a few steps."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from faults.schedule import COORDINATOR

_COMMITS = 100  # the maximum per life


class EachStep:
    """Plans that kill these processes once at every step, the first time they reach it, and then let them run."""

    def __init__(self, steps: Iterable[str], folder: Path, keys: Collection[str]) -> None:
        self._steps = sorted(steps)
        self._folder = folder
        self._done: dict[str, set[str]] = {key: set() for key in keys}

    def __call__(self, key: str, life: int) -> str:
        """See PlanOf."""
        if key not in self._done:
            return ""
        if life:
            self._done[key].add(last_step(self._folder / f"{key}.{life - 1}.trace"))
        return ",".join(f"kill@{step}" for step in self._steps if step not in self._done[key])


@dataclass(frozen=True)
class Around:
    """Plans that kill at the same few steps again and again, a little later each time, to find one kind of bug."""

    steps: Sequence[str]
    keys: Collection[str]
    refuses_commits: bool = False  # the coordinator's disk is full at every second commit
    kills: int = 24  # of each process

    def __call__(self, key: str, life: int) -> str:
        """See PlanOf."""
        plan = []
        if key in self.keys and life < self.kills:
            plan.append(f"kill@{self.steps[life % len(self.steps)]}:{1 + life * 2 % 7}")
        if self.refuses_commits and key == COORDINATOR:
            # Concurrent requests share commits, so the commit that holds an update is unpredictable. A request
            # that is rejected once is recorded on its next attempt.
            full = range(4 + life % 2, _COMMITS, 2)
            plan += [f"fail@journal.committing:{at}=ENOSPC" for at in full]
        return ",".join(plan)


def last_step(trace: Path) -> str:
    """Return the last step that a process reached, or an empty string."""
    lines = trace.read_text().splitlines() if trace.exists() else []
    return lines[-1].split()[1] if lines else ""
