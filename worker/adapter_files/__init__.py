"""The files of an exported adapter: PEFT's format, the model record and the prompt. Nothing here imports torch."""
