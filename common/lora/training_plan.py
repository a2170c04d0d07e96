"""The hyperparameters of one round of local training, set by the coordinator and applied by the trainer."""

from dataclasses import dataclass

from raflora.common.recipe.versions import Recipe, recipe_named


@dataclass(frozen=True)
class TrainingPlan:
    """The hyperparameters of a round. The fields mirror raflora.v1.TrainingPlan."""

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
    freezes_head: bool = False  # the head is computed in closed form: modules_to_save are not trained
    muon_step: float = 0.0  # Muon's step size for the core matrices trained with a slice; 0: AdamW trains them
    skew_factor: float = 0.0  # the factor by which label skew or many layers have lowered learning_rate; 0: none
    corrects_drift: bool = False  # Muon's steps follow the global adapter's last change (drift.py)
    recipe_name: str = ""  # see `name_for_sites`
    uses_moments: bool = False  # a site that sends input moments whitens Muon's steps; no step weights apply
    epoch_parts: int = 0  # the number of rounds that share an epoch (epoch_parts.py); 0: a round has all examples
    part_number: int = 0  # of this round's part, counted over all epochs
    omits_step_weights: bool = False  # cores are weighted by records alone, even without `uses_moments`

    @property
    def has_parts(self) -> bool:
        """Whether the round trains on a part of the examples."""
        return self.epoch_parts > 1 and self.uses_moments and not self.local_steps

    @property
    def longest_muon_step(self) -> float:
        """Muon's step at a site that whitens it, if the plan allows that. All other sites take `muon_step`."""
        recipe = self.recipe
        return self.muon_step * (recipe.whitened_step / recipe.data_bases_step if self.uses_moments else 1.0)

    @property
    def recipe(self) -> Recipe:
        """The numbers of the federation's training recipe."""
        return recipe_named(self.recipe_name)

    @property
    def training(self) -> "TrainingPlan":
        """The plan itself, for programs that read `plan.training.batch_size` as in earlier releases."""
        return self
