"""The coordinator's durable storage: the event journal, content-addressed blobs and uploads in progress."""

from raflora.coordinator.stores.lock import StateLock, lock_state_folder

__all__ = ["StateLock", "lock_state_folder"]
