"""The hyperparameters of one round of local training, set by the coordinator and applied by the trainer."""

from dataclasses import dataclass

from raflora.common.recipe.versions import Recipe, recipe_named


@dataclass(frozen=True)
class TrainingPlan:
    """The hyperparameters of a round. The fields mirror raflora.v1.TrainingPlan, so a new one has a falsy default."""

    learning_rate: float
    local_steps: int  # 0: use local_epochs
    local_epochs: float
    batch_size: int
    weight_decay: float
    max_grad_norm: float
    warmup_steps: int
    seed: int
    freezes_lora_A: bool = False  # only lora_B is trained; lora_A is returned unchanged, bit for bit
    lora_dropout: float = 0.0
    # The head is computed in closed form: modules_to_save are not trained.
    freezes_head: bool = False
    # Muon's step size for the core matrices trained with a slice (classifier.py); 0: AdamW trains them.
    muon_step: float = 0.0
    # The factor by which label skew, many layers or many rounds have lowered learning_rate; 0: none.
    skew_factor: float = 0.0
    # Muon's steps follow the global adapter's last change (drift.py).
    corrects_drift: bool = False
    # See `name_for_sites`.
    recipe_name: str = ""
    # The number of rounds that share an epoch (epoch_parts.py); 0: a round has all examples.
    epoch_parts: int = 0
    # The number of this round's part, counted over all epochs.
    part_number: int = 0
    # Cores are weighted by records alone.
    omits_step_weights: bool = False
    # Muon trains the slice and any core matrices (chat.py), and `muon_step` is 0.
    uses_adapter_muon: bool = False
    # The layers whose input depends on the token alone are returned unchanged (trainer/model/token_layers.py).
    freezes_token_layers: bool = False
    # Small sites train in only some rounds, and then have more weight (skipping.py).
    skips_rounds: bool = False
    # An update's weight falls with the root of its steps (update_weight.py).
    has_step_weights: bool = False
    # With step weights, a site counts by the root of its examples (update_weight.py).
    balances_sites: bool = False
    # A chat model also trains on its base model's own conversations (trainer/replay/).
    uses_replay: bool = False

    @property
    def has_parts(self) -> bool:
        """Whether the round trains on a part of the examples."""
        return self.epoch_parts > 1 and not self.local_steps

    @property
    def step_bound(self) -> float:
        """The largest root mean square of Muon's step on a slice, over the learning rate. 0 if AdamW trains it."""
        return self.recipe.largest_step if self.uses_adapter_muon else 0.0

    @property
    def recipe(self) -> Recipe:
        """The numbers of the federation's training recipe."""
        return recipe_named(self.recipe_name)
