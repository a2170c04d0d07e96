"""The check that the model hub answers, made before a worker depends on it. Nothing is downloaded."""

import re
from pathlib import Path
from urllib.parse import urlsplit

from raflora.cli.diagnosis.checks import Check, Verdict, failed, ok
from raflora.cli.diagnosis.machine import check_model, is_cached
from raflora.cli.support.formatting import plain
from raflora.common.errors import ConfigError
from raflora.common.settings import hub_address
from raflora.worker.config import ModelConfig

HUB_SECONDS = 30.0
_COMMIT = re.compile("[0-9a-f]{40}")


def check_hub(config: ModelConfig) -> list[Check]:
    """Check that the hub answers. Returns no check if the model is loaded without the hub."""
    hub = hub_address()
    if not hub or config.offline or Path(config.path).expanduser().is_dir():
        return []
    if check_model(config).verdict is Verdict.FAILED:
        return []
    # The library's httpx differs between its major versions.
    from huggingface_hub.utils import get_session, httpx  # type: ignore[attr-defined]  # noqa: PLC0415

    has_copy = is_cached(config)
    host = urlsplit(hub).hostname
    if has_copy and _COMMIT.fullmatch(config.revision or ""):
        return []
    try:
        # The library's own client, so that proxies and CAs apply as they do to the download.
        get_session().head(f"{hub}/api/models/{config.path}", timeout=HUB_SECONDS, follow_redirects=False)
    except httpx.ProxyError as error:
        why = f"the proxy answers {error}"
    except httpx.TransportError as error:
        if has_copy:  # the library then uses its cache, which it does not after a proxy's refusal
            return []
        why = str(error) or type(error).__name__
    except httpx.InvalidURL, ImportError, ValueError:  # the text of these may quote the proxy's password
        why = "a proxy variable is not a valid http:// URL"
    else:
        return [ok("hub", f"{host} answers")]
    copy = "copy the model to this machine and pass its folder with --model or as model.path (`raflora docs offline`)"
    found = f"{plain(config.path)} is not a local folder, and the model hub {host} cannot be reached ({plain(why)})"
    return [failed("hub", found, "set model.offline = true to use the cached copy" if has_copy else copy)]


def require_hub(config: ModelConfig) -> None:
    """Raise ConfigError if the model must come from a hub that cannot be reached."""
    for check in check_hub(config):
        if check.verdict is Verdict.FAILED:
            raise ConfigError(f"{check.found}: {check.advice}")
