"""The lookup of a task type by its name.

common/tasks.py lists the task types. The model, data and training code does not refer to them by name.
"""

from collections.abc import Sequence
from importlib import import_module
from typing import Any

from raflora.common.errors import InvalidRequest
from raflora.common.tasks import TASKS
from raflora.worker.config import CUSTOM
from raflora.worker.trainer.tasks.task import TaskType


def task_named(name: str, labels: Sequence[str] = ()) -> TaskType:
    """Return the task type of a federation with these labels. Raises InvalidRequest for an unknown name."""
    # A task's module is imported on demand, because some libraries take seconds to import.
    module, _, kind = TASKS[checked_name(name)].implementation.partition(":")
    task: TaskType = getattr(import_module(f"{__package__}.{module}"), kind)()
    if hasattr(task, "labels"):
        task.labels = tuple(labels)
    return task


def auto_class_of(name: str) -> Any:
    """Return the class that loads the task's models. The task's own module, which may take seconds, is not imported."""
    if named := TASKS[checked_name(name)].auto_class:
        return getattr(import_module("transformers"), named)
    return import_module(f"{__package__}.features").FeatureClassifier


def checked_name(name: str) -> str:
    """Return the name of a built-in task. Raises InvalidRequest for any other."""
    if name == CUSTOM:
        raise InvalidRequest(f"task {name!r}: needs a custom training script, which is not used here")
    if name not in TASKS:
        raise InvalidRequest(f"task {name!r}: this worker supports {', '.join(n for n in TASKS if n != CUSTOM)}")
    return name
