"""What the chart renders for each value. Needs no cluster."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest
import yaml
from kubelab.scenarios.chart import EVERYTHING, HELM
from kubelab.support import Json, mentions, refused, run
from kubelab.tools import CHART, HELMS
from netlab.programs import previous_source
from raftlock_harness import ROOT

#: By `KIND/NAME`.
Objects = dict[str, Json]

HOOKS = {"Job/raftlock-upgrade-check", "Job/raftlock-rollback-check"}
WORKLOADS = {"StatefulSet/raftlock", "Deployment/raftlock-redis", "Deployment/raftlock-dashboard", *HOOKS}

DEFAULT_HISTORY = {"name": "RAFTLOCK_HISTORY", "value": "256MiB"}

#: The values that the templates cannot do without, although the schema lets them be absent.
NEEDED = [
    "clusterDomain",
    "upgradeCheck.resources",
    "tls.caBundle.key",
    "gateway.replicas",
    "gateway.secretName",
    "dashboard.readOnly",
    "dashboard.secretName",
]


def template(values: Sequence[str], *flags: str, chart: Path = CHART) -> str:
    return run(HELM, "template", "raftlock", chart, "--namespace=locks", *(f"--set={value}" for value in values), *flags)


def render(values: Sequence[str], *flags: str, chart: Path = CHART) -> Objects:
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(template(values, *flags, chart=chart)) if one}


def pods(objects: Objects) -> Objects:
    return {name: one["spec"]["template"] for name, one in objects.items() if name in WORKLOADS}


def containers(objects: Objects) -> list[Json]:
    return [one for pod in pods(objects).values() for one in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]]


def history_settings(objects: Objects) -> list[Json]:
    """The server's flags and environment variables that set the size of the history."""
    server = pods(objects)["StatefulSet/raftlock"]["spec"]["containers"][0]
    flags = [flag for flag in server["args"] if flag.startswith("--history")]
    return flags + [variable for variable in server["env"] if variable["name"] == "RAFTLOCK_HISTORY"]


@pytest.fixture(scope="module")
def everything() -> Objects:
    objects = render(EVERYTHING)
    assert pods(objects).keys() == WORKLOADS
    return objects


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The chart of the previous release."""
    directory = tmp_path_factory.mktemp("previous")
    shutil.copytree(previous_source() / "deploy/helm", directory / "deploy/helm", symlinks=True)
    # The version is the default image tag.
    shutil.copy(CHART / "Chart.yaml", directory / "deploy/helm")
    # The alerts and the Grafana dashboard change independently of the chart.
    for name in ("grafana", "prometheus"):
        shutil.copytree(ROOT / "deploy" / name, directory / "deploy" / name)
    return directory / "deploy/helm"


@pytest.mark.parametrize(
    "values",
    [
        [],
        EVERYTHING,
        ["networkPolicy.enabled=false,upgradeCheck.enabled=false,image.repository=localhost:5000/a,global.imageRegistry=b.io"],
    ],
    ids=["defaults", "everything", "own-registry"],
)
def test_existing_values_render_the_same_objects(previous: Path, values: list[str]) -> None:
    flags = ["--no-hooks", f"--values={previous}/values.yaml"]
    before = render(values, *flags, chart=previous)
    # The servers choose the number of voters themselves, and an existing cluster keeps its target.
    server = before["StatefulSet/raftlock"]["spec"]["template"]["spec"]["containers"][0]
    server["env"] = [variable for variable in server["env"] if variable["name"] != "RAFTLOCK_VOTERS"]
    # The history is on by default.
    if values != EVERYTHING:
        server["env"].append(DEFAULT_HISTORY)
    assert render(values, *flags) == before


def test_the_history_is_on_by_default() -> None:
    assert history_settings(render([])) == [DEFAULT_HISTORY]


@pytest.mark.parametrize(
    "values",
    [
        "history=1GiB",
        "history=0MiB",
        "extraArgs={--history=1GiB}",
        "extraArgs={--config=/extra/raftlock.toml}",
        "extraEnv[0].name=RAFTLOCK_HISTORY,extraEnv[0].value=1GiB",
        "extraEnv[0].name=RAFTLOCK_HISTORY,extraEnv[0].valueFrom.configMapKeyRef.name=a,extraEnv[0].valueFrom.configMapKeyRef.key=b",
        "extraEnv[0].name=RAFTLOCK_CONFIG,extraEnv[0].value=/extra/raftlock.toml",
        "history=256MiB,extraEnv[0].name=RAFTLOCK_HISTORY,extraEnv[0].value=1MiB",
    ],
)
def test_an_upgrade_keeps_the_size_of_a_history(previous: Path, values: str) -> None:
    """A server erases whatever exceeds a smaller size."""
    assert history_settings(render([values])) == history_settings(render([values], chart=previous))


@pytest.mark.parametrize("values", [[], EVERYTHING], ids=["defaults", "everything"])
def test_reuse_values_works_with_the_defaults_of_the_previous_release(previous: Path, values: list[str], tmp_path: Path) -> None:
    """`helm upgrade --reuse-values` replaces values.yaml with that of the installed chart."""
    shutil.copytree(CHART, tmp_path, dirs_exist_ok=True)
    shutil.copy(previous / "values.yaml", tmp_path)
    assert render(values, chart=tmp_path) == render(values)


@pytest.mark.parametrize("helm", HELMS)
@pytest.mark.parametrize("path", NEEDED)
def test_reused_values_that_lack_a_needed_default_are_rejected(helm: str, path: str, tmp_path: Path) -> None:
    """Each `--reuse-values` passes on the defaults of the chart that was installed first, so no later default ever arrives."""
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    *parents, key = path.split(".")
    parent = defaults
    for name in parents:
        parent = parent[name]
    del parent[key]

    shutil.copytree(CHART, tmp_path, dirs_exist_ok=True)
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(defaults))

    error = refused(HELMS[helm], "template", tmp_path, *(f"--set={values}" for values in EVERYTHING))
    mentions(error, f"{path} is missing", "--reset-then-reuse-values")


def test_all_objects_match_the_kubernetes_schemas(everything: Objects, tmp_path: Path) -> None:
    built_in = [one for one in everything.values() if one["kind"] not in ("Certificate", "PodMonitor", "PrometheusRule")]
    (tmp_path / "all.yaml").write_text(yaml.safe_dump_all(built_in))
    run("kubernetes-validate", "--strict", "--quiet", tmp_path / "all.yaml")


def test_labels_reach_every_object_but_no_selector(everything: Objects) -> None:
    assert {one["metadata"]["labels"]["team"] for one in everything.values()} == {"locks"}
    for pod in pods(everything).values():
        assert pod["metadata"]["labels"].items() > {"team": "locks", "tier": "core"}.items()
    servers = everything["StatefulSet/raftlock"]["spec"]
    assert servers["selector"] == {"matchLabels": {"app": "raftlock"}}
    assert servers["volumeClaimTemplates"][0]["metadata"] == {"name": "data"}


def test_a_mesh_sidecar_can_be_kept_out_of_the_hooks_alone() -> None:
    values = ["podLabels.mesh=on,podAnnotations.mesh=on,upgradeCheck.podLabels.mesh=off,upgradeCheck.podAnnotations.mesh=off"]
    for name, pod in pods(render(values)).items():
        assert pod["metadata"]["labels"]["mesh"] == pod["metadata"]["annotations"]["mesh"] == ("off" if name in HOOKS else "on")


def test_node_affinity_keeps_one_server_per_node(everything: Objects) -> None:
    for name, pod in pods(everything).items():
        assert pod["spec"]["affinity"].keys() == {"nodeAffinity", *(["podAntiAffinity"] if name == "StatefulSet/raftlock" else [])}


def test_the_services_have_a_type_annotations_and_ip_families() -> None:
    settings = ("type=NodePort", "annotations.a=b", "ipFamilyPolicy=PreferDualStack")
    objects = render(["acl=[app],gateway.enabled=true", *(f"{path}.{one}" for path in ("service", "gateway.service") for one in settings)])
    for service in (objects["Service/raftlock"], objects["Service/raftlock-redis"]):
        assert service["metadata"]["annotations"] == {"a": "b"}
        assert (service["spec"]["type"], service["spec"]["ipFamilyPolicy"]) == ("NodePort", "PreferDualStack")


def test_gateways_are_spread_and_have_a_disruption_budget_and_source_affinity() -> None:
    objects = render(["acl=[app],gateway.enabled=true"])
    gateways = {"matchLabels": {"app": "raftlock-redis"}}
    (spread,) = pods(objects)["Deployment/raftlock-redis"]["spec"]["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["labelSelector"]) == ("kubernetes.io/hostname", gateways)
    assert objects["PodDisruptionBudget/raftlock-redis"]["spec"] == {"maxUnavailable": 1, "selector": gateways}
    for setting, affinity in [("type=NodePort", "ClientIP"), ("type=LoadBalancer", "None"), ("sessionAffinity=None", "None")]:
        service = render([f"acl=[app],gateway.enabled=true,gateway.service.{setting}"])["Service/raftlock-redis"]
        assert service["spec"]["sessionAffinity"] == affinity
    assert objects["Service/raftlock-redis"]["spec"]["sessionAffinity"] == "ClientIP"


def test_an_existing_service_account_applies_to_all_pods() -> None:
    objects = render(["serviceAccount.name=mine"])
    assert "ServiceAccount/mine" not in objects
    assert {pod["spec"]["serviceAccountName"] for pod in pods(objects).values()} == {"mine"}


def test_extra_volumes_are_mounted_in_the_server(everything: Objects) -> None:
    pod = pods(everything)["StatefulSet/raftlock"]["spec"]
    assert {"name": "extra", "secret": {"secretName": "extra"}} in pod["volumes"]
    assert {"name": "extra", "mountPath": "/extra"} in pod["containers"][0]["volumeMounts"]


def test_the_registry_and_the_pull_policy_apply_to_every_image() -> None:
    objects = render([*EVERYTHING, "global.imageRegistry=mirror.example.com,image.tag=a,upgradeCheck.image=team/raftlock:2"])
    images = ("raftlock:a", "team/raftlock:2", "curlimages/curl:8.11.1")
    assert {(one["image"], one["imagePullPolicy"]) for one in containers(objects)} == {
        (f"mirror.example.com/{i}", "Always") for i in images
    }


def test_every_container_can_be_given_a_cpu_limit() -> None:
    """A ResourceQuota on `limits.cpu` rejects a pod if any of its containers has none."""
    parts = ("", "serviceAccountTokens.", "gateway.", "dashboard.", "upgradeCheck.")
    objects = render([*EVERYTHING, *(f"{part}resources.limits.cpu=750m" for part in parts)])
    assert {name for name, one in objects.items() if "template" in one.get("spec", {})} == WORKLOADS
    assert [one["name"] for one in containers(objects) if one["resources"]["limits"].get("cpu") != "750m"] == []


def test_the_hooks_have_a_cpu_limit_by_default(everything: Objects) -> None:
    hooks = {name: everything[name] for name in HOOKS}
    assert {one["resources"]["limits"].get("cpu") for one in containers(hooks)} == {"500m"}


def test_a_chosen_user_applies_to_every_container() -> None:
    objects = render([*EVERYTHING, "podSecurityContext.runAsUser=2000"])
    assert {pod["spec"]["securityContext"]["runAsUser"] for pod in pods(objects).values()} == {2000}
    assert not any("runAsUser" in one["securityContext"] for one in containers(objects))


def test_the_network_policies_admit_the_listed_clients_and_the_charts_own_pods(everything: Objects) -> None:
    rules = [rule for name in ("raftlock", "raftlock-redis") for rule in everything[f"NetworkPolicy/{name}"]["spec"]["ingress"]]
    sources = {port["port"]: [source["podSelector"] for source in rule["from"]] for rule in rules for port in rule["ports"]}
    (own,) = sources[50051].pop(0)["matchExpressions"]
    assert set(own["values"]) == {pod["metadata"]["labels"]["app"] for pod in pods(everything).values()}
    labels = {50051: {"may": "clients"}, 50052: {"app": "raftlock"}, 50053: {"may": "metrics"}, 6380: {"may": "gateway"}}
    assert sources == {port: [{"matchLabels": label}] for port, label in labels.items()}


def test_the_ca_bundle_reaches_prometheus_and_keeps_the_revocation_list(everything: Objects) -> None:
    (endpoint,) = everything["PodMonitor/raftlock"]["spec"]["podMetricsEndpoints"]
    assert endpoint["tlsConfig"]["ca"] == {"configMap": {"name": "bundle", "key": "ca.crt"}}
    sources = pods(everything)["StatefulSet/raftlock"]["spec"]["volumes"][0]["projected"]["sources"]
    assert {"secret": {"name": "raftlock-tls", "items": [{"key": "crl.pem", "path": "crl.pem"}], "optional": True}} in sources


def test_the_gateway_and_the_dashboard_never_get_the_servers_key() -> None:
    objects = render(["acl=[app],gateway.enabled=true,gateway.insecure=true,dashboard.enabled=true"])
    for name in ("Deployment/raftlock-redis", "Deployment/raftlock-dashboard"):
        (volume,) = pods(objects)[name]["spec"]["volumes"]
        secrets = [source["secret"] for source in volume["projected"]["sources"]]
        assert [item["key"] for secret in secrets if secret["name"] == "raftlock-tls" for item in secret["items"]] == ["ca.crt"]
    assert "Service/raftlock-dashboard" not in objects


def test_only_a_rollback_may_find_the_last_pod_unready(everything: Objects) -> None:
    hooks = {everything[name]["metadata"]["annotations"]["helm.sh/hook"]: pods(everything)[name] for name in HOOKS}
    arguments = {event: pod["spec"]["containers"][0]["args"] for event, pod in hooks.items()}
    assert "--restart-first=raftlock-4" in arguments["pre-rollback"]
    assert not any(argument.startswith("--restart-first") for argument in arguments["pre-upgrade"])


def test_an_upgrade_that_cannot_read_the_cluster_keeps_its_hook() -> None:
    assert render([], "--is-upgrade").keys() > HOOKS


@pytest.mark.parametrize(("text", "flags"), [("", ["--set=aclRequired=true"]), ("\n", [])])
def test_an_empty_acl_file_is_rejected(tmp_path: Path, text: str, flags: list[str]) -> None:
    (tmp_path / "auth.toml").write_text(text)
    mentions(refused(HELM, "template", CHART, f"--set-file=acl={tmp_path}/auth.toml", *flags), "acl is empty")


def test_an_installation_without_an_acl_file_says_so() -> None:
    install: list[str | Path] = [HELM, "install", "raftlock", CHART, "--dry-run=client"]
    assert "Authorization is off" in run(*install)
    assert "Authorization is off" not in run(*install, "--set=acl=[app]")
