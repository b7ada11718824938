"""The APScheduler example on two hosts."""

import signal

from deployment import Deployment


def test_sigterm_lets_the_report_finish_and_the_waiting_host_skips_it(deployment: Deployment) -> None:
    a = deployment.start("a", "python", "apscheduler_service")
    deployment.wait_for("a starts report")
    b = deployment.start("b", "python", "apscheduler_service")
    deployment.wait_for_waiters("nightly", 1)

    a.process.send_signal(signal.SIGTERM)
    a.wait_for_output("exiting")
    deployment.let_finish("report")
    assert a.process.wait() == 0

    b.wait_for_output("ran here: False")
    assert deployment.events() == ["a starts report", "a ends report"]
