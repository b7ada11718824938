"""The request handlers, with a caller that disconnects, a lost lock and an outage."""

from deployment import Deployment, Host, Request, SideBySide
from snippets import HANDLERS, Handler


def start_request(deployment: Deployment, handler: Handler) -> tuple[Host, Request]:
    """Starts a host, and a request that holds the lock."""
    host = deployment.start("a", handler.language, handler.arguments)
    request = deployment.post(host, handler.path)
    deployment.wait_for(f"a starts {handler.step}")
    return host, request


def assert_serves_again(deployment: Deployment, host: Host, handler: Handler) -> None:
    """Also fails if the lock has leaked, or is marked done."""
    deployment.wait_until_free(handler.lock)
    deployment.let_finish(handler.step)
    earlier = len(deployment.events())

    assert deployment.post(host, handler.path).status() == 200
    assert deployment.events()[earlier:] == [f"a starts {handler.step}", f"a ends {handler.step}"]


def test_a_waiting_caller_that_disconnects_harms_no_other_request(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, handler: Handler) -> None:
        host, holding = start_request(deployment, handler)
        waiting = deployment.post(host, handler.path)
        deployment.wait_for_waiters(handler.lock, 1)

        waiting.time_out()
        deployment.wait_for_waiters(handler.lock, 0)
        deployment.let_finish(handler.step)

        assert holding.status() == 200
        assert deployment.post(host, handler.path).status() == 200
        assert [holder["done"] for holder in deployment.holders(handler.lock)] == ([True] if handler.marks_done else [])

    side_by_side(check, HANDLERS)


def test_a_holder_whose_caller_disconnects_finishes_its_work(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, handler: Handler) -> None:
        host, holding = start_request(deployment, handler)
        holding.time_out()

        retry = deployment.post(host, handler.path)
        deployment.wait_for_waiters(handler.lock, 1)
        deployment.let_finish(handler.step)

        assert retry.status() == 200
        runs = 1 if handler.marks_done else 2
        assert deployment.events() == [f"a starts {handler.step}", f"a ends {handler.step}"] * runs

    side_by_side(check, HANDLERS)


def test_a_lost_lock_gets_503(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, handler: Handler) -> None:
        host, request = start_request(deployment, handler)
        deployment.revoke_now(handler.lock)
        host.wait_for_loss()

        # A blocking step in Python ignores the loss.
        deployment.let_finish(handler.step)
        assert request.status() == 503

        assert_serves_again(deployment, host, handler)

    side_by_side(check, HANDLERS)


def test_an_outage_gets_503_for_a_new_request_and_for_the_holder(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, handler: Handler) -> None:
        host, holding = start_request(deployment, handler)
        with deployment.outage():
            assert deployment.post(host, handler.path).status() == 503

            host.wait_for_loss()
            deployment.let_finish(handler.step)
            assert holding.status() == 503

        assert_serves_again(deployment, host, handler)

    side_by_side(check, HANDLERS)


def test_an_outage_at_the_release_does_not_fail_committed_work(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, handler: Handler) -> None:
        _, request = start_request(deployment, handler)
        with deployment.outage():
            deployment.let_finish(handler.step)
            assert request.status() == 200

        deployment.wait_until_free(handler.lock)

    # A job is not complete without its done mark.
    side_by_side(check, {name: handler for name, handler in HANDLERS.items() if not handler.marks_done})
