"""`raflora export --for llama.cpp`: GGUF files, and the commands that serve them."""
