"""What dividing a text into words must know of writing systems."""

import re

# Thai, Lao, Burmese, Khmer, Japanese and Chinese have no spaces, so each character is a word.
UNSPACED_RANGES = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u9fff"
UNSPACED = re.compile(f"[{UNSPACED_RANGES}]")
