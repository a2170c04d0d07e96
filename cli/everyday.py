"""The commands, options and settings that most users need. The help and the reference show these first.

Everything else is advanced: it works the same, and `--all` lists it.
"""

from collections.abc import Mapping

# The commands in the order of use, each with its options.
COMMANDS: Mapping[str, tuple[str, ...]] = {
    "demo": ("--out",),
    "deidentify": ("--out", "--columns", "--list", "--keep", "--classifier"),
    "plan": ("--model", "--data", "--set", "--labels", "--sites", "--global-rank", "--secure-aggregation", "--epsilon"),
    "init": ("--name", "--model", "--task", "--labels", "--global-rank", "--secure-aggregation", "--epsilon"),
    "site add": ("--folder", "--out"),
    "coordinator": ("--config",),
    "worker": ("--join", "--data", "--model", "--teaches", "--yes", "--config", "--set"),
    "status": ("--identity", "--watch", "--more"),
    "chat": ("--system", "--max-new-tokens"),
    "predict": ("--out", "--set", "--compare"),
    "audit": ("--adapter", "--all-sites", "--identity"),
    "export": ("--from", "--identity", "--round", "--for", "--merged"),
}

# The settings of each file, with the situation that calls for them.
COORDINATOR_SETTINGS: Mapping[str, str] = {
    "rounds.passes": "The score is still rising at the end, or stops rising early.",
    "rounds.min_clients": "A round should not open until more sites are connected.",
    "rounds.quorum": "A round should need the updates of more or fewer sites.",
    "rounds.max_wait_seconds": "A slow site misses its rounds, or uploads partial updates.",
    "rounds.finish_in": "The federation must end within a given time.",
    "training.learning_rate": "Training is unstable, or improves too slowly.",
    "adapter.target_modules": "You want to adapt fewer layers for speed, or more for accuracy.",
    "adapter.global_rank": "The adapter or its download is too large.",
    "evaluation.metric": "Another metric should select the best adapter.",
    "evaluation.patience": "Training should stop when the score no longer improves.",
    "limits.max_examples": "No site should be able to claim an implausibly large weight.",
}
WORKER_SETTINGS: Mapping[str, str] = {
    "data.train": "The training data has moved.",
    "data.test": "You have a test split of your own.",
    "data.group_column": "Several records belong to one person.",
    "data.max_length": "Texts are truncated.",
    "model.path": "You have a local copy of the base model.",
    "model.quantization": "The base model does not fit in GPU memory.",
    "batch_size": "A whole batch does not fit in GPU memory.",
    "rank": "You want another LoRA rank than the measured one.",
    "policy.require_masked": "The site must take part only under secure aggregation.",
    "policy.privacy.epsilon": "The site needs differential privacy.",
}
