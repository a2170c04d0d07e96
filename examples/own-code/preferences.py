"""Direct preference optimization (DPO) with TRL. Usage: python preferences.py SITE SETTINGS [MODEL]."""

import sys

from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer

import raflora

site_number, settings = int(sys.argv[1]), sys.argv[2]
base = sys.argv[3] if len(sys.argv) > 3 else "distilbert/distilgpt2"
TOPICS = (("the weather", "a walk", "the film", "lunch"), ("the train", "the news", "a book", "the garden"))[
    site_number
]

tokenizer = AutoTokenizer.from_pretrained(base)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
pairs = [
    {"prompt": f"{verb} {topic}?", "chosen": " Yes, gladly.", "rejected": " No. Leave me alone."}
    for topic in TOPICS
    for verb in ("What about", "Do you like", "Shall we talk about", "Any thoughts on")
]
model = AutoModelForCausalLM.from_pretrained(base)
layers = ["c_attn"] if hasattr(model, "transformer") else ["q_proj"]  # must match the federation's target modules

trainer = DPOTrainer(
    model=model,
    args=DPOConfig(
        f"{settings}.trainer", per_device_train_batch_size=4, report_to="none", disable_tqdm=True, bf16=False
    ),
    train_dataset=Dataset.from_list(pairs),
    processing_class=tokenizer,
    peft_config=LoraConfig(r=4, target_modules=layers, task_type="CAUSAL_LM"),  # the federation overrides the rank
)
raflora.federate(trainer, settings)
trainer.save_model(f"{settings}.adapter")
margin = next(entry["rewards/margins"] for entry in reversed(trainer.state.log_history) if "rewards/margins" in entry)
print(f"site {site_number}: the reward margin for polite answers is {margin:.2f}")
