"""Named-entity recognition (NER): entity spans in texts, and the tags that a model learns."""
