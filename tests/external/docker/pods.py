"""Starts the pods of deploy/kubernetes as containers of the image `raftlock`: with the arguments of the manifest and a network that
knows the names of its services.

It shows that the servers find each other, that the certificate of docs/operations/kubernetes.md fits, that the probes succeed, and that only a
server's own user can read its data. What Kubernetes itself does is not tested: scheduling, the network policy. The rights on volumes are
set here, as Kubernetes sets them.
"""

import os
import re
import ssl
import urllib.request

import yaml
from containers import check, logs_of, run
from raftlock_harness import ROOT, attempt, until

NETWORK = "raftlock-check-pods"
NAMESPACE = "locks"
OBJECTS = {document["kind"]: document for document in yaml.safe_load_all((ROOT / "deploy/kubernetes/servers.yaml").read_text())}
MANIFEST = OBJECTS["StatefulSet"]["spec"]
SERVICE = MANIFEST["serviceName"]
POD = MANIFEST["template"]["spec"]
SERVER = POD["containers"][0]
# Their containers and volumes have another name, because somebody may have one that is named raftlock-0.
PODS = {f"raftlock-{number}": f"raftlock-check-pod-{number}" for number in range(MANIFEST["replicas"])}

# What Kubernetes does for `fsGroup` before each start: `SetVolumeOwnership` in its pkg/volume/volume_linux.go.
SET_RIGHTS = """
cd /volume
if [ "$POLICY" = OnRootMismatch ] && [ "$(stat -c %g .)" = "$GROUP" ] && [ $((0$(stat -c %a .) & 02770)) = $((02770)) ]; then exit; fi
chgrp -R "$GROUP" .
find . -type d -exec chmod ug+rwx,g+s {} + -o -exec chmod ug+rw {} +
"""


def make_certificates(folder):
    """As docs/operations/kubernetes.md does."""
    container = run("docker", "create", "raftlock").strip()
    run("docker", "cp", f"{container}:/usr/local/bin/raftlock", folder)
    run("docker", "rm", "-v", container)
    names = re.findall(r"--also '(.*?)'", (ROOT / "docs/operations/kubernetes.md").read_text())[0]
    run(f"{folder}/raftlock", "cert", f"{folder}/certs", "--node", "raftlock", "--also", names, "--client", "app")
    # The containers run as another user. Kubernetes lets the group of the pod read a secret.
    for name in ["raftlock", "app"]:
        os.chmod(f"{folder}/certs/{name}/tls.key", 0o644)


def set_rights(volume):
    context = POD["securityContext"]
    policy = context.get("fsGroupChangePolicy", "Always")
    variables = [f"--env=GROUP={context['fsGroup']}", f"--env=POLICY={policy}"]
    # The image in which containers.py has built the program.
    run("docker", "run", "--rm", *variables, "-v", f"{volume}:/volume", "raftlock-check/built", "sh", "-euc", SET_RIGHTS)


def value_of(variable, pod):
    source = variable.get("valueFrom", {})
    if "configMapKeyRef" in source:
        return OBJECTS["ConfigMap"]["data"][source["configMapKeyRef"]["key"]]
    if "fieldRef" in source:
        return {"metadata.name": pod, "metadata.namespace": NAMESPACE}[source["fieldRef"]["fieldPath"]]
    return variable["value"]


def start(pod, certificates):
    variables = {variable["name"]: value_of(variable, pod) for variable in SERVER["env"]}
    arguments = SERVER["args"]
    for name, value in variables.items():
        arguments = [argument.replace(f"$({name})", value) for argument in arguments]
    aliases = [SERVICE, f"{pod}.{SERVICE}.{NAMESPACE}.svc", f"raftlock.{NAMESPACE}.svc"]
    data, tls = [mount["mountPath"] for mount in SERVER["volumeMounts"]]
    set_rights(PODS[pod])
    run(
        "docker", "run", "-d", "--name", PODS[pod], "--hostname", pod, "--network", NETWORK,
        *[f"--network-alias={alias}" for alias in aliases],
        "--read-only", "--cap-drop=ALL", "--security-opt=no-new-privileges",
        *[f"--env={name}={value}" for name, value in variables.items()],
        f"--group-add={POD['securityContext']['fsGroup']}",
        # Without the image's own folder: Kubernetes has no such copy.
        "-v", f"{PODS[pod]}:{data}:nocopy", "-v", f"{certificates}:{tls}:ro", "raftlock", *arguments,
    )  # fmt: skip


def succeeds(pod, probe):
    """As Kubernetes asks: it does not check the certificate."""
    address = run("docker", "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", PODS[pod]).strip()
    ports = {port["name"]: port["containerPort"] for port in SERVER["ports"]}
    get = SERVER[probe]["httpGet"]
    url = f"{get['scheme'].lower()}://{address}:{ports[get['port']]}{get['path']}"
    try:
        return urllib.request.urlopen(url, timeout=5, context=ssl._create_unverified_context()).status == 200
    except OSError:
        return False


def all_succeed():
    for pod in PODS:
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
            until(f"the {probe} of {pod} succeeds", lambda pod=pod, probe=probe: succeeds(pod, probe))


def client(folder, *command, codes=(0,)):
    tls = ["-v", f"{folder}/certs/app:/tls:ro", "-e", "RAFTLOCK_TLS=/tls"]
    service = f"RAFTLOCK_ENDPOINTS=raftlock.{NAMESPACE}.svc:50051"
    return run("docker", "run", "--rm", "--network", NETWORK, *tls, "-e", service, "raftlock", *command, codes=codes)


def clean_up():
    attempt("docker", "rm", "-f", *PODS.values())
    attempt("docker", "volume", "rm", *PODS.values())
    attempt("docker", "network", "rm", NETWORK)


def replace_each(folder):
    run("docker", "network", "create", NETWORK)
    make_certificates(folder)
    for pod in PODS:
        start(pod, f"{folder}/certs/raftlock")
    all_succeed()
    client(folder, "lock", "job", "--ttl", "1h")
    each = [f"{pod}.{SERVICE}.{NAMESPACE}.svc:50051" for pod in PODS]
    client(folder, "health", "--endpoints", ",".join(each))
    # An update replaces one pod after the other. Each keeps its name and its volume.
    for pod, container in PODS.items():
        run("docker", "stop", container)
        run("docker", "rm", container)
        start(pod, f"{folder}/certs/raftlock")
        all_succeed()
        check("cannot restrict" not in logs_of(container), f"others can read the data files of {pod}")
    client(folder, "lock", "job", codes=(75,))
