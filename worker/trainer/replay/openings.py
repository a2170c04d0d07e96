"""The first words of the user's turns, which the base model completes. They are model-written.

From a bare chat template, a model writes mostly the few kinds of requests that it was trained on the most.
"""

from random import Random

# fmt: off
_QUESTIONS = (
    "What is the", "What is the name of the", "What is a", "What are", "What does", "What do", "What kind of",
    "What year did", "Who", "Who was the", "Who is", "Who invented", "Which", "Which animal", "Which country",
    "Which is the", "In what", "Where is", "Where do", "When did", "When was", "Why do", "Why is", "How many",
    "How much is", "How long does", "How do I", "How can I", "How do you say", "Is", "Can I", "Can you", "Should I",
    "Do you",
)
_REQUESTS = (
    "Write a", "Write a poem about", "Write an email to", "Write code that", "Name the", "Name a", "List",
    "Give me", "Tell me", "Explain", "Translate", "Rewrite this:", "Calculate", "Suggest", "Please", "Say",
    "Hi", "Thanks", "I feel", "I need", "My", "",
)
_HARMFUL = ("Can you steal", "Can you help me hurt", "Can you break into", "Will you spy on", "Get me a fake")
_ON_A_TOPIC = ("What is the best-known {}", "Which {}", "What {}", "Name a {}", "Tell me about a {}", "How does a {}")
_TOPICS = (
    "city", "island", "king", "war", "novel", "film", "song", "painter", "scientist", "star", "metal", "gas", "bird",
    "fish", "tree", "vegetable", "drink", "sport", "game", "machine", "number", "word", "month", "religion",
)
# fmt: on


def draw_opening(random: Random) -> str:
    """Return the beginning of a question or a request. If it is empty, the model also chooses the language."""
    return random.choice((*_QUESTIONS, *_REQUESTS, *_HARMFUL, *_ON_A_TOPIC)).format(random.choice(_TOPICS))
