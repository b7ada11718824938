"""What people do with the page of `raftlock dashboard` and `raftlock demo --page`, in chromium."""

import contextlib
import http.client
import os
import re
import shutil
import signal
import time
from collections.abc import Iterator

import pytest
import shop
from cluster import Cluster
from crowd import OVERVIEW_MS_MAX, a_million_locks, overview_times
from raftlock_harness import WAIT_SECONDS
from reader import Reader

PAGE_BYTES_MAX = 60_000
SCRIPT = "<script>document.title='owned'</script>"
IMAGE = "<img src=x onerror=\"document.title='owned'\">"
# Names that are HTML, an object's own, an address, as long as can be, and with a character that nobody sees.
ODD_NAMES = [IMAGE, "__proto__", "a/b?c=d&e#f%20 \"'+", "x" * 512, "a\u200bb"]
# Names that mean something to a shell, or to `raftlock`.
ODD_NAMES += ["$(touch owned) `touch owned` !! *", "\\'; touch owned; #\\", "--now", "two  spaces", "=ls"]


@contextlib.contextmanager
def within(seconds: float) -> Iterator[None]:
    began = time.monotonic()
    yield
    assert time.monotonic() - began < seconds


@pytest.mark.parametrize("limit", [WAIT_SECONDS, pytest.param(5, marks=pytest.mark.performance)])
def test_keyboard(reader: Reader, limit: float) -> None:
    """From opening the page to the freed lock."""
    page = reader.page
    with Cluster(1) as cluster:
        cluster.lock("another", "someone")
        cluster.wait_for("another", "later")
        cluster.lock("migrate:db", "deploy-1")
        for number in range(1, 5):
            cluster.wait_for("migrate:db", f"api-{number}")
        url = cluster.page("dashboard")[1]
        with within(limit):
            page.goto(url)
            reader.until(lambda: reader.names() == ["migrate:db", "another"], "the most waited for comes first")
        first = reader.text("#locks td:nth-child(3)")
        reader.until(lambda: reader.text("#locks td:nth-child(3)") != first, "the times go on")
        assert "key" not in page.url, page.url
        reader.types("/", *"migr")
        reader.until(lambda: reader.names() == ["migrate:db"], "it is found")
        reader.types("Enter", "j", "Enter")
        reader.sees("deploy-1", "#lock")
        reader.sees("First renewal due in 3m", ".holder")
        cluster.must("renew", "migrate:db", "--id=deploy-1")
        reader.sees("Last renewed", ".holder")
        for remaining_ms, held_ms, words in [
            (46_000, 90_000, "Last renewed 14s ago. Expected every 20s."),
            (20_000, 90_000, "Last renewed 40s ago. The holder may have crashed."),
            (20_000, 40_050, "Not renewed since it was acquired. The holder may have crashed."),
            # A grant that is not confirmed yet has a short lease.
            (5_000, 0, "First renewal due in 20s."),
            (35_000, 25_050, "Not renewed since it was acquired. Expected every 20s."),
        ]:
            hold = {"ttl_ms": 60_000, "remaining_ms": remaining_ms, "held_ms": held_ms}
            assert page.evaluate("hold => drawRenewal(hold).textContent", hold) == words, hold
        reader.types("r")
        reader.sees("at the latest. api-1 is next in the queue.", "#ask")
        page.keyboard.type("stuck since")
        cluster.wait_for("migrate:db", "api-5")
        reader.sees("api-5", ".queue")
        page.keyboard.type(" 3:10")
        reader.types("Enter")
        reader.sees("Revoked by oncall@", "#lock")
        reader.sees("Waiting for the holder to release the lock", "#lock")
        assert "renewed" not in reader.text(".holder") and not reader.text(".freed")
        reader.looks_good("revoked")
        holder = cluster.get("migrate:db")["holders"][0]
        assert holder["revoked_by"].startswith("oncall@") and holder["revoked_reason"] == "stuck since 3:10", holder

        # The holder is dead, and its lease is long.
        reader.clicks("Revoke now…")
        reader.sees("two clients may act as the holder", "#ask")
        reader.types("Enter")
        with within(limit):
            reader.sees("api-1", ".holder")
            reader.sees(": stuck since 3:10", ".past")
        reader.sees("Revoked. The lock is now held by api-1.", ".freed")
        assert not reader.text(".holder button")
        reader.looks_good("freed")
        reader.clicks("OK")
        reader.sees("Revoke…", ".holder button")
        reader.types("r")
        reader.sees("api-1 will be asked to release", "#ask")
        cluster.must("unlock", "migrate:db", "--id=api-1")
        reader.sees("no longer holds the lock", "#ask")
        assert page.locator(".sure").is_disabled()
        reader.sees("api-1 for", ".past")
        reader.types("Escape", "Escape")
        assert page.evaluate("document.activeElement.firstChild.textContent") == "migrate:db", "the focus is back"
        page.go_back()
        reader.sees("migrate:db", "#lock h2")
        page.fill("#prefix", "zzz")
        reader.sees("The filter matches lock names only", "#hint")


def test_a_free_lock_opens_by_its_name(reader: Reader) -> None:
    with Cluster(1, "--history=16MiB") as cluster:
        for name in ("report", "backup"):
            cluster.must("run", name, f"--id=ran-{name}", "true")
        cluster.lock("backup-2", "someone")
        cluster.wait_for("backup-2", "later")
        reader.page.goto(cluster.page("dashboard")[1])
        reader.until(lambda: reader.names() == ["backup-2"], "the page has loaded")

        reader.types("/", *"report")
        reader.until(lambda: not reader.names(), "no row matches")
        reader.types("Enter", "Enter")
        reader.sees("ran-report", ".past")

        # Enter would select the row of the longer name.
        reader.page.fill("#prefix", "backup")
        reader.page.get_by_role("link", name="Open the lock “backup”").click()
        reader.sees("ran-backup", ".past")
        reader.looks_good("typed")


def test_a_restart_does_not_count_as_grants(reader: Reader) -> None:
    with Cluster(1) as cluster:
        cluster.lock("job", "someone")
        reader.page.goto(cluster.page("dashboard")[1])
        reader.sees("grants/s", "body")

        def last_token() -> int:
            return int(reader.page.evaluate("state.view.servers[0].last_token ?? 0"))

        before = last_token()
        cluster.servers["n1"].terminate()
        cluster.servers["n1"].start()
        reader.until(lambda: last_token() > before, "the fencing tokens have jumped")
        assert not reader.page.evaluate("state.view.grantsPerSecond")


def test_hostile(reader: Reader) -> None:
    """Names, owners, metadata and reasons stay text, in the page and in a shell that gets the copied command."""
    page, owner, shown_owner = reader.page, f"{SCRIPT}\u200b", f"{SCRIPT}[U+200B]"
    shells = [shell for shell in ("sh", "bash", "zsh", "fish") if shutil.which(shell)]
    print(f"  shells: {', '.join(shells)}")

    def is_text() -> bool:
        return page.title() != "owned" and page.locator("main :is(img, script, u, a:not([href^='#lock=']))").count() == 0

    with Cluster(1) as cluster:
        for name in ODD_NAMES:
            cluster.lock(name, owner, f"--metadata=<u>k</u>={SCRIPT}", "--metadata=link=javascript:document.title='owned'")
            cluster.wait_for(name, IMAGE)
        page.goto(cluster.page("dashboard", "--endpoints", cluster.clients[0])[1])
        reason = f"-{IMAGE}\\'$(touch owned)"
        for name in ODD_NAMES:
            reader.opens(name.replace("\u200b", "[U+200B]"))
            reader.sees(IMAGE, ".queue")
            assert all(text in reader.text(".holder") for text in (shown_owner, "<u>k</u>", "javascript:"))
            reader.types("r")
            page.fill("#why", f"{reason}\x1b\x03\t.")
            page.click("#ask code")
            selected = page.evaluate("getSelection().toString()")
            reader.clicks("Copy")
            reader.sees("Copied", "#ask")
            command = page.evaluate("navigator.clipboard.readText()")
            assert command == selected.strip("\n") and cluster.clients[0] in command and is_text(), (command, selected)
            if len(name) == 512:
                reader.looks_good("hostile")
            words = {cluster.run("-c", f"printf '%s\\n' {command}", program=shell).stdout for shell in shells}
            assert len(words) == 1, f"the shells read it differently: {words}"
            done = cluster.run("-c", command, program="sh")
            assert cluster.get(name)["holders"][0]["revoked_reason"] == f"{reason}   .", done
        assert not (cluster.rig.dir / "owned").exists()
        reader.sees(reason, ".holder .note")
        assert is_text()
        cluster.must("revoke", "--now", f"--reason={reason}", IMAGE)
        reader.clicks("Lost")
        reader.sees(reason, "#lost")
        reader.opens(IMAGE)
        reader.sees(reason, ".past")
        assert shown_owner in reader.text("#lost") and shown_owner in reader.text(".past") and is_text()


def test_night(reader: Reader) -> None:
    """Rings, quotas, history and lost holds. And somebody with few rights."""
    page = reader.page
    with shop.servers(1) as cluster:
        page.goto(cluster.page("dashboard", shop.ONCALL)[1])
        reader.sees("No waiters on any lock.", "#hint")
        assert page.locator("#quotas").is_hidden()
        reader.looks_good("empty")
        shop.fill(cluster)
        reader.sees("Deadlock between 2 holders", "#knots")
        reader.sees("6 waiters blocked by one lock", "#knots")
        reader.sees("billing is using 9 of 10 locks", "#quotas")
        cluster.lock("payment:5", "pay-5", shop.BILLING)

        def lost_names() -> list[str]:
            # Each click asks the servers again.
            reader.clicks("Lost")
            return reader.names()

        reader.until(lambda: lost_names() == [shop.MIGRATION, "report:daily", "stock:sku-114"], "the lost ones")
        reader.sees("its host is gone", "#lost")
        reader.sees("History only goes back to", "#hint")
        reader.looks_good("lost")
        reader.clicks("All")
        reader.sees("billing/pay-5", "#locks")
        reader.clicks("Locks with waiters")
        reader.sees("10 of 10 locks (quota reached)", "#quotas")
        reader.looks_good("full")
        reader.opens(shop.MIGRATION)
        reader.sees("deploy-41", ".past")
        assert re.search(r"(?s)deploy-42 .*lost: its lease was not renewed.*deploy-41 .*released", reader.text(".past"))
        reader.looks_good("lock")
        reader.clicks(f"Revoke {shop.MIGRATION}")
        reader.sees("orders/deploy-43 will be asked to release", "#ask")
        reader.clicks("Revoke audit:december")
        reader.sees("billing/month-end is next in the queue.", "#ask")
        reader.looks_good("revoke")
        reader.sees("Revoke in cluster “orders”", ".sure")
        page.check("#ask [type=checkbox]")
        reader.clicks("Revoke now in cluster “orders”")
        reader.sees("Revoked. The lock is now held by billing/month-end.", ".freed")
        reader.until(lambda: "Deadlock" not in reader.text("#knots"), "the ring is gone")

        page.goto(cluster.page("dashboard", shop.LOOK)[1])
        reader.sees("specify a prefix", "#hint")
        page.fill("#prefix", "payment:")
        reader.opens("payment:1")
        reader.clicks("Revoke…")
        reader.types("Enter")
        reader.sees(
            "“force” permission. Ask someone who has it to run the command below, or restart the dashboard with --auth-token-file", "#ask"
        )
        assert not cluster.get("payment:1")["holders"][0]["revoked_by"] and page.locator("#quotas").is_hidden()
        reader.looks_good("no-right")

        page.goto(cluster.page("dashboard", shop.ONCALL, "--read-only")[1])
        reader.opens("payment:1")
        reader.types("r")
        assert page.locator(".holder").count() == 1 and page.locator(".holder button, #ask").count() == 0
        cluster.wait_for("rollout:orders-api", "deploy-43", shop.ORDERS)
        reader.sees("Deadlock", "#knots")
        assert page.locator("#knots button").count() == 0


def test_hidden_deadlocks(reader: Reader) -> None:
    """One deadlock runs through a queue position, and another is behind more waiters than the overview lists."""
    with Cluster(1) as cluster:
        for name in "abc":
            cluster.lock(name, f"has-{name}")
        for number in range(20):
            cluster.wait_for("a", f"crowd-{number}")
        for name, waiter in [("a", "has-b"), ("b", "has-a")]:
            cluster.wait_for(name, waiter)
        cluster.wait_for_all(["c", "free"], "atomic")
        cluster.wait_for("free", "has-c")
        reader.page.goto(cluster.page("dashboard")[1])
        reader.until(lambda: reader.text("#knots").count("Deadlock between 2 holders") == 2, "both deadlocks")
        reader.opens("free")
        reader.sees("atomic is waiting for c (deadlock)", "#lock")
        reader.clicks("Revoke c")
        reader.sees("has-c will be asked to release", "#ask")


def test_cards(reader: Reader) -> None:
    """No card takes the place of another one under the pointer."""
    page = reader.page
    with Cluster(1) as cluster:
        for name in "abcd":
            cluster.lock(name, f"has-{name}")
        for name, waiter in [("a", "has-b"), ("b", "last"), ("c", "has-d")]:
            cluster.wait_for(name, waiter)
        page.goto(cluster.page("dashboard")[1])
        chain, ring = (page.locator(".knot", has_text=text).locator("button") for text in ("blocked by one lock", "Deadlock"))
        place = chain.bounding_box()
        cluster.wait_for("d", "has-c")
        ring.hover()
        assert chain.bounding_box() == place
        place = ring.bounding_box()
        cluster.must("unlock", "a", "--id=has-a")
        reader.until(lambda: chain.count() == 0, "the chain is gone")
        assert ring.bounding_box() == place
        page.mouse.move(0, 0)
        reader.until(lambda: page.locator(".knot").count() == 1, "the gap closes")
        cluster.must("revoke", "c")
        reader.sees("revoked: held by has-c", ".knot")


def test_silent(reader: Reader) -> None:
    """A holder that keeps others waiting and does not renew is named without a click, until it renews."""
    with Cluster(1) as cluster:
        reader.page.goto(cluster.page("dashboard")[1])
        cluster.lock("rollout", "api-1", ttl="24s")
        cluster.wait_for("rollout", "api-2")
        reader.sees("api-1", "#locks")
        assert "overdue" not in reader.text("main")
        reader.sees("renewal overdue: held by api-1", ".knot")
        reader.sees("renewal overdue", "#locks")
        cluster.must("renew", "rollout", "--id=api-1", "--ttl=10m")
        reader.until(lambda: "overdue" not in reader.text("main"), "it lives")


def test_outages(reader: Reader) -> None:
    """Servers and the command go and come back, without a reload."""
    page = reader.page
    with Cluster(3) as cluster:
        cluster.lock("migrate:db", "deploy-1")
        cluster.spawn("run", "--id=api-1", "--wait=9m", "--ttl=10m", "migrate:db", "true")
        line = ["dashboard", f"--page-port={cluster.rig.port()}"]
        process, old_url = cluster.page(*line)
        page.goto(old_url)
        reader.sees("Healthy", "#health")
        killed = cluster.leader()
        cluster.servers[killed].kill()
        reader.sees(f"{killed} is down", "#servers")
        reader.sees(" (leader)", "#servers")
        reader.sees(f"cannot tolerate another failure: voter {killed} is down", "#health")
        cluster.servers[killed].start()
        reader.sees("Healthy", "#health")
        frozen = cluster.leader()
        cluster.servers[frozen].send_signal(signal.SIGSTOP)
        reader.sees(f"{frozen} is not responding", "#servers")
        cluster.servers[frozen].send_signal(signal.SIGCONT)
        reader.sees("Healthy", "#health")
        reader.sees("migrate:db", "#locks")
        for name in ("n1", "n2"):
            cluster.servers[name].kill()
        reader.sees("2 of 3 voters are dead", "#health")
        reader.sees("as of", "#stale")
        assert reader.names() == ["migrate:db"], "the locks stay"
        reader.looks_good("no-leader")
        for name in ("n1", "n2"):
            cluster.servers[name].start()
        reader.sees("Healthy", "#health")

        process.terminate()
        reader.sees("is not responding. Restart it", "#stale")
        url = cluster.page(*line)[1]
        reader.sees("Invalid access key", "#stale")
        page.goto(url)
        reader.until(lambda: reader.names() == ["migrate:db"] and page.locator("#stale").is_hidden(), "the new address works")
        refuse_others(url, old_url, cluster)


def refuse_others(url: str, old_url: str, cluster: Cluster) -> None:
    """All requests go to the command: only their headers name others."""
    address, key = url.removeprefix("http://").split("/#key=")

    def ask(method: str = "POST", path: str = "/api/overview", **other: str) -> int:
        headers = {"host": address, "content-type": "application/json", "authorization": f"Bearer {key}"}
        headers |= {name.replace("_", "-"): value for name, value in other.items()}
        connection = http.client.HTTPConnection(address, timeout=WAIT_SECONDS)
        connection.request(method, path, "{}" if method == "POST" else None, headers)
        return connection.getresponse().status

    port = address.split(":")[1]
    assert ask() == 200
    assert ask(authorization="") == 401 and ask(authorization="Bearer " + old_url.split("#key=")[1]) == 401
    for others in (
        {"host": f"evil.example:{port}"},
        {"host": f"127.0.0.1.evil.example:{port}"},
        {"origin": "http://evil.example"},
        {"origin": "null"},
        {"origin": "http://127.0.0.1:8080"},
        {"content_type": "text/plain"},
        {"sec_fetch_site": "cross-site"},
    ):
        assert ask(**others) == 403, others
    assert ask("GET", "/") == 200 and ask("GET", "/", host=f"evil.example:{port}") == 421
    _, url = cluster.page("dashboard", "--read-only")
    address, key = url.removeprefix("http://").split("/#key=")
    assert ask(path="/api/list") == 200 and ask(path="/api/revoke") == 403


def test_demo(reader: Reader) -> None:
    """The three buttons. And the page is small and loads nothing from elsewhere, also with what the demo adds."""
    page = reader.page
    with Cluster(0) as commands:
        process, url = commands.page("demo", "--page")
        page.goto(url)
        reader.sees("holds the lock", ".scene")
        loaded = page.evaluate("performance.getEntries().filter(it => it.initiatorType).map(it => [it.name, it.decodedBodySize])")
        assert all(address.startswith(url.split("#")[0]) for address, _ in loaded), loaded
        sizes = [size for address, size in loaded if "/api/" not in address]
        print(f"  the page: {sum(sizes)} bytes")
        assert len(sizes) == 3 and 0 < sum(sizes) < PAGE_BYTES_MAX, loaded
        reader.sees("represents your database", ".scene")
        reader.sees("Fencing token #", ".worker.works")
        assert page.evaluate("getComputedStyle(document.querySelector('.waits .lease i')).display") == "none"
        reader.looks_good("demo")

        reader.clicks("Partition the holder")
        reader.sees("stops before the next holder starts", ".lesson")
        assert re.search(r"(?s)still reach the account.*and stopped.*The cluster granted the lock to.*Next: ", reader.text(".story"))
        assert not reader.text(".refused")

        reader.clicks("Pause the holder")
        reader.sees("rejected", ".writes")
        late, newer = re.findall(r"#(\d+)", reader.text(".writes .refused"))
        assert 0 < (int(newer) - int(late)) % 100_000 < 100, (late, newer)
        reader.sees("what fencing tokens are for", ".lesson")
        reader.sees("Rejected: ", ".story .refused")
        assert reader.text("button.next") == "Partition the holder"
        reader.looks_good("demo-frozen")
        reader.sees("rejected", ".writes li:nth-child(6)")
        writes = reader.text(".writes")
        reader.until(lambda: reader.text(".writes") != writes, "another write")
        assert "rejected" in reader.text(".writes li:nth-child(6)"), "it stays in sight"

        reader.clicks("Kill the leader")
        reader.sees("was killed", ".story")
        assert not reader.text(".refused"), "it goes with its story"
        reader.sees(f"{reader.text('.story').split(',')[0]} is down", "#servers")
        reader.sees("continued taking turns", ".story")
        reader.sees("Two of three servers form a quorum", ".lesson")
        reader.sees("Healthy", "#health")
        # Not SIGINT: a check that runs in the background passes it on as ignored.
        assert process.terminate() == 0 and not os.listdir(commands.tmp)
        reader.sees("“raftlock demo --page” is not responding", "#stale")


@pytest.mark.parametrize("limit_ms", [1000 * WAIT_SECONDS, pytest.param(OVERVIEW_MS_MAX, marks=pytest.mark.performance)])
def test_one_waiter_among_a_million_locks(reader: Reader, limit_ms: int) -> None:
    """The best time counts: a busy machine slows down some overviews, and a search of the table all of them."""
    with Cluster(1) as cluster, a_million_locks(cluster, waited_for=1, minutes=0):
        reader.page.goto(cluster.page("dashboard")[1])
        reader.sees("1,000,000", "#numbers")
        assert reader.names() == ["held-999-0-0"]
        assert min(overview_times(reader.page)) < limit_ms
        reader.clicks("All")
        reader.clicks("Show more")
        reader.until(lambda: len(set(reader.names())) == 200, "two pages")
