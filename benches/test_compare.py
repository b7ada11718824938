"""`benches/compare` rejects a library that does not lock, names missing peers, and has written the published figures."""

import subprocess
import sys
import unittest
from pathlib import Path
from unittest import mock

from comparison import clusters, loads, page, record
from comparison.processes import ROOT, Failure

LOCKS_NOTHING = """
import sys, time
for line in sys.stdin:
    print("start", flush=True)
    time.sleep(float(line.split()[2]))
    print(100, 1, flush=True)
"""
COMMAND = [sys.executable, "-c", LOCKS_NOTHING]


class Compare(unittest.TestCase):
    def test_a_lock_that_excludes_no_other_process_is_rejected(self):
        with self.assertRaisesRegex(Failure, "two processes held the same lock"):
            loads.check_exclusion(COMMAND, [])

    def test_pairs_that_do_not_reach_the_servers_are_rejected(self):
        cluster = clusters.Cluster()
        cluster.writes = mock.Mock(side_effect=[1000, 1199])
        with loads.Driver(COMMAND) as driver, self.assertRaisesRegex(Failure, "100 pairs, but its servers made only 199 changes"):
            loads.through_library(driver, cluster, [], "pairs", 1, 0)

    def test_missing_peers_are_listed_before_anything_is_built(self):
        # Without PATH and site-packages, no peer is installed.
        command = [sys.executable, "-S", ROOT / "benches/compare", "--systems=etcd,kazoo"]
        done = subprocess.run(command, env={"PATH": "/nonexistent"}, capture_output=True, text=True)
        self.assertEqual(done.returncode, 1)
        self.assertIn("etcd is missing: apt-get install etcd-server", done.stderr)
        self.assertIn("kazoo is missing: pip install kazoo", done.stderr)

    def test_the_published_figures_are_those_of_the_recorded_run(self):
        with mock.patch.object(Path, "write_text", autospec=True) as write:
            page.render(record.load(record.RESULTS))
        self.assertEqual(write.call_count, 2)
        for (path, text), _ in write.call_args_list:
            self.assertEqual(path.read_text(), text, "edit benches/comparison/page.py, and run `benches/compare --render`")
