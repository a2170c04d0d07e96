"""Temporary changes to a Trainer, or to another object of a library."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any


@contextmanager
def override_attributes(thing: Any, values: Mapping[str, Any]) -> Iterator[None]:
    """Set attributes on an object within the context, then restore its previous instance or class attributes."""
    before = {name: vars(thing)[name] for name in values if name in vars(thing)}
    for name, value in values.items():
        setattr(thing, name, value)
    try:
        yield
    finally:
        for name in values:
            delattr(thing, name)
        for name, value in before.items():
            setattr(thing, name, value)


@contextmanager
def with_callback(trainer: Any, callback: Any) -> Iterator[None]:
    """Add a callback to a Trainer within the context."""
    trainer.add_callback(callback)
    try:
        yield
    finally:
        trainer.remove_callback(callback)
