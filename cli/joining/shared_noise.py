"""A site's consent to shared noise: the keys that it must pin first, the settings that record it, and its text."""

import math
from collections.abc import Iterator, Mapping

from raflora.cli.joining.lines import Line
from raflora.common.auth.certificates import digest_of_key, private_key
from raflora.common.errors import ConfigError
from raflora.common.privacy.noise import DEFAULT_DELTA, worst_epsilon
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.worker.agent.auth.certificates import identity_in, key_in
from raflora.worker.config import WorkerConfig
from raflora.worker.policy_config import PrivacyPolicy

_SHARED_NOISE = "policy.privacy.shared_noise"


def is_new_consent(config: WorkerConfig, earlier: Mapping[str, object]) -> bool:
    """Return whether the site begins to share its noise. `earlier` has its settings file's values by key."""
    budget = config.policy.privacy
    return budget is not None and budget.shared_noise and earlier.get(_SHARED_NOISE) is not True


def check_pinned_keys(config: WorkerConfig) -> None:
    """Raise ConfigError unless the site has pinned its own key and enough others for a sum.

    The key is created if the site has none yet. It is the one that the site will enroll with.
    """
    own = digest_of_key(private_key(key_in(identity_in(config.state_dir))).public_key())
    pinned = set(config.policy.allowed_keys or ())
    if own in pinned and len(pinned) >= MIN_ORGANISATIONS:
        return
    raise ConfigError(
        f"{_SHARED_NOISE} relies on the other sites, so policy.allowed_keys must list their keys and this site's; "
        f"otherwise the operator could invent sites. This site's key is\n  {own}\n"
        f"Exchange keys directly with all other sites (at least {MIN_ORGANISATIONS - 1}), not through the operator. A "
        "site finds its key in this message, or as own_key in its worker's log. Then repeat this command in this "
        f"""folder with\n  --set 'policy.allowed_keys=["{own}", "KEY", "KEY"]'\n"""
        f"To add the whole noise instead, leave out {_SHARED_NOISE}."
    )


def shared_noise_lines(config: WorkerConfig) -> Iterator[str]:
    """State who adds the noise of a site with a budget, on whom it then relies, and the worst-case epsilon."""
    if (budget := config.policy.privacy) is None:
        return
    if not budget.shared_noise:
        yield Line(
            "this site adds the whole noise itself (for a better model, if you trust most other sites: --set "
            f"{_SHARED_NOISE}=true)"
        )
        return
    yield (
        f"this site adds only a part of the noise, so epsilon {budget.epsilon:g} holds if fewer than a third of the "
        "sites in each sum collude with the coordinator"
    )
    yield f"worst case, if all other sites collude with it: epsilon {_worst_case(budget):g}"
    keys = config.policy.allowed_keys
    if keys is None:
        yield "! the operator can invent colluding sites, because policy.allowed_keys is not set"
    else:
        yield f"this site takes part only in sums among the holders of its {len(set(keys))} pinned keys"
    if budget.require_consistency_round:
        yield "it adds the whole noise unless all members sign the list of arrivals before the sum is unmasked"
    else:
        yield "! the coordinator must follow the protocol, because policy.privacy.require_consistency_round is not set"


def _worst_case(budget: PrivacyPolicy) -> float:
    """Return the worst-case epsilon, rounded up. A delta below the default gives a smaller one."""
    return math.ceil(10 * worst_epsilon(budget.epsilon, budget.delta or DEFAULT_DELTA)) / 10
