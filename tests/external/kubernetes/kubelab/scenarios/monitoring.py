"""The objects for cert-manager and the Prometheus Operator. This file does the operators' work; Prometheus itself is real."""

import base64
import json
import shutil
import urllib.parse
from pathlib import Path

from raftlock_harness import ROOT

from ..api import NAMESPACE, OPENER
from ..lab import Lab, define_kinds, get, servers
from ..support import Json, check, run, same, spawn, until
from ..tools import PROMETHEUS

JOB = f"{NAMESPACE}/raftlock"
ADDRESS = "127.0.0.1:9090"


def with_cert_manager_and_prometheus(lab: Lab) -> None:
    lab.step("install, and issue the Certificate")
    define_kinds("cert-manager.io", "Certificate")
    define_kinds("monitoring.coreos.com", "PodMonitor", "PrometheusRule")
    lab.values |= {"clusterName": "prod", "history": "1MiB", "tls.certManager.enabled": "true", "tls.certManager.issuerRef.name": "ca"}
    lab.values |= {f"monitoring.{part}.enabled": "true" for part in ("podMonitor", "alerts", "dashboard")}
    lab.values["monitoring.podMonitor.interval"] = "3s"
    run(*lab.upgrade_command())
    run(lab.programs.raftlock, "cert", lab.certs, "--cluster-name", "prod", "--client", "app")
    issue(lab, lab.certs, days=90)
    lab.await_rollout()
    lab.hold_lock()
    lab.check_lock()
    until("the history has the released lock", lambda: "released" in lab.in_pod("history", "other"))
    dashboard = json.loads(get("configmap", "raftlock-dashboard")["data"]["raftlock.json"])
    same(dashboard, json.loads((ROOT / "deploy/grafana/raftlock.json").read_text()), "the dashboard")

    lab.step("Prometheus scrapes every server, and verifies its certificate")
    start_prometheus(lab)
    until("all servers are scraped", lambda: values(f'raftlock_ready{{job="{JOB}"}}') == dict.fromkeys(servers(3), 1))
    until("a scrape without serverName fails", lambda: any("x509" in target["lastError"] for target in targets("no-server-name")))
    until("no alert is pending", lambda: not alerts())
    rules = prometheus("rules")["groups"][0]["rules"]
    same(len(rules), (ROOT / "deploy/prometheus/alerts.yml").read_text().count("- alert:"), "alert rules")
    same([rule["name"] for rule in rules if rule["health"] == "err" or JOB not in rule["query"]], [], "broken or unscoped rules")

    lab.step("a renewed certificate is loaded without a restart, and passes the hook")
    with lab.no_restart():
        issue(lab, lab.certs, days=10)
        until("the servers have the new certificate", lambda: alerts().count(("RaftLockCertificateEnds", JOB, "firing")) == 3)
        lab.upgrade()
    lab.check_lock()

    lab.step("without a quorum, the unready server is still scraped and the alert fires")
    lab.kubelet.node.down |= {"raftlock-1", "raftlock-2"}
    until("RaftLockUnavailable fires", lambda: ("RaftLockUnavailable", JOB, "firing") in alerts())
    until("the pod is unready", lambda: any(t["discoveredLabels"]["__meta_kubernetes_pod_ready"] == "false" for t in healthy_targets()))
    until("only the unready server reports", lambda: values(f'raftlock_ready{{job="{JOB}"}}') == {"raftlock-0": 0})


def issue(lab: Lab, ca: Path, days: int) -> None:
    """Writes the Secret with exactly the key type, names and usages that the Certificate requests."""
    spec, directory = get("certificate", "raftlock")["spec"], lab.directory / f"issued-{days}"
    directory.mkdir()
    same((spec["privateKey"]["algorithm"], spec["privateKey"]["encoding"]), ("ECDSA", "PKCS8"), "the key type")
    names = [f"DNS:{name}" for name in spec["dnsNames"]] + [f"IP:{address}" for address in spec["ipAddresses"]]
    extended = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
    check("digital signature" in spec["usages"], "TLS 1.3 requires the usage `digital signature`")
    run(
        "openssl", "req", "-x509", "-config", "/dev/null", "-CA", ca / "ca.crt", "-CAkey", ca / "ca.key", "-days", str(days),
        "-newkey", "ec", "-pkeyopt", f"ec_paramgen_curve:P-{spec['privateKey']['size']}", "-noenc", "-subj", f"/CN={spec['commonName']}",
        "-addext", f"subjectAltName={','.join(names)}", "-addext", f"extendedKeyUsage={','.join(extended)}",
        "-addext", "keyUsage=critical,digitalSignature", "-addext", "basicConstraints=critical,CA:FALSE",
        "-keyout", directory / "tls.key", "-out", directory / "tls.crt",
    )  # fmt: skip
    shutil.copy(ca / "ca.crt", directory)
    lab.store_secret(spec["secretName"], directory)


def start_prometheus(lab: Lab) -> None:
    scrape = scrape_config(lab, get("podmonitor", "raftlock")["spec"])
    control = {
        **scrape,
        "job_name": "no-server-name",
        "tls_config": {"ca_file": scrape["tls_config"]["ca_file"]},
        "relabel_configs": [rule for rule in scrape["relabel_configs"] if rule.get("target_label") != "job"],
    }
    rules = write(lab.directory / "rules.json", get("prometheusrule", "raftlock")["spec"])
    config = {"global": {"evaluation_interval": "1s"}, "rule_files": [str(rules)], "scrape_configs": [scrape, control]}
    path = write(lab.directory / "prometheus.json", config)
    flags = [f"--config.file={path}", f"--storage.tsdb.path={lab.directory}/tsdb", f"--web.listen-address={ADDRESS}"]
    log = lab.directory / "prometheus.log"
    process = spawn(log, PROMETHEUS, *flags)
    until("Prometheus is ready", lambda: is_ready() or process.poll() is not None)
    check(process.poll() is None, f"Prometheus exited:\n{log.read_text()}")


def scrape_config(lab: Lab, monitor: Json) -> Json:
    """Translates the PodMonitor, and fails on a field that it does not know."""
    (endpoint,) = monitor["podMetricsEndpoints"]
    same(set(monitor), {"selector", "podMetricsEndpoints"}, "the PodMonitor's fields")
    same(set(endpoint), {"port", "path", "scheme", "interval", "tlsConfig", "relabelings"}, "the endpoint's fields")
    same(set(endpoint["tlsConfig"]), {"ca", "serverName"}, "the TLS settings")
    secret, ca = endpoint["tlsConfig"]["ca"]["secret"], lab.directory / "scrape-ca.crt"
    ca.write_bytes(base64.b64decode(get("secret", secret["name"])["data"][secret["key"]]))
    required = {f"label_{name}": value for name, value in monitor["selector"]["matchLabels"].items()}
    required["container_port_name"] = endpoint["port"]
    keep = [{"action": "keep", "source_labels": [f"__meta_kubernetes_pod_{name}"], "regex": value} for name, value in required.items()]
    renamed = {"targetLabel": "target_label", "sourceLabels": "source_labels"}
    discovery = {"role": "pod", "kubeconfig_file": str(lab.control_plane.kubeconfig), "namespaces": {"names": [NAMESPACE]}}
    return {
        "job_name": f"podMonitor/{NAMESPACE}/raftlock/0",
        "kubernetes_sd_configs": [discovery],
        "scheme": endpoint["scheme"],
        "metrics_path": endpoint["path"],
        "scrape_interval": endpoint["interval"],
        "tls_config": {"ca_file": str(ca), "server_name": endpoint["tlsConfig"]["serverName"]},
        "relabel_configs": keep + [{renamed.get(key, key): value for key, value in rule.items()} for rule in endpoint["relabelings"]],
    }


def write(path: Path, content: Json) -> Path:
    path.write_text(json.dumps(content))
    return path


def is_ready() -> bool:
    try:
        OPENER.open(f"http://{ADDRESS}/-/ready", timeout=5).close()
    except OSError:
        return False
    return True


def prometheus(path: str) -> Json:
    with OPENER.open(f"http://{ADDRESS}/api/v1/{path}", timeout=60) as response:
        return dict(json.load(response)["data"])


def values(query: str) -> dict[str, float]:
    """By instance."""
    series = prometheus(f"query?query={urllib.parse.quote(query)}")["result"]
    return {one["metric"]["instance"]: float(one["value"][1]) for one in series}


def targets(job: str) -> list[Json]:
    return [target for target in prometheus("targets?state=active")["activeTargets"] if target["labels"]["job"] == job]


def healthy_targets() -> list[Json]:
    return [target for target in targets(JOB) if target["health"] == "up"]


def alerts() -> list[tuple[str, str, str]]:
    """The critical alerts, and the one for certificates. A busy machine can raise the warnings about slow disks and elections."""
    found = [(alert["labels"], alert["state"]) for alert in prometheus("alerts")["alerts"]]
    return [
        (labels["alertname"], labels.get("job", ""), state)
        for labels, state in found
        if labels["severity"] == "critical" or labels["alertname"] == "RaftLockCertificateEnds"
    ]
