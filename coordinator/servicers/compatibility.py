"""The refusal of a client that is too old, or that lacks a feature which this federation uses.

Every function raises ProtocolTooOld. A client of another make names no release, and is judged by its features alone.
"""

from raflora.common.errors import ProtocolTooOld
from raflora.common.modes import Protection, TrainedParts
from raflora.common.tasks import SEQ2SEQ
from raflora.common.text.formatting import plain
from raflora.common.version import PROTOCOL, PROTOCOL_OLDEST, is_older, software_version
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import WarmStart, recipe_of, trained_parts_of, uses_adapter_muon
from raflora.coordinator.migrate import OLDEST_WORKER
from raflora.coordinator.settings_rules import sums_reports
from raflora.v1 import federation_pb2 as pb

_MAX_VERSION_CHARS = 50


def check_handshake(request: pb.HandshakeRequest, config: CoordinatorConfig) -> int:
    """Refuse a worker before it downloads and loads a model. Return the newest protocol that both sides support."""
    protocol = _common_protocol(request.protocol_min, request.protocol_max, request.software_version)
    knows_optimizer = request.has_adapter_muon if uses_adapter_muon(config) else request.has_chat_adamw
    if recipe_of(config).is_chat and not knows_optimizer:
        raise _cannot(request.software_version, f'train by the chat recipe with "{config.training.optimizer}"')
    check_release(request.software_version)
    return protocol


def check_join(request: pb.JoinRequest, config: CoordinatorConfig, start: WarmStart | None) -> None:
    """Refuse a worker that lacks a feature which this federation uses."""
    _common_protocol(request.protocol, request.protocol, request.software_version)
    if lacks := _lacking_feature(request, config, start):
        raise _cannot(request.software_version, lacks)
    check_release(request.software_version)


def check_release(version: str) -> None:
    """Refuse a worker of a release that is too old."""
    if is_older(version, than=OLDEST_WORKER):
        raise _cannot(version, f"work with this coordinator, which needs {OLDEST_WORKER} or later")


def _common_protocol(lowest: int, highest: int, version: str) -> int:
    if highest < PROTOCOL_OLDEST or lowest > PROTOCOL:
        raise ProtocolTooOld(
            f"{_worker_of(version)} speaks protocol {lowest} to {highest}, this coordinator ({software_version()}) "
            f"{PROTOCOL_OLDEST} to {PROTOCOL}; upgrade the {'worker' if highest < PROTOCOL_OLDEST else 'coordinator'}"
        )
    return min(highest, PROTOCOL)


def _lacking_feature(request: pb.JoinRequest, config: CoordinatorConfig, start: WarmStart | None) -> str:
    """Return what the worker cannot do, or "" if it can take part."""
    is_masked = config.aggregation.protection.is_masked
    has_extra_core = trained_parts_of(config) is TrainedParts.FACTORS_AND_CORE
    has_languages = config.model.task == SEQ2SEQ and config.model.labels
    has_conventions = has_languages or (start and (start.chat_template or start.is_reference))
    knows_token_layers = request.knows_token_layers or request.profile.evaluates_only
    is_lacking = {
        "follow this federation's languages, or its initial adapter as a DPO reference or chat template": (
            has_conventions and not request.follows_conventions
        ),
        "send noised sums, which this private federation requires (aggregation.epsilon)": (
            config.aggregation.protection is Protection.PRIVATE and not request.adds_noised_sums
        ),
        "add its results to a secure sum, which this federation requires (aggregation.secure_reports)": (
            sums_reports(config) and not request.sums_reports
        ),
        "add core matrices to a secure sum, which this federation requires (adapter.core, aggregation.masked)": (
            has_extra_core and is_masked and not request.masks_cores
        ),
        "train a core matrix alongside its slice, which this federation requires (adapter.core)": (
            has_extra_core and not request.trains_cores_beside
        ),
        "train a core matrix, which this federation requires (aggregation.method)": (
            trained_parts_of(config) is TrainedParts.CORE and not request.trains_cores
        ),
        "use secure aggregation, which this federation requires (aggregation.masked)": (
            is_masked and not request.masks_updates
        ),
        "use the full adapter, which this federation distributes (adapter.download)": (
            config.adapter.gives_whole_adapter and not request.takes_remainder
        ),
        "leave the token layers untrained, which this federation requires (training.freeze_token_layers)": (
            config.training.freeze_token_layers and not knows_token_layers
        ),
        "weight the sites that skip rounds, which this federation requires (rounds.skip_small_sites)": (
            is_masked and config.rounds.skip_small_sites and not knows_token_layers
        ),
    }
    return next((feature for feature, lacks in is_lacking.items() if lacks), "")


def _cannot(version: str, what: str) -> ProtocolTooOld:
    return ProtocolTooOld(f"{_worker_of(version)} cannot {what}; upgrade the worker")


def _worker_of(version: str) -> str:
    return f"the worker ({plain(version, _MAX_VERSION_CHARS) or 'of an unknown version'})"
