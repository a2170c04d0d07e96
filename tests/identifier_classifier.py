"""A real token classifier that is small enough for a quick test."""

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import BertConfig, BertForTokenClassification, PreTrainedTokenizerFast


def tiny_identifier_classifier(folder):
    """A BERT of 32 positions whose weights mark the word zork as a patient."""
    words = Tokenizer(models.WordLevel({"[PAD]": 0, "[UNK]": 1, "Zork": 2}, unk_token="[UNK]"))  # noqa: S106
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=words, pad_token="[PAD]", unk_token="[UNK]").save_pretrained(folder)  # noqa: S106
    sizes = {"vocab_size": 3, "hidden_size": 2, "num_hidden_layers": 0, "num_attention_heads": 1}
    labels = dict(enumerate(["O", "B-PATIENT", "B-HOSP"]))
    model = BertForTokenClassification(BertConfig(**sizes, max_position_embeddings=32, id2label=labels))
    model.bert.embeddings.word_embeddings.weight.data = torch.tensor([[9.0, 0], [9, 0], [0, 9]])
    model.classifier.weight.data = torch.tensor([[9.0, 0], [0, 9], [0, 0]])
    model.save_pretrained(folder)
    return folder
