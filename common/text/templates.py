"""HTML pages from Jinja templates, in which every value is escaped."""

from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined


def render_page(template: Path, **values: Any) -> str:
    """Render a template, which may include the files beside it. The filter `count_of` groups a number's digits."""
    environment = Environment(loader=FileSystemLoader(template.parent), autoescape=True, undefined=StrictUndefined)
    environment.filters["count_of"] = "{:,}".format
    return environment.get_template(template.name).render(values) + "\n"
