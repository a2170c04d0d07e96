"""The effective site policy: the stricter of `[policy]` in the worker's settings and the site's policy file.

The file is read once, at startup. Neither environment variables nor the command line can override it.
"""

import hashlib
import json
import os
from pathlib import Path

import structlog

from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.worker.agent.guard.policy import stricter
from raflora.worker.config import ModelConfig, WorkerConfig
from raflora.worker.policy_config import SitePolicy

log = structlog.get_logger()


def with_policy_file(config: WorkerConfig) -> WorkerConfig:
    """Return the settings with the effective policy. Raises ConfigError if the file or the settings are unusable."""
    policy = config.policy if config.policy_file is None else stricter(config.policy, _read(config.policy_file))
    _check_settings(config, policy)
    if (privacy := policy.privacy) is not None and privacy.withholds_metrics:
        # From here on, only `privacy.metrics` says whether noised counts may leave.
        privacy = privacy if policy.may_send_metrics else privacy.model_copy(update={"metrics": "withheld"})
        policy = policy.model_copy(update={"may_send_metrics": False, "privacy": privacy})
    return config.model_copy(update={"policy": policy})


def _read(path: Path) -> SitePolicy:
    policy = load_settings(SitePolicy, path, environ={})
    if path.stat().st_size == 0:  # typical of a copy to a full disk; a file with only comments is deliberate
        raise ConfigError(f"{path}: is empty, so it would forbid nothing; write it again or unset policy_file")
    log.info(
        "policy file",
        path=str(path),
        sha256=hashlib.sha256(path.read_bytes()).hexdigest(),
        writable_by_this_worker=os.access(path, os.W_OK),
    )
    return policy


def _check_settings(config: WorkerConfig, policy: SitePolicy) -> None:
    if config.rank > policy.max_rank:
        raise ConfigError(f"site policy: rank = {config.rank}, but max_rank is {policy.max_rank}; lower rank")
    if policy.require_offline and not config.model.offline:
        raise ConfigError("site policy: require_offline is set; set model.offline = true and use local folders")
    if policy.privacy is not None and config.data.packing:
        raise ConfigError(
            "site policy: privacy is set, but data.packing puts several records into one example, which DP-SGD cannot "
            "protect; set data.packing = false"
        )
    if policy.privacy is not None and config.launch.is_group:
        raise ConfigError(
            "site policy: privacy is set, but [launch] trains with several processes, each of which would draw its own "
            "noise; DP-SGD runs on one GPU: remove [launch]"
        )
    if policy.privacy is not None and not (config.evaluator or config.trainer.script) and _is_8_bit(config.model):
        raise ConfigError(
            "site policy: privacy is set, but with 8-bit weights each record changes how the other records of its "
            "batch are rounded, which DP-SGD cannot protect; use an unquantized checkpoint with "
            'model.quantization = "4bit" or "none"'
        )


def _is_8_bit(model: ModelConfig) -> bool:
    """Return whether the settings or a local checkpoint select LLM.int8. The trainer checks the loaded model too."""
    try:
        checkpoint = json.loads((Path(model.path).expanduser() / "config.json").read_bytes())
        is_stored_in_8_bits = bool(checkpoint["quantization_config"]["load_in_8bit"])
    except OSError, ValueError, KeyError, TypeError:
        is_stored_in_8_bits = False
    return is_stored_in_8_bits or model.quantization == "8bit"
