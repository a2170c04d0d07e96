"""Headless Chromium, driven over WebDriver with only the standard library.

Tests that need a browser are skipped if Chromium and its driver (Debian: chromium-driver) are not installed.
"""

import base64
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

DRIVER = shutil.which("chromedriver")
SECONDS = 60.0  # a bound, not an expectation
needs_browser = pytest.mark.skipif(DRIVER is None, reason="needs chromedriver (Debian: chromium-driver)")
_FLAGS = [
    *("--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--hide-scrollbars", "--lang=en"),
]


class Browser:
    """One window."""

    def __init__(self, driver: str, profile: Path) -> None:
        self._driver = driver
        # Chromium cannot start its sandbox as root. Every other user keeps the sandbox.
        flags = [*_FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        wanted = {
            "browserName": "chrome",
            "acceptInsecureCerts": True,  # as after a user has accepted the federation's own CA
            "goog:chromeOptions": {"args": flags},
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        made = self._call("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
        self._session = f"/session/{made['sessionId']}"

    def open(self, url: str) -> None:
        """Load a URL and wait until the page has loaded."""
        self._call("POST", f"{self._session}/url", {"url": url})

    def run(self, script: str, *arguments: Any) -> Any:
        """Run a JavaScript function body and return its result."""
        return self._call("POST", f"{self._session}/execute/sync", {"script": script, "args": list(arguments)})

    def wait_for(self, condition: str) -> Any:
        """Return the first truthy value of a JavaScript expression, which the browser polls."""
        script = (
            "const done = arguments[arguments.length - 1];"
            f"const look = () => {{ const found = ({condition}); if (found) done(found); else setTimeout(look, 20); }};"
            "look();"
        )
        self._call("POST", f"{self._session}/timeouts", {"script": int(1000 * SECONDS)})
        return self._call("POST", f"{self._session}/execute/async", {"script": script, "args": []})

    def text(self, selector: str = "body") -> str:
        """Return the visible text of an element."""
        return str(self.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector))

    def look_as(self, width: int, height: int, *, scheme: str = "light", medium: str = "") -> None:
        """Emulate a viewport size, color scheme or medium (print)."""
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self.tell("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.tell("Emulation.setEmulatedMedia", media=medium, features=features)

    def press(self, key: str) -> None:
        """Press and release a key."""
        codes = {"Tab": 9, "Enter": 13, "ArrowLeft": 37, "ArrowRight": 39}
        text = {"text": "\r"} if key == "Enter" else {}
        for kind in ("keyDown", "keyUp"):
            said = {"type": kind, "key": key, "code": key, "windowsVirtualKeyCode": codes[key], **text}
            self.tell("Input.dispatchKeyEvent", **said)

    def picture(self, file: Path, *, whole: bool = True) -> None:
        """Save a screenshot as PNG."""
        found = self.tell("Page.captureScreenshot", format="png", captureBeyondViewport=whole)
        file.write_bytes(base64.b64decode(found["data"]))

    def tell(self, command: str, **parameters: Any) -> Any:
        """Send a Chrome DevTools Protocol command."""
        return self._call("POST", f"{self._session}/goog/cdp/execute", {"cmd": command, "params": parameters})

    def save_downloads_in(self, folder: Path) -> None:
        """Choose the folder of later downloads."""
        self.tell("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(folder))

    def complaints(self) -> list[str]:
        """Return the console errors since the last call."""
        found = self._call("POST", f"{self._session}/se/log", {"type": "browser"})
        return [entry["message"] for entry in found if entry["level"] == "SEVERE"]

    def close(self) -> None:
        """End the session."""
        self._call("DELETE", self._session)

    def _call(self, method: str, path: str, content: Any = None) -> Any:
        body = None if content is None else json.dumps(content).encode()
        request = Request(self._driver + path, body, {"Content-Type": "application/json"}, method=method)  # noqa: S310 - our own
        with urlopen(request, timeout=2 * SECONDS) as answer:  # noqa: S310
            return json.load(answer)["value"]


@contextmanager
def browsing(folder: Path) -> Iterator[Browser]:
    """A browser with an empty profile in that folder."""
    assert DRIVER is not None
    with subprocess.Popen(
        [DRIVER, "--port=0"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as process:
        try:
            assert process.stdout is not None
            started = next(line for line in process.stdout if "started successfully" in line)
            port = started.rstrip(".\n ").rpartition(" ")[2]
            browser = Browser(f"http://127.0.0.1:{port}", folder / "profile")
            try:
                yield browser
            finally:
                browser.close()
        finally:
            process.terminate()
