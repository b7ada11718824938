"""Takes the screenshots of the README and docs/operations/dashboard.md. With UPDATE_SCREENSHOTS=1, they replace those in docs/images."""

import io
import os
from pathlib import Path

import pytest
import shop
from cluster import Cluster
from PIL import Image
from playwright.sync_api import Browser, FloatRect
from raftlock_harness import ROOT
from reader import Reader


@pytest.fixture
def images(tmp_path: Path) -> Path:
    return ROOT / "docs/images" if os.environ.get("UPDATE_SCREENSHOTS") else tmp_path


def store(reader: Reader, stem: Path, last: str) -> None:
    """From the top of the page to the end of the element `last`. Few colours keep the files small."""
    box = reader.page.locator(last).bounding_box()
    assert box and reader.page.viewport_size
    clip = FloatRect(x=0, y=0, width=reader.page.viewport_size["width"], height=box["y"] + box["height"] + 18)
    reader.page.mouse.move(0, 0)
    shots = {}
    for scheme in ("light", "dark"):
        reader.page.emulate_media(color_scheme=scheme)
        shots[scheme] = reader.page.screenshot(clip=clip, caret="initial")
    for scheme, shot in shots.items():
        path = f"{stem}-{scheme}.png"
        Image.open(io.BytesIO(shot)).convert("RGB").quantize(128, Image.Quantize.MAXCOVERAGE, kmeans=1).save(path, optimize=True)


def test_the_dashboard_shows_a_deadlock_a_quota_and_history(browser: Browser, images: Path) -> None:
    reader = Reader(browser, scale=1.5)
    with shop.servers(3) as cluster:
        shop.fill(cluster)
        reader.page.goto(cluster.page("dashboard", shop.ONCALL)[1])
        reader.opens(shop.MIGRATION)
        for text, where in [("Deadlock", "#knots"), ("billing", "#quotas"), ("deploy-42", ".past"), ("Healthy", "#health")]:
            reader.sees(text, where)
        store(reader, images / "page", "main")
        reader.leaves()


def test_the_demo_shows_a_paused_holder(browser: Browser, images: Path) -> None:
    reader = Reader(browser, scale=1.5)
    with Cluster(0) as commands:
        reader.page.goto(commands.page("demo", "--page")[1])
        reader.until(lambda: reader.page.locator(".writes li").count() > 3, "some writes")
        reader.clicks("Pause the holder")
        reader.sees("fencing token", ".lesson")
        store(reader, images / "demo", ".scene")
        reader.leaves()
