"""Numbers for Prometheus: a process shows its own at an address of its own, to whoever comes and asks.

What the numbers are, coordinator and worker decide; here are their form, the setting and the server.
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
    """Numbers for Prometheus at http://HOST:PORT/metrics; they name no client (`raflora docs operations`)."""

    listen: str = Field(default="", pattern=r"^(.+:[0-9]{1,5})?$")
    """HOST:PORT; whoever reaches it can read them. Unset: nowhere."""


@dataclass(frozen=True)
class Reading:
    """One metric as it stands: a value for each set of labels."""

    name: str  # by Prometheus' conventions: the unit last, a counter without _total
    help: str
    values: Mapping[tuple[str, ...], float]  # by the labels' values, in the order of `labels`
    labels: tuple[str, ...] = ()
    kind: Literal["gauge", "counter"] = "gauge"


def gauge(name: str, help: str, value: float) -> Reading:
    """What goes up and down."""
    return Reading(name, help, {(): value})


def counter(name: str, help: str, value: float) -> Reading:
    """What only grows while the process lives."""
    return Reading(name, help, {(): value}, kind="counter")


@dataclass(frozen=True)
class _Collector:
    read: Callable[[], Iterable[Reading]]

    def collect(self) -> "Iterator[Metric]":
        """As prometheus_client asks for it, in a thread of its server."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily  # noqa: PLC0415

        for reading in self.read():
            kind = CounterMetricFamily if reading.kind == "counter" else GaugeMetricFamily
            family = kind(reading.name, reading.help, labels=reading.labels)
            for values, value in reading.values.items():
                family.add_metric(values, value)
            yield family


@contextmanager
def exposed(config: MetricsConfig, read: Callable[[], Iterable[Reading]]) -> Iterator[str]:
    """Serves what `read` gives, and what the process itself takes, until the block ends; the address, if any.

    `read` is called from another thread, at each look. Raises ConfigError if the address cannot be had.
    """
    if not config.listen:
        yield ""
        return
    # Loaded only where it is used: most processes show nothing.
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
