"""Keeps the page open beside a million locks, 300 of them waited for: how long an overview takes, and how large the tab gets.

Playwright is attached only for moments. As long as it is, the tab keeps a copy of each answer for it. No garbage collection is forced.
"""

import contextlib
import os
import pathlib
import re
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator

import pytest
from cluster import Cluster
from crowd import OVERVIEW_MS_MAX, a_million_locks, overview_times
from playwright.sync_api import Page, sync_playwright
from raftlock_harness import WAIT_SECONDS, until

WAITED_FOR = 300
TAB_MB_MAX = 100


@contextlib.contextmanager
def browser_alone() -> Iterator[str]:
    """A chromium with one tab. Gives the address to attach to."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        line = "chromium --headless --no-sandbox --disable-gpu --window-size=1280,900 --remote-debugging-port=0 --no-proxy-server"
        line += " --disable-background-networking --disable-component-update --disable-extensions --no-first-run about:blank"
        more = [f"--user-data-dir={profile}", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        environment = os.environ | {"TMPDIR": profile}
        process = subprocess.Popen([*line.split(), *more], env=environment, stderr=subprocess.DEVNULL, start_new_session=True)
        try:
            file = pathlib.Path(profile, "DevToolsActivePort")
            yield "http://127.0.0.1:" + until("chromium starts", lambda: file.read_text() if file.exists() else None).split()[0]
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextlib.contextmanager
def attached(address: str) -> Iterator[Page]:
    with sync_playwright() as play:
        page = play.chromium.connect_over_cdp(address).contexts[0].pages[0]
        page.set_default_timeout(1000 * WAIT_SECONDS)
        yield page


def process_of(page: Page) -> int:
    """Of chromium's renderers, one draws its own window, and one is spare and idle."""
    assert page.context.browser
    processes = page.context.browser.new_browser_cdp_session().send("SystemInfo.getProcessInfo")["processInfo"]
    renderers = [each for each in processes if each["type"] == "renderer"]
    tabs = [each for each in renderers if "--top-chrome-webui" not in pathlib.Path(f"/proc/{each['id']}/cmdline").read_text()]
    return int(max(tabs, key=lambda each: each["cpuTime"])["id"])


def megabytes(process: int) -> tuple[float, float]:
    """Its own memory. And all that is resident, with the browser's code that all tabs share."""
    status = pathlib.Path(f"/proc/{process}/status").read_text()
    sizes = {name: int(size) * 1024 / 1e6 for name, size in re.findall(r"(\w+):\s+(\d+) kB", status)}
    return sizes["RssAnon"] + sizes["VmSwap"], sizes["VmRSS"]


def timed(page: Page) -> list[float]:
    assert "1,000,000" in page.inner_text("#numbers") and page.locator("#locks tbody tr").count() == WAITED_FOR
    times = overview_times(page)
    print(f"an overview: {statistics.median(times):.0f} ms, the median of {len(times)}; the slowest: {max(times):.0f} ms", flush=True)
    return times


@pytest.mark.timeout(0)
def test_the_tab_stays_small_and_fast(pytestconfig: pytest.Config) -> None:
    minutes = pytestconfig.getoption("--minutes")
    with Cluster(1) as cluster, a_million_locks(cluster, WAITED_FOR, minutes), browser_alone() as address:
        with attached(address) as page:
            page.goto(cluster.page("dashboard")[1])
            page.locator("tbody a").first.click()
            page.wait_for_selector(".holder")
            times, tab = timed(page), process_of(page)
            page.evaluate("() => { window.looks = 0; const plain = drawHead; drawHead = view => { looks++; plain(view); }; }")
        for minute in range(1, minutes + 1):
            time.sleep(60)
            own, resident = megabytes(tab)
            print(f"minute {minute}: the tab has {own:.0f} MB of its own, {resident:.0f} MB with what is shared", flush=True)
        own = megabytes(tab)[0]
        with attached(address) as page:
            looks = page.evaluate("looks")
            print(f"the page was drawn {looks} times")
            assert looks >= 20 * minutes and process_of(page) == tab, "a page that rests shows nothing"
            times += timed(page)
    assert own < TAB_MB_MAX, "the tab is too large"
    assert statistics.median(times) < OVERVIEW_MS_MAX, "the overview is too slow"
