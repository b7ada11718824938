"""`python -m kubelab DIRECTORY SCENARIO` runs one scenario as the first process of its namespaces. `test_kubernetes.py` starts it."""

import json
import os
import sys
import traceback
from pathlib import Path

from .lab import Lab
from .scenarios import IPV6_ONLY, SCENARIOS
from .tools import Programs

if os.getpid() != 1:
    sys.exit("kubelab changes routes and mounts, and needs namespaces of its own: use `tests/external/run kubernetes`")
directory, name = Path(sys.argv[1]), sys.argv[2]
# On exit, the kernel kills the other processes.
try:
    lab = Lab(Programs(**json.loads((directory / "programs.json").read_text())), directory / name, is_ipv6=name in IPV6_ONLY)
    SCENARIOS[name](lab)
    lab.step("passed")
except Exception:  # noqa: BLE001
    traceback.print_exc()
    os._exit(1)
os._exit(0)
