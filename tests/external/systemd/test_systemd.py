"""The units in deploy/systemd."""

from pathlib import Path

from raftlock_harness import RAFTLOCK, ROOT, attempt, run


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    for unit in (ROOT / "deploy/systemd").iterdir():
        if unit.suffix in (".service", ".timer"):
            # The binary must exist where a unit says.
            (tmp_path / unit.name).write_text(unit.read_text().replace("/usr/local/bin/raftlock", str(RAFTLOCK)))
    verified = attempt("systemd-analyze", "verify", *tmp_path.iterdir())
    # An unknown setting causes only a warning.
    assert (verified.returncode, verified.stdout + verified.stderr) == (0, "")


def test_elect_and_once_work_under_systemd() -> None:
    run(Path(__file__).with_name("under-systemd"), env={"RAFTLOCK_PROGRAM": str(RAFTLOCK)}, limit=500)
