"""The command line and the settings as lines of text. `python tests/interface.py` prints them for a release."""

import re
from pathlib import Path

REFERENCE = Path(__file__).parents[1] / "docs/reference"  # generated from the code, and checked by test_docs.py


def interface():
    """Return the flags of each command, and the keys of each section of the settings, by the heading above them."""
    found = {}
    above = {}
    for page in ("cli.md", "configuration.md"):
        for line in (REFERENCE / page).read_text(encoding="utf-8").splitlines():
            if heading := re.match(r"(#+) (.*)", line):
                above = {level: text for level, text in above.items() if 1 < level < len(heading[1])}
                above[len(heading[1])] = heading[2].replace("`", "")
                names = found.setdefault(" / ".join(above.values()), set())
            elif alias := re.fullmatch(r"`(.*)` is an alias\.", line):
                found[alias[1]] = names
            elif line.startswith("It also takes "):
                names.update(re.findall(r"`(--[^`]+)`", line))
            elif line.startswith("| `"):
                names.update(name.split()[0] for name in re.findall(r"`([^`]+)`", line.split(" | ")[0]))
    return found


if __name__ == "__main__":
    for heading, names in interface().items():
        print(f"{heading}:", *sorted(names))
