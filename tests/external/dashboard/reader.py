"""Somebody who looks at the page, in chromium."""

import contextlib
import shutil
from collections.abc import Callable, Iterator
from typing import Final

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, ConsoleMessage, ViewportSize, sync_playwright
from raftlock_harness import WAIT_SECONDS, until

SCHEMES: Final = ("dark", "light")


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    with sync_playwright() as play:
        yield play.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-gpu"])


class Reader:
    """One tab. With a folder for `pictures`, `looks_good` stores them there."""

    def __init__(self, browser: Browser, pictures: str | None = None, scale: float = 1) -> None:
        self.pictures = pictures
        size, permissions = ViewportSize(width=1280, height=800), ["clipboard-read", "clipboard-write"]
        self.page = browser.new_page(viewport=size, permissions=permissions, device_scale_factor=scale, reduced_motion="reduce")
        self.page.set_default_timeout(1000 * WAIT_SECONDS)
        self.errors: list[str] = []
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", self.note)

    def note(self, message: ConsoleMessage) -> None:
        # The browser itself notes each call that fails, also those that the page explains.
        if message.type == "error" and "/api/" not in message.location["url"]:
            self.errors.append(message.text)

    def leaves(self) -> None:
        self.page.close()
        assert not self.errors, self.errors

    def until(self, find: Callable[[], object], what: str) -> None:
        try:
            until(what, find, pause=lambda seconds: self.page.wait_for_timeout(1000 * seconds))
        except TimeoutError as error:
            error.add_note(f"{self.page.inner_text('body')}\n{self.errors}")
            raise

    def text(self, where: str) -> str:
        return "\n".join(self.page.locator(f"{where}:visible").all_inner_texts())

    def sees(self, text: str, where: str) -> None:
        self.until(lambda: text in self.text(where), f"{where} says {text!r}")

    def names(self) -> list[str]:
        return self.page.locator("tbody td a .name").all_text_contents()

    def opens(self, name: str) -> None:
        self.page.locator("tbody td a", has=self.page.get_by_text(name, exact=True)).first.click()
        self.sees(name, "#lock h2")

    def clicks(self, button: str) -> None:
        self.page.get_by_role("button", name=button).first.click()

    def types(self, *keys: str) -> None:
        for key in keys:
            self.page.keyboard.press(key)

    def looks_good(self, state: str) -> None:
        """axe finds nothing, light and dark, on a phone and on a desktop. And nothing is wider than the window."""
        if self.page.evaluate("typeof axe") == "undefined":
            self.page.evaluate(Axe().axe_script)
        for width in (390, 1280):
            self.page.set_viewport_size({"width": width, "height": 800})
            # Only the colours differ in the dark.
            for scheme in SCHEMES:
                options = {"runOnly": ["color-contrast", "link-in-text-block"]} if scheme == "dark" else {}
                self.page.emulate_media(color_scheme=scheme)
                if self.pictures:
                    self.page.screenshot(path=f"{self.pictures}/{state}-{width}-{scheme}.png", full_page=True, caret="initial")
                found = self.page.evaluate(
                    "async options => (await axe.run(options)).violations", {"resultTypes": ["violations"], **options}
                )
                assert not found, (state, width, scheme, found)
            assert self.page.evaluate("document.documentElement.scrollWidth") <= width, f"{state} is wider than {width}"
