"""The first example of each README."""

from deployment import Deployment, SideBySide
from snippets import FIRST_EXAMPLES, Snippet


def test_an_outage_at_the_release_does_not_fail_committed_work(side_by_side: SideBySide) -> None:
    def check(deployment: Deployment, example: Snippet) -> None:
        host = deployment.start("a", example.language, example.arguments)
        deployment.wait_for("a starts save")

        with deployment.outage():
            deployment.let_finish("save")
            assert host.process.wait() == 0

        assert deployment.events() == ["a starts save", "a ends save"]

    side_by_side(check, FIRST_EXAMPLES)
