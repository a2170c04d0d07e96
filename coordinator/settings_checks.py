"""Checks that a federation's settings suit its aggregation method, secure aggregation and its stored manifest."""

from raflora.common.errors import ConfigError
from raflora.common.modes import Protection
from raflora.common.secure_aggregation.roster import MIN_BATCHES, largest_roster
from raflora.common.tasks import CUSTOM
from raflora.common.text.durations import parse_duration
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.config import CoordinatorConfig, RanksConfig
from raflora.coordinator.manifest import ADJUSTABLE, FROZEN_SECTIONS, Manifest, frozen_settings
from raflora.coordinator.migrate import OMITTED_SETTINGS
from raflora.coordinator.settings_rules import rules_of

NO_PARTIAL_SUMS = "a private federation cannot have a time limit, because each of its sums reads all records"
# For these settings, the manifest holds the initial value and the rules hold the current one.
_MAY_CHANGE = {("rounds", "num_rounds"), ("rounds", "passes")}


def check_settings(config: CoordinatorConfig) -> None:
    """Run the checks on the settings that pydantic cannot do. Raises ConfigError."""
    method = make_method(config.aggregation.options)
    if method.service_refusal:
        raise ConfigError(f"aggregation.method {method.name}: {method.service_refusal}; run it with raflora simulate")
    if method.trains_core and config.training.recipe == "chat":
        raise ConfigError(
            f'training.recipe "chat" trains rank slices, but aggregation.method {method.name} has none; remove the '
            "recipe, or use the method raflora"
        )
    check_download(config.adapter.download, config.aggregation.options)
    check_momentum(config.aggregation.momentum, config.aggregation.options)
    if config.adapter.core:
        check_core(config.adapter.download, config.aggregation.options)
    check_ranks(config)
    if config.aggregation.protection is Protection.PRIVATE:
        check_private(config)
    if config.aggregation.masked:
        try:
            check_secure_aggregation(config)
        except ConfigError as error:
            raise ConfigError(f"{error}. To do without it, use `raflora init --no-secure-aggregation`") from None
        check_time_limit(config)


def check_download(download: str, method: MethodOptions) -> None:
    """Raise ConfigError if clients download the full adapter but the method does not support that."""
    if download == "whole" and not make_method(method).averages_changes:
        raise ConfigError(
            f'adapter.download = "whole": {method.name} would average away what clients hold above their ranks; '
            'set it to "slice", or aggregation.method to raflora'
        )


def check_core(download: str, method: MethodOptions) -> None:
    """Raise ConfigError if core matrices cannot be trained alongside the rank slices."""
    if download != "whole":
        raise ConfigError(
            "adapter.core: a core matrix mixes all directions of the global adapter, but clients get only a slice; "
            'set adapter.download to "whole"'
        )
    if make_method(method).rule is None:
        raise ConfigError(
            f"adapter.core: {method.name} cannot aggregate core matrices; remove the setting, or use the method raflora"
        )


def check_momentum(momentum: float | str, method: MethodOptions) -> None:
    """Raise ConfigError if server momentum is a number but the method does not keep the previous global adapter."""
    if momentum not in (0, "auto") and not make_method(method).averages_changes:
        raise ConfigError(
            f"aggregation.momentum: {method.name} does not support server momentum; remove the setting, or use the "
            "method raflora"
        )


def check_ranks(config: CoordinatorConfig) -> None:
    """Raise ConfigError if `[ranks]` is set although the method trains the same core matrices at every site."""
    if make_method(config.aggregation.options).trains_core and config.ranks != RanksConfig():
        raise ConfigError(
            f"ranks.policy {config.ranks.policy.value}: with aggregation.method {config.aggregation.method} every site "
            "trains the same core matrices, whatever its GPU; remove [ranks]"
        )


def check_private(config: CoordinatorConfig) -> None:
    """Raise ConfigError if the settings of a private federation lack what its noised sums need."""
    aggregation = config.aggregation
    adapter = config.adapter
    needs = {
        'aggregation.method = "core"': aggregation.method == "core",
        "aggregation.masked and aggregation.secure_reports": aggregation.masked and aggregation.secure_reports,
        "a built-in task; a custom training script can use DP-SGD instead": config.model.task != CUSTOM,
        'adapter.head = "closed-form" or a warm start, because its rounds train no modules_to_save': (
            not adapter.modules_to_save or adapter.head == "closed-form" or adapter.initial is not None
        ),
    }
    if missing := [what for what, holds in needs.items() if not holds]:
        raise ConfigError(f"aggregation.epsilon: a private federation needs {missing[0]}")


def check_time_limit(config: CoordinatorConfig) -> None:
    """Raise ConfigError if `rounds.finish_in` is set although no site could keep it."""
    if config.aggregation.epsilon and parse_duration(config.rounds.finish_in):
        raise ConfigError(f"rounds.finish_in: {NO_PARTIAL_SUMS}")


def check_secure_aggregation(config: CoordinatorConfig) -> None:
    """Raise ConfigError for settings that are incompatible with secure aggregation."""
    fewest = config.aggregation.min_organisations
    rounds = config.rounds
    if not make_method(config.aggregation.options).reads_only_sums:
        raise ConfigError(
            f"aggregation.masked: {config.aggregation.method} needs the individual updates; "
            "secure aggregation requires aggregation.method raflora-factors or core"
        )
    if rules_of(config).quorum_of(rounds.min_clients) < fewest:
        raise ConfigError(
            f"aggregation.masked: a sum needs {fewest} organizations (aggregation.min_organisations), but a round may "
            f"close with fewer updates; rounds.min_clients is {rounds.min_clients} and rounds.quorum {rounds.quorum:g}"
        )
    if rounds.min_clients > (most := largest_roster(1)):
        raise ConfigError(f"rounds.min_clients {rounds.min_clients}: secure aggregation supports at most {most} sites")
    if 0 < config.training.local_steps < MIN_BATCHES:
        raise ConfigError(
            f"training.local_steps {config.training.local_steps}: with so few steps, individual updates can be "
            f"recovered from their sum; secure aggregation needs at least {MIN_BATCHES}"
        )
    if config.training.local_steps == 0 and config.training.local_epochs < 1:
        raise ConfigError(
            f"training.local_epochs {config.training.local_epochs:g}: with so little training, individual updates can "
            "be recovered from their sum; secure aggregation needs at least 1, or training.local_steps"
        )
    if config.limits.max_partition_norm is not None:
        raise ConfigError("limits.max_partition_norm: secure aggregation hides an update's norm; remove this setting")


def check_unchanged(manifest: Manifest, config: CoordinatorConfig) -> None:
    """Raise ConfigError, naming the key, if an existing federation is restarted with a changed frozen setting."""
    if config.model.base_model_digest not in ("", manifest.base_model_digest):
        raise ConfigError(
            f"model.base_model_digest: {config.model.base_model_digest[:12]}, but federation {manifest.federation!r} "
            f"trains {manifest.base_model_digest[:12]}; correct or remove the setting"
        )
    started_from = manifest.warm_start.digest if manifest.warm_start else ""
    is_cold = config.adapter.initial is not None and not started_from
    if is_cold or config.adapter.initial_digest not in ("", started_from):
        raise ConfigError(
            f"adapter.initial: federation {manifest.federation!r} has already started from "
            f"{f'adapter {started_from[:12]}' if started_from else 'the base model'}; for a warm start, use a "
            f"state_dir other than {config.state_dir}"
        )
    before = frozen_settings(manifest)
    now = frozen_settings(config)
    for section, settings in now.items():
        for key in {**before[section], **settings}:
            value, found = (side.get(key, OMITTED_SETTINGS.get((section, key))) for side in (settings, before[section]))
            if found != value and section == "training" and key in ADJUSTABLE:
                raise ConfigError(
                    f"{section}.{key}: {value!r}, but federation {manifest.federation!r} was initialized with "
                    f"{found!r}; restore that value or set store.as_founded = true, start the coordinator, and run "
                    f"`raflora set {section}.{key}={value}`"
                )
            if found != value and (section, key) not in _MAY_CHANGE:
                raise ConfigError(
                    f"{section}.{key}: {value!r}, but federation {manifest.federation!r} was initialized with "
                    f"{found!r}, which cannot change; set store.as_founded = true to keep the original value, or start "
                    f"a new federation in a state_dir other than {config.state_dir}"
                )


def as_founded(manifest: Manifest, config: CoordinatorConfig) -> CoordinatorConfig:
    """Return `config` with every frozen setting reset to its value in the manifest."""
    before = frozen_settings(manifest)
    now = frozen_settings(config)
    sections = {}
    for name in FROZEN_SECTIONS:
        fixed = {key for key in {**before[name], **now[name]} if (name, key) not in _MAY_CHANGE}
        original = {key: getattr(getattr(manifest, name), key) for key in fixed}
        original |= {"initial": None, "initial_digest": ""} if name == "adapter" else {}
        sections[name] = getattr(config, name).model_copy(update=original)
    return config.model_copy(update=sections)
