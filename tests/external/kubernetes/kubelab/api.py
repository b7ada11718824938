"""A small client for the Kubernetes API."""

import json
import ssl
import urllib.error
import urllib.request
from http.client import HTTPResponse

from .support import PATIENCE, Failed, Json, in_background

#: The scenario's own address, where the API server, DNS and the kubelet listen.
HOST = "10.88.0.1"
#: The same for the pods of an IPv6-only cluster.
HOST_IPV6 = "fd00:88::1"
NAMESPACE = "locks"
IN_NAMESPACE = f"/api/v1/namespaces/{NAMESPACE}"
TOKEN = "admin"


def unverified_opener() -> urllib.request.OpenerDirector:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))


OPENER = unverified_opener()


def send(path: str, method: str = "GET", body: Json | None = None, timeout: float | None = PATIENCE) -> HTTPResponse:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"authorization": f"Bearer {TOKEN}", "content-type": kind}
    request = urllib.request.Request(f"https://{HOST}{path}", json.dumps(body).encode() if body else None, headers, method=method)
    response: HTTPResponse = OPENER.open(request, timeout=timeout)
    return response


def call(path: str, method: str = "GET", body: Json | None = None) -> Json:
    """Returns nothing if the object is gone or has been replaced."""
    try:
        with send(path, method, body) as response:
            return dict(json.load(response))
    except urllib.error.HTTPError as error:
        text = error.read().decode()
        if error.code in (404, 409) or "metadata.uid" in text:
            return {}
        raise Failed(f"{method} {path}: {text}") from error


def is_ready() -> bool:
    try:
        send("/readyz").close()
    except OSError:
        return False
    return True


class Mirror:
    """The current objects of one kind in the namespace, by name. `objects` is replaced on each change, never modified."""

    def __init__(self, resource: str) -> None:
        self.objects: dict[str, Json] = {}
        in_background(lambda: self._watch(resource))

    def _watch(self, resource: str) -> None:
        for line in send(f"{IN_NAMESPACE}/{resource}?watch=1&timeoutSeconds=86400", timeout=None):
            event = json.loads(line)
            name = event["object"]["metadata"]["name"]
            others = {key: value for key, value in self.objects.items() if key != name}
            self.objects = others if event["type"] == "DELETED" else {**others, name: event["object"]}
        raise Failed(f"the API server ended the watch of {resource}")


def is_pod_ready(pod: Json) -> bool:
    conditions = pod["status"].get("conditions", [])
    return "deletionTimestamp" not in pod["metadata"] and any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


def endpoints(service: Json, pods: dict[str, Json]) -> list[Json]:
    """The pods that a Service routes to or lists in DNS."""
    spec = service["spec"]
    selected = [pod for pod in pods.values() if spec["selector"].items() <= pod["metadata"].get("labels", {}).items()]
    return [pod for pod in selected if pod["status"].get("podIP") and (spec.get("publishNotReadyAddresses") or is_pod_ready(pod))]
