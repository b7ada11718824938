"""The PHP example holds a lock through `raftlock hold`, and learns when the lock is lost."""

import re

from raftlock_harness import ROOT, Rig, run

EXPECTED = r"""acquired the lock with fencing token \d+
job was not granted: exit code 75: error: Lock not acquired.*
reacquired the lock with fencing token \d+
lost the lock
"""


def test_php(rig: Rig) -> None:
    env = {"RAFTLOCK_ENDPOINTS": rig.cluster(size=1).endpoints}
    example = rig.start("php", "php", ROOT / "examples/hold/hold.php", env=env)
    example.wait_until("the example reacquires the lock", lambda: "reacquired" in example.output())
    run("raftlock", "revoke", "job", "--now", env=env)
    assert example.wait() == 0
    assert re.fullmatch(EXPECTED, example.output())
