"""A pod's volumes, as directories with the ownership and the atomic updates that a kubelet gives them."""

import base64
import os
import tempfile
from pathlib import Path

from . import api
from .api import IN_NAMESPACE, Mirror
from .support import Json


class Missing(Exception):
    """The pod refers to an object that does not exist yet."""


class Sources:
    """The objects from which volumes and environment variables are filled."""

    def __init__(self, directory: Path) -> None:
        self.claims_directory = directory / "claims"
        self._mirrors = {kind: Mirror(kind) for kind in ("secrets", "configmaps", "persistentvolumeclaims")}

    def get(self, kind: str, name: str) -> Json:
        if found := self._mirrors[kind].objects.get(name):
            return found
        raise Missing(f"{kind}/{name}")


class Volumes:
    def __init__(self, pod: Json, directory: Path, sources: Sources) -> None:
        self._pod, self._directory, self._sources = pod, directory, sources
        self._group = pod["spec"].get("securityContext", {}).get("fsGroup", 0)
        self._written: dict[str, dict[str, bytes]] = {}
        self._tokens: dict[str, bytes] = {}
        self.paths: dict[str, Path] = {}

    def sync(self) -> None:
        """Creates the volumes, and updates those whose Secret or ConfigMap has changed."""
        for volume in self._pod["spec"].get("volumes", []):
            name = volume["name"]
            if name not in self.paths:
                self.paths[name] = self._create(volume)
            if content := volume.get("secret") or volume.get("configMap") or volume.get("projected"):
                parts = content.get("sources", [volume])
                files = {path: data for part in parts for path, data in self._files(name, part).items()}
                if files != self._written.get(name):
                    self._publish(self.paths[name], files, content["defaultMode"])
                    self._written[name] = files

    def _create(self, volume: Json) -> Path:
        path: Path = self._directory / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            path = self._sources.claims_directory / self._sources.get("persistentvolumeclaims", claim["claimName"])["metadata"]["uid"]
        if not path.exists():
            path.mkdir(parents=True)
            os.chown(path, 0, self._group)
            path.chmod(0o2777 if "emptyDir" in volume else 0o2775)
        return path

    def _files(self, volume: str, part: Json) -> dict[str, bytes]:
        if secret := part.get("secret"):
            data = self._sources.get("secrets", secret.get("secretName") or secret["name"])["data"]
            return select(secret, {key: base64.b64decode(value) for key, value in data.items()})
        if config := part.get("configMap"):
            return select(config, {key: value.encode() for key, value in self._sources.get("configmaps", config["name"])["data"].items()})
        if token := part.get("serviceAccountToken"):
            if volume not in self._tokens:
                self._tokens[volume] = self._request_token(token)
            return {token["path"]: self._tokens[volume]}
        return {}

    def _request_token(self, projection: Json) -> bytes:
        metadata = self._pod["metadata"]
        spec = {
            "audiences": [projection["audience"]] if "audience" in projection else [],
            "expirationSeconds": projection["expirationSeconds"],
            "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]},
        }
        response = api.call(f"{IN_NAMESPACE}/serviceaccounts/{self._pod['spec']['serviceAccountName']}/token", "POST", {"spec": spec})
        if not response:
            raise Missing("the pod's service account")
        return str(response["status"]["token"]).encode()

    def _publish(self, volume: Path, files: dict[str, bytes], mode: int) -> None:
        """Each file is a link through `..data`, which one rename switches to the new version."""
        version = Path(tempfile.mkdtemp(prefix="..version", dir=volume))
        version.chmod(0o2755)
        for name, data in files.items():
            (version / name).write_bytes(data)
            (version / name).chmod(mode)
        (volume / "..next").symlink_to(version.name)
        (volume / "..next").rename(volume / "..data")
        for name in files:
            if not (volume / name).is_symlink():
                (volume / name).symlink_to(f"..data/{name}")


def select(source: Json, data: dict[str, bytes]) -> dict[str, bytes]:
    """The files for the `items` of a Secret or ConfigMap, by default all keys."""
    items = source.get("items") or [{"key": key, "path": key} for key in data]
    if not source.get("optional") and any(item["key"] not in data for item in items):
        raise Missing(f"a key of {source}")
    return {item["path"]: data[item["key"]] for item in items if item["key"] in data}
