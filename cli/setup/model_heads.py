"""Which layers on a base model are new for every task, by the model's family: known here without torch.

Read off the classes of transformers 5.23, against which tests/unit/test_model_heads.py holds every line. What depends
on more than the family (DeiT has two heads) or needs more than texts and pictures has none.
"""

from collections.abc import Iterable, Mapping

TEXTS, ENTITIES, PICTURES = "sequence-classification", "token-classification", "image-classification"
POOLER = "pooler"
# Of each task: the new layers, and the families (config.json's model_type) that call them so.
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
    PICTURES: {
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
# Whose classifier stands on a pooler of the base, which the checkpoint of a masked language model may lack.
_POOLED = {
    TEXTS: """
        albert bert big_bird canine ernie fnet gte luke megatron-bert mobilebert nomic_bert rembert roc_bert
        squeezebert""",
    ENTITIES: "big_bird canine fnet squeezebert",
    PICTURES: "beit data2vec-vision hiera",
}
# Of convolutions or quantised layers: LoRA's factors stand beside linear ones, of which these have but the head.
_WITHOUT_LINEAR_LAYERS = """
    bit efficientnet hgnet_v2 ibert mobilenet_v1 mobilenet_v2 mobilevitv2 poolformer pp_lcnet regnet resnet textnet"""
_HEADS = {
    (task, family): head
    for task, heads in _FAMILIES.items()
    for head, families in heads.items()
    for family in families.split()
}


def head_of_family(task: str, family: str) -> tuple[str, ...]:
    """The names of its new layers; none if they are not known."""
    return _HEADS.get((task, family), ())


def takes_lora(family: str) -> bool:
    """Whether a federation can adapt such a model, as far as that is known."""
    return family not in _WITHOUT_LINEAR_LAYERS.split()


def needs_pooler(task: str, family: str) -> bool:
    """Whether its classifier stands on the base's pooler."""
    return family in _POOLED.get(task, "").split()


def has_pooler(weights: Iterable[str]) -> bool:
    """Whether a checkpoint with these tensors has one."""
    return any(POOLER in name.split(".") for name in weights)
