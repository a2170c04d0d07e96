"""Which model families fit a task, decided from config.json without torch.

The tables follow transformers 5.23, and tests/unit/test_init_families.py checks them against tiny models.
"""

from raflora.cli.setup.model_files import ModelMetadata
from raflora.cli.setup.model_heads import ENTITIES, families_in, head_of_family
from raflora.common.tasks import Input, Target, task_spec

# These attend in both directions, unless their configuration sets is_decoder.
ENCODERS = families_in("""
    albert bert bert-generation big_bird camembert cpmant data2vec-text deberta deberta-v2 distilbert electra ernie
    esm eurobert flaubert funnel longformer megatron-bert mobilebert modernbert mpnet nomic_bert reformer rembert
    roberta roberta-prelayernorm roc_bert roformer xlm xlm-roberta xlm-roberta-xl xlnet xmod""")
# transformers offers the decoder of some of these by itself, which would discard the encoder.
ENCODER_DECODERS = families_in("""
    bart bigbird_pegasus blenderbot blenderbot-small led longt5 m2m_100 marian mbart mt5 musicgen musicgen_melody
    mvp pegasus plbart prophetnet t5 t5gemma t5gemma2 trocr umt5 whisper""")
# Decoders whose loss trl cannot compute from their last hidden states.
UNSUPPORTED_DECODERS = families_in("""
    git inkling_text llama4 llama4_text mllama modernbert-decoder recurrent_gemma""")
# Vision-language families that causal-lm cannot load, and those that place images without a chat template.
ONLY_WITH_IMAGES = families_in("idefics3 smolvlm")
_WITHOUT_CHAT = families_in("blip blip-2 florence2 instructblip kosmos-2 paligemma pix2struct")
_CUSTOM = "train it with a custom training script, --task custom (see `raflora docs python`)"


def model_refusal(task: str, about: ModelMetadata) -> str:
    """Return why the model does not fit the task and what to do, or "" if no reason is known."""
    spec = task_spec(task)
    if spec.is_vision_language and about.family and (not about.has_vision or about.family in _WITHOUT_CHAT):
        return (
            f"{task} needs a chat model with a vision tower, such as HuggingFaceTB/SmolVLM-256M-Instruct; for a "
            f"{about.family} model, choose another --task, or {_CUSTOM}"
        )
    if spec.is_language_model:
        return causal_lm_refusal(about).replace("causal-lm", task)
    if about.family and spec.input is Input.AUDIO and about.family != "whisper":
        return f"{task} supports Whisper models, such as openai/whisper-tiny; for a {about.family} model, {_CUSTOM}"
    if spec.target is Target.NUMBER and head_of_family(task, about.family) == ("score",):
        return f"the head of a {about.family} model has no bias, which {task} needs; use an encoder, such as DistilBERT"
    return ""


def causal_lm_refusal(about: ModelMetadata) -> str:
    """Return why the model cannot be trained with the task causal-lm and what to do, or "" if no reason is known."""
    use = f"use --task {'speech-to-text' if about.family == 'whisper' else 'seq2seq'}, or {_CUSTOM}"
    if about.is_encoder_decoder or about.family in ENCODER_DECODERS:
        return f"a {about.family} model has an encoder and a decoder, but causal-lm needs a decoder only; {use}"
    if about.family in ENCODERS and not about.is_decoder:
        return (
            f"a {about.family} model is an encoder that attends in both directions, so it would see the tokens that "
            f"causal-lm predicts; for classification, pass --labels no,yes without --task, or with --task {ENTITIES}; "
            f"for masked language modeling, {_CUSTOM}"
        )
    if about.family in UNSUPPORTED_DECODERS:
        return f"the built-in task causal-lm cannot compute the loss of a {about.family} model; {_CUSTOM}"
    return ""
