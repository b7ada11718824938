"""`benches/compare` rejects a library that does not lock, names missing peers, and has written the published figures."""

import random
import subprocess
import sys
import unittest
from pathlib import Path
from unittest import mock

from comparison import catalog, clusters, loads, page, paired, record, regressions, rounds, targets
from comparison.builds import Version
from comparison.features import report
from comparison.processes import ROOT, Failure
from comparison.ratios import Ratio

LOCKS_NOTHING = """
import sys, time
for line in sys.stdin:
    print("start", flush=True)
    time.sleep(float(line.split()[2]))
    print(100, 1, flush=True)
"""
COMMAND = [sys.executable, "-c", LOCKS_NOTHING]


def compare_without_tools(*arguments):
    # Without PATH and site-packages, no peer or compiler is installed.
    command = [sys.executable, "-S", ROOT / "benches/compare", *arguments]
    return subprocess.run(command, env={"PATH": "/nonexistent"}, capture_output=True, text=True)


class Compare(unittest.TestCase):
    def test_a_lock_that_excludes_no_other_process_is_rejected(self):
        with self.assertRaisesRegex(Failure, "two processes held the same lock"):
            loads.check_exclusion(COMMAND, [])

    def test_pairs_that_do_not_reach_the_servers_are_rejected(self):
        cluster = clusters.Cluster()
        cluster.writes = mock.Mock(side_effect=[1000, 1199])
        with loads.Driver(COMMAND) as driver, self.assertRaisesRegex(Failure, "100 pairs, but its servers made only 199 changes"):
            loads.through_library(driver, cluster, [], "pairs", 1, 0)

    def test_a_client_with_all_addresses_starts_on_a_follower_and_settles_before_it_is_measured(self):
        cluster = clusters.Cluster()
        cluster.ports, cluster.targets = [1, 2, 3], lambda: [1]
        (go,) = catalog.select(catalog.systems(Version("", Path(), Path()), None, clusters.ZooKeeper, 0), ["go"], [])
        go.driver = driver = mock.Mock(has_exited=lambda: False)
        with mock.patch.object(loads, "through_library", return_value={"count": 100}) as run:
            go.load(cluster, "listed", 1, 7)
        self.assertEqual([call.args[2:] for call in run.call_args_list], [([2, 3, 1], "kept", 1, secs) for secs in [0.25] * 4 + [7]])
        driver.send.assert_called_once_with("close", 0, 0, [2, 3, 1])

    def test_a_listed_session_on_the_zookeeper_leader_is_rejected(self):
        cluster = clusters.ZooKeeper()
        cluster.requests_to_leader = mock.Mock(side_effect=[0, 2000])
        with (
            mock.patch.object(loads, "through_library", return_value={"count": 1000}),
            loads.settled_client(mock.Mock(), cluster, [], 1) as measure,
            self.assertRaisesRegex(Failure, "on ZooKeeper's leader"),
        ):
            measure(1)

    def test_a_client_that_starts_on_a_follower_is_compared_with_itself_on_the_leader_and_with_curator(self):
        rates = {("java", "pairs:1"): 100, ("java", "listed:1"): 94, ("curator", "listed:1"): 90}
        rows = [{"system": system, "cell": cell, "figures": {"value": rate, "client_us": 1}} for (system, cell), rate in rates.items()]
        text, _ = targets.report(record.Medians({"rounds": [rows]}))
        self.assertIn("| java | listed:1 | java pairs:1 | 94 : 100 = 0.94× | 0.95×: **missed** |", text)
        self.assertIn("| java | listed:1 | curator | 94 : 90 = 1.04× | 1×: met |", text)

    def test_paired_turns_resolve_a_small_gain_while_the_machine_drifts_twofold(self):
        noise = random.Random(1)
        ours, theirs, control = (
            [paired.Turn(speed * gain * noise.uniform(0.9, 1.1), 1) for speed in range(150, 300)] for gain in (1.05, 1, 1)
        )
        for side, gain in ((ours, 1.05), (control, 1)):
            _, low, high = paired.ratio(paired.rate, side, theirs)
            self.assertTrue(gain - 0.03 < low < gain < high < gain + 0.03, (low, gain, high))

    def test_a_published_ratio_comes_from_paired_turns_and_is_level_if_its_interval_includes_1(self):
        # The medians of the two systems, 110 and 100, would suggest a lead.
        rates = [(200, 210), (190, 200), (110, 100), (60, 65), (50, 55)]
        rows = [
            [{"system": system, "cell": "", "figures": {"value": rate}} for system, rate in zip("ab", each, strict=True)] for each in rates
        ]
        ratio = page.lead(record.Medians({"rounds": rows}), "a", "b", "")
        self.assertEqual((ratio.median, ratio.verdict()), (0.95, "**level** (0.91 to 1.1)"))
        self.assertEqual(Ratio.of(range(2, 22)).verdict(), "**12×** (7.0 to 16)")
        self.assertEqual(Ratio(0.85, 0.64, 0.996).verdict(), "**0.85×** (0.64 to 0.996)")

    def test_a_paired_turn_is_repeated_only_if_the_leader_changed(self):
        cluster = mock.Mock(targets=lambda: [1])
        changed, measured = Failure("status 1: the leader changed during the run"), ({"value": 5, "server_us": 1}, [])
        with mock.patch.object(loads, "generate", side_effect=[changed, measured]):
            self.assertEqual(paired.take_turn(cluster, "pairs:1", Path()).rate, 5)
        for failures in ([changed] * paired.TURN_ATTEMPTS, [Failure("a lock was lost")]):
            with mock.patch.object(loads, "generate", side_effect=[*failures, measured]), self.assertRaises(Failure):
                paired.take_turn(cluster, "pairs:1", Path())

    def test_a_round_with_a_slow_floor_counts_as_disturbed(self):
        rows = [[{"system": "floor", "cell": "pairs:1", "figures": {"value": rate}}] for rate in (1660, 1857, 1675, 1199, 1540)]
        self.assertEqual(rounds.disturbed([*rows, []]), [3])

    def test_the_warm_up_ends_after_enough_pairs_or_at_its_time_limit(self):
        for pairs_per_run, runs in ((400, 3), (1, loads.WARM_SECS_MAX - 1)):
            with (
                mock.patch.object(loads, "on_peer", return_value={"count": pairs_per_run}) as run,
                mock.patch("time.monotonic", side_effect=range(100)),
            ):
                loads.warm_servers(clusters.Cluster())
            self.assertEqual(run.call_count, runs)

    def test_missing_peers_are_listed_before_anything_is_built(self):
        done = compare_without_tools("--systems=etcd,kazoo")
        self.assertEqual(done.returncode, 1)
        self.assertIn("etcd is missing: apt-get install etcd-server", done.stderr)
        self.assertIn("kazoo is missing: pip install kazoo", done.stderr)

    def test_packaged_accepts_its_released_options(self):
        done = compare_without_tools("--packaged", sys.executable, "--systems=json,released-json", "--file=out.json", "--warm=0")
        self.assertIn("gcc is missing", done.stderr)

    def test_an_unsupported_paired_cell_is_rejected_before_anything_is_built(self):
        done = compare_without_tools("--against", sys.executable, "--cells=hot:64")
        self.assertRegex(done.stderr, "--cells must be among pairs:1, .* got hot:64")

    def test_regressions_reports_a_missing_compiler_before_anything_is_built(self):
        self.assertIn("gcc is missing", compare_without_tools("regressions", "--baseline", sys.executable, ".").stderr)

    def test_clients_needs_only_the_tools_of_the_chosen_clients(self):
        done = compare_without_tools("clients", "--baseline", sys.executable, ".", "--systems=java")
        self.assertIn("zookeeper is missing", done.stderr)
        self.assertNotIn("node", done.stderr)

    def test_lower_throughput_is_a_regression(self):
        unchanged = mock.Mock(return_value=[(name, 1) for name in regressions.LIMITS])
        for rate, passes in ((100, True), (80, False)):
            turns = [[paired.Turn(each, 1, [1])] * 2 for each in (rate, 100, 100)]
            with (
                mock.patch.multiple(regressions, failover=unchanged, watch_delay=unchanged, recovery_memory=unchanged),
                mock.patch.object(paired, "measure", return_value=turns),
                mock.patch("builtins.print"),
            ):
                self.assertEqual(regressions.run(Path("new"), Path("old"), 1), passes)

    def test_a_feature_that_misses_its_target_is_reported(self):
        def costs(ms):
            return {"": {"rust": {"ms": ms, "pair_ms": 1, "commits": 1}}}

        for extend_ms, verdict in ((0.7, "0.75: met"), (42, "0.75: **missed**")):
            features = {"costs": {"Extend": costs(extend_ms), "Update metadata": {"10 B": costs(0.5)[""]}}}
            self.assertIn(verdict, report.target_table(features))

    def test_the_published_figures_are_those_of_the_recorded_run(self):
        with mock.patch.object(Path, "write_text", autospec=True) as write:
            page.render(record.load(record.RESULTS))
        self.assertEqual(write.call_count, 2)
        for (path, text), _ in write.call_args_list:
            self.assertEqual(path.read_text(), text, "edit benches/comparison/page.py, and run `benches/compare --render`")
