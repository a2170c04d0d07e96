"""How a client trains in one round: what the coordinator decides, the wire carries and the trainer obeys."""

from dataclasses import dataclass


@dataclass(frozen=True)
class TrainingPlan:
    """Its fields are those of raflora.v1.TrainingPlan."""

    learning_rate: float
    local_steps: int  # 0: use local_epochs
    local_epochs: float
    batch_size: int
    weight_decay: float
    max_grad_norm: float
    warmup_steps: int
    seed: int
    freezes_lora_A: bool = False  # lora_B alone is trained; lora_A goes back bit for bit
    lora_dropout: float = 0.0
