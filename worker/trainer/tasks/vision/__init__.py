"""The task image-text-to-text: conversations with images, for vision-language models."""
