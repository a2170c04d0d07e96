"""Which model families fit a task, and the names of their head layers, available without torch.

The tables follow the model classes of transformers 5.23, and tests/unit/test_model_heads.py checks every entry against
them. A family is omitted if its head depends on more than the family (DeiT has two heads) or if it needs inputs other
than text and images.
"""

from collections.abc import Iterable, Mapping

from raflora.cli.setup.model_files import ModelMetadata
from raflora.common.tasks import Input, Target, first_with_model_of, task_spec

TEXTS = "sequence-classification"
ENTITIES = "token-classification"
IMAGES = "image-classification"
POOLER = "pooler"
# For each task: the head layers, and the families (`model_type` in config.json) that use these names.
_FAMILIES: Mapping[str, Mapping[tuple[str, ...], str]] = {
    TEXTS: {
        ("classifier",): """
            albert bert big_bird camembert canine convbert ctrl data2vec-text electra ernie esm esmc fnet funnel gte
            ibert jina_embeddings_v3 lilt longformer luke megatron-bert mobilebert mpnet mra nomic_bert nystromformer
            reformer rembert roberta roberta-prelayernorm roc_bert roformer squeezebert ultrabert ultravbert
            xlm-roberta xlm-roberta-xl xmod yoso""",
        ("score",): """
            arcee axk1 axk2 biogpt bloom deepseek_v2 deepseek_v3 diffllama doge exaone4 falcon gemma gemma2 gemma3
            gemma3_text glm glm4 gpt-sw3 gpt2 gpt_bigcode gpt_neo gpt_neox gpt_oss gptj helium hunyuan_v1_dense
            hunyuan_v1_moe jamba jetmoe llama minicpm3 minimax ministral ministral3 mistral mistral4 mixtral mpt olmo
            olmo2 olmo3 openai-gpt opt persimmon phi phi3 phimoe qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_text qwen3_moe
            qwen3_next seed_oss smollm3 stablelm starcoder2 t5gemma t5gemma2 zamba zamba2""",
        ("classification_head",): "bart bigbird_pegasus mbart mt5 mvp plbart t5 umt5",
        ("pooler", "classifier"): "deberta deberta-v2",
        ("pre_classifier", "classifier"): "distilbert",
        ("dense", "classifier"): "eurobert",
        ("head", "classifier"): "modernbert modernbert-decoder modernvbert",
        ("sequence_summary",): "flaubert xlm",
        ("sequence_summary", "logits_proj"): "xlnet",
    },
    ENTITIES: {
        ("classifier",): """
            albert bert big_bird biogpt bloom camembert canine convbert data2vec-text deberta deberta-v2 distilbert
            electra ernie esm eurobert falcon flaubert fnet funnel gpt-sw3 gpt2 gpt_bigcode gpt_neo gpt_neox gte ibert
            jina_embeddings_v3 lilt longformer luke megatron-bert mobilebert mpnet mpt mra mt5 nomic_bert nystromformer
            rembert roberta roberta-prelayernorm roc_bert roformer squeezebert t5 ultrabert ultravbert umt5 xlm
            xlm-roberta xlm-roberta-xl xlnet xmod yoso""",
        ("score",): """
            apertus arcee axk1 axk2 deepseek_v3 diffllama esmc exaone4 gemma gemma2 glm glm4 gpt_oss helium llama
            minimax ministral ministral3 mistral mistral4 mixtral openai_privacy_filter persimmon phi phi3 qwen2
            qwen2_moe qwen3 qwen3_5 qwen3_moe qwen3_next seed_oss smollm3 stablelm starcoder2 t5gemma t5gemma2""",
        ("head", "classifier"): "modernbert modernvbert",
    },
    IMAGES: {
        ("classifier",): """
            beit bit clip convnext convnextv2 cvt data2vec-vision dinov2 dinov2_with_registers donut-swin efficientnet
            focalnet hiera ijepa metaclip_2 mobilenet_v1 mobilenet_v2 mobilevit mobilevitv2 poolformer pvt pvt_v2 regnet
            resnet segformer siglip siglip2 swin swinv2 vit vit_msn""",
        ("fc",): "hgnet_v2 textnet",
        ("score",): "imagegpt",
        ("head",): "pp_lcnet",
        ("head", "dist_head"): "swiftformer",
    },
    "feature-classification": {("classifier",): "raflora-features"},
}
# Families whose classifier uses the base model's pooler, which a masked language model checkpoint may lack.
_POOLED = {
    TEXTS: """
        albert bert big_bird canine ernie fnet gte luke megatron-bert mobilebert nomic_bert rembert roc_bert
        squeezebert""",
    ENTITIES: "big_bird canine fnet squeezebert",
    IMAGES: "beit data2vec-vision hiera",
}
# Families built from convolutions or quantized layers. LoRA adapts linear layers, and here only the head is linear.
_WITHOUT_LINEAR_LAYERS = """
    bit efficientnet hgnet_v2 ibert mobilenet_v1 mobilenet_v2 mobilevitv2 poolformer pp_lcnet regnet resnet textnet"""
_HEADS = {
    (task, family): head
    for task, heads in _FAMILIES.items()
    for head, families in heads.items()
    for family in families.split()
}


def families_in(table: str) -> frozenset[str]:
    """Return the families in a table that separates them by whitespace."""
    return frozenset(table.split())


# These attend in both directions, unless their configuration sets is_decoder.
ENCODERS = families_in("""
    albert bert bert-generation big_bird camembert cpmant data2vec-text deberta deberta-v2 distilbert electra ernie
    esm eurobert flaubert funnel longformer megatron-bert mobilebert modernbert mpnet nomic_bert reformer rembert
    roberta roberta-prelayernorm roc_bert roformer xlm xlm-roberta xlm-roberta-xl xlnet xmod""")
# transformers offers the decoder of some of these by itself, which would discard the encoder.
ENCODER_DECODERS = families_in("""
    bart bigbird_pegasus blenderbot blenderbot-small led longt5 m2m_100 marian mbart mt5 musicgen musicgen_melody
    mvp pegasus plbart prophetnet t5 t5gemma t5gemma2 trocr umt5 whisper""")
# Decoders whose loss in tiles of logits is untested.
UNSUPPORTED_DECODERS = families_in("""
    git llama4 llama4_text mllama modernbert-decoder recurrent_gemma""")
# Vision-language families that causal-lm cannot load, and those that place images without a chat template.
ONLY_WITH_IMAGES = families_in("idefics3 smolvlm")
_WITHOUT_CHAT = families_in("blip blip-2 florence2 instructblip kosmos-2 paligemma pix2struct")
_CUSTOM = "train it with a custom training script, --task custom (see `raflora docs python`)"


def head_of_family(task: str, family: str) -> tuple[str, ...]:
    """Return the names of the family's head layers for a task, or an empty tuple if they are unknown."""
    return _HEADS.get((first_with_model_of(task), family), ())


def takes_lora(family: str) -> bool:
    """Return False if the family is known to have no layers that LoRA can adapt."""
    return family not in _WITHOUT_LINEAR_LAYERS.split()


def needs_pooler(task: str, family: str) -> bool:
    """Return whether the family's classifier uses the base model's pooler."""
    return family in _POOLED.get(first_with_model_of(task), "").split()


def has_pooler(weights: Iterable[str]) -> bool:
    """Return whether the tensor names of a checkpoint include a pooler."""
    return any(POOLER in name.split(".") for name in weights)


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
