"""Root follows the manual's rotation procedures, for a server and a client that run as another user."""

import json
import re
import shutil
import ssl
import time

import pytest
from raftlock_harness import PATIENT_ELECTIONS, RAFTLOCK, ROOT, Rig, attempt, until

USER = "nobody"
AS_USER = ("setpriv", f"--reuid={USER}", "--regid=nogroup", "--clear-groups")

TTL_MS = 10_000

#: How long a server can take to close a stream whose auth token it no longer accepts.
DISCONNECT_MS = 5_000


def commands(page: str, heading: str) -> list[str]:
    """The shell blocks of a section of the manual."""
    text = (ROOT / "docs/operations" / page).read_text()
    section = re.split(r"(?m)^#+ ", text.split(f"# {heading}\n")[1])[0]
    return re.findall(r"(?s)```sh\n(.*?)```", section)


class Service:
    """A server with TLS and an ACL file, and a client that holds the lock `job`. Only `USER` can read their files."""

    def __init__(self, rig: Rig) -> None:
        self.dir = rig.dir
        self.dir.chmod(0o755)
        # The other user may be unable to reach the checkout.
        binary = shutil.copy(RAFTLOCK, self.dir)

        self.issue_certificates()
        self.hash = self.new_hash("raftlock token dashboard > dashboard.token")
        (self.dir / "auth.toml").write_text(self.acl([self.hash]))
        self.as_root(f"cp -r certs/n1 tls; mkdir ca; cp certs/ca.crt ca; chown -R {USER} tls ca auth.toml dashboard.token")
        self.as_root("chmod 400 auth.toml")

        wrap = ["sh", "-c", f'chown {USER} n1-* && exec "$@"', "-", *AS_USER]
        trust = ssl.create_default_context(cafile=self.dir / "certs/ca.crt")
        self.server = rig.server("--tls=tls", "--auth=auth.toml", *PATIENT_ELECTIONS, tls=trust, wrap=wrap, binary=binary)
        self.server.wait_until_ready()

        client = [binary, "run", "job", f"--ttl={TTL_MS}ms", "--tls=ca", "--auth-token-file=dashboard.token"]
        work = "echo started; until [ -e finish ]; do sleep 0.1; done"
        self.client = rig.start("client", *AS_USER, *client, f"--endpoints={self.server.address}", "--", "sh", "-c", work)
        self.client.wait_until("the client holds the lock", lambda: "started" in self.client.output())

    def as_root(self, script: str) -> str:
        """Returns stderr. The strict umask is common for root."""
        done = attempt("sh", "-ec", f"umask 077; {script}", env={"EDITOR": "cp edited.toml"}, cwd=self.dir)
        assert done.returncode == 0, done
        return done.stderr

    def as_operator(self, *line: str) -> str:
        """Returns stdout and stderr."""
        done = attempt("raftlock", *line, "--tls=certs/n1", f"--endpoints={self.server.address}", cwd=self.dir)
        assert done.returncode == 0, done
        return done.stdout + done.stderr

    def issue_certificates(self) -> None:
        self.as_root("raftlock cert certs --node n1")

    def new_hash(self, script: str) -> str:
        return self.as_root(script).split('"')[1]

    def acl(self, hashes: list[str]) -> str:
        return f"[dashboard]\ntokens = {json.dumps(hashes)}\nlock = ['*']\n"

    def update_acl(self, hashes: list[str]) -> None:
        (self.dir / "edited.toml").write_text(self.acl(hashes))
        [update] = commands("authorization.md", "Updating the ACL file")
        self.as_root(update)

    def accepts(self, token_file: str) -> bool:
        get = ["raftlock", "get", "job", "--tls=ca", f"--auth-token-file={token_file}", f"--endpoints={self.server.address}"]
        return attempt(*get, cwd=self.dir).returncode == 0

    def assert_keeps_its_lock(self) -> None:
        def held_ms() -> int:
            holders = json.loads(self.as_operator("get", "job", "--json"))["holders"]
            assert holders, self.client.output()
            return int(holders[0]["held_ms"])

        end_ms = held_ms() + DISCONNECT_MS + TTL_MS
        until("a whole TTL has passed", lambda: held_ms() > end_ms, pause=lambda _: time.sleep(1))
        (self.dir / "finish").touch()
        assert self.client.wait() == 0
        assert "warning" not in self.as_operator("health")


@pytest.fixture
def service(rig: Rig) -> Service:
    return Service(rig)


def test_rotating_an_auth_token_and_updating_the_acl_file(service: Service) -> None:
    create, replace = commands("authorization.md", "Rotating an auth token")
    shutil.copy(service.dir / "dashboard.token", service.dir / "old.token")

    new_hash = service.new_hash(create)
    service.update_acl([service.hash, new_hash])
    until("the server accepts the new auth token", lambda: service.accepts("new.token"))

    service.as_root(replace)
    service.update_acl([new_hash])
    until("the server rejects the old auth token", lambda: not service.accepts("old.token"))
    service.assert_keeps_its_lock()


def test_rotating_a_certificate(service: Service) -> None:
    def presented() -> bytes:
        return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((service.server.host, service.server.http_port)))

    before = presented()
    service.issue_certificates()
    [install] = commands("tls.md", "Rotating certificates")
    service.as_root("cd certs; " + install.replace("-o raftlock", f"-o {USER}").replace("/etc/raftlock/tls", "../tls"))
    until("the server presents the new certificate", lambda: presented() != before)

    assert service.server.process.terminate() == 0
    service.server.process.start()
    service.server.wait_until_ready()
    service.assert_keeps_its_lock()
