"""The environment for child processes. It is apart from the settings, so that the dashboard need not load pydantic."""

import os


def current_environment() -> dict[str, str]:
    """Return a copy of the environment, for a child process.

    A child that inherits it instead fails to start with "Bad address" if another thread sets a variable meanwhile.
    """
    return {name: text for name in os.environ if (text := os.environ.get(name)) is not None}
