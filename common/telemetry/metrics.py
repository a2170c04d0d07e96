"""Prometheus metrics: the data model, the setting and the HTTP server.

Each process serves its own metrics on its own address, without authentication. The coordinator and the worker define
which metrics they export.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import structlog
from pydantic import Field

from raflora.common.errors import ConfigError
from raflora.common.settings import Section

if TYPE_CHECKING:
    from prometheus_client import Metric

log = structlog.get_logger()


class MetricsConfig(Section):
    """Prometheus metrics at http://HOST:PORT/metrics. They do not identify clients (`raflora docs monitoring`)."""

    listen: str = Field(default="", pattern=r"^(.+:[0-9]{1,5})?$")
    """HOST:PORT to listen on. Anyone who can reach it can read the metrics. Default: no metrics server."""


@dataclass(frozen=True)
class Reading:
    """The current state of one metric, with one value per combination of labels."""

    name: str  # follows Prometheus conventions: the unit comes last, and a counter omits _total
    help: str
    values: Mapping[tuple[str, ...], float]  # keyed by label values, in the order of `labels`
    labels: tuple[str, ...] = ()
    kind: Literal["gauge", "counter"] = "gauge"


def gauge(name: str, help: str, value: float) -> Reading:
    """Create a reading for a value that can go up and down."""
    return Reading(name, help, {(): value})


def counter(name: str, help: str, value: float) -> Reading:
    """Create a reading for a value that only increases during the life of the process."""
    return Reading(name, help, {(): value}, kind="counter")


@dataclass(frozen=True)
class _Collector:
    read: Callable[[], Iterable[Reading]]

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. prometheus_client calls this from one of its server threads."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily  # noqa: PLC0415

        for reading in self.read():
            kind = CounterMetricFamily if reading.kind == "counter" else GaugeMetricFamily
            family = kind(reading.name, reading.help, labels=reading.labels)
            for values, value in reading.values.items():
                family.add_metric(values, value)
            yield family


@contextmanager
def exposed(config: MetricsConfig, read: Callable[[], Iterable[Reading]]) -> Iterator[str]:
    """Serve the readings and the process's resource usage during the block. Yields the address, or "" if disabled.

    `read` is called from another thread on each scrape. Raises ConfigError if the address cannot be bound.
    """
    if not config.listen:
        yield ""
        return
    # Imported lazily because most processes serve no metrics.
    from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server  # noqa: PLC0415

    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(_Collector(read))
    host, _, port = config.listen.rpartition(":")
    try:
        server, thread = start_http_server(int(port), host.strip("[]"), registry)
    except (OSError, OverflowError) as error:
        raise ConfigError(f"metrics.listen: {config.listen} cannot be bound: {error}") from None
    address = f"{host}:{server.server_port}"
    log.info("metrics", url=f"http://{address}/metrics")
    try:
        yield address
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
