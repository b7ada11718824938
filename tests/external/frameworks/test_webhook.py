"""The Go README's one-off job in a `net/http` handler."""

from deployment import Deployment


def test_a_webhook_runs_once_although_its_caller_times_out_and_retries(deployment: Deployment) -> None:
    a, b = (deployment.start(name, "go", "serve {port}") for name in "ab")
    delivery = deployment.post(a, "/webhook")
    deployment.wait_for("a starts report")
    delivery.time_out()
    a.wait_for_output("the request's context is done")

    retry = deployment.post(b, "/webhook")
    deployment.wait_for_waiters("webhook:81", 1)
    deployment.let_finish("report")

    assert retry.status() == 200
    assert deployment.events() == ["a starts report", "a ends report"]
