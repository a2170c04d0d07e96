"""Code shared by the coordinator and the worker: adapters, transport, settings, errors and telemetry."""
