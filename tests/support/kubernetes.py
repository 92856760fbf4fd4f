"""Read the manifests for Kubernetes."""

from __future__ import annotations

import re
from typing import Any

import yaml

from tests.support.pages import read

PEERS = "raftkv-peers.default.svc:9000"
INITIAL_MEMBERS = ",".join(f"raftkv-{n}=raftkv-{n}.{PEERS}" for n in range(3))


def documents() -> dict[str, dict[str, Any]]:
    """By kind and name."""
    found = yaml.safe_load_all(read("deploy/kubernetes/raftkv.yaml"))
    return {f"{each['kind']} {each['metadata']['name']}": each for each in found}


def container() -> dict[str, Any]:
    pod = documents()["StatefulSet raftkv"]["spec"]["template"]["spec"]
    (found,) = pod["containers"]
    return dict(found)


def environment(pod: str) -> dict[str, str]:
    """That of the container in ``pod``. A variable can refer to earlier ones."""
    fields, found = {"metadata.name": pod, "metadata.namespace": "default"}, {}
    for each in container()["env"]:
        value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], value)
    return found
