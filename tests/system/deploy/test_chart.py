"""Tests that lint and render the Helm chart. ``tools/e2e/chart.py`` runs it on a real cluster."""

import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import click
import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner

from raftkv import __version__
from raftkv.cli import main
from raftkv.cli.node import serve
from tools.harness.pages import ROOT, read_doc_page

pytestmark = pytest.mark.skipif(
    shutil.which("helm") is None, reason="helm isn't installed (conda-forge: kubernetes-helm)"
)

CHART = ROOT / "deploy/chart"
OLDEST_KUBERNETES = "1.28"
NEWEST_KUBERNETES = "1.37"
ALL_FEATURES = (
    "members=5,zones=true,tls.issuer.name=ca,tls.hosts={kv.example.com},monitoring.enabled=true,s3Secret=s3,"
    "backup.url=s3://b/new,restore.from=s3://b/old,restore.at=2026-12-27T09:00:00Z,serviceAccountName=s3,"
    "storage.class=ssd,options.quota-bytes=1073741824,options.client-cert-auth=true"
)
DEFAULTS = "members=0"


def helm(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["helm", *arguments], capture_output=True, text=True, check=False)


@cache
def render_chart(values: str) -> dict[str, Any]:
    """The objects of the release "kv" in the namespace "shop", by kind and name."""
    result = helm("template", "kv", CHART, "--namespace", "shop", "--set", values)
    assert result.returncode == 0, result.stderr
    return {
        f"{manifest['kind']} {manifest['metadata']['name']}": manifest
        for manifest in yaml.safe_load_all(result.stdout)
        if manifest
    }


def pod(values: str, name: str = "StatefulSet kv") -> Any:
    return render_chart(values)[name]["spec"]["template"]


@pytest.mark.parametrize("values", [DEFAULTS, ALL_FEATURES], ids=["defaults", "everything"])
def test_chart_passes_helm_lint_and_matches_kubernetes_schemas(values: str) -> None:
    linted = helm("lint", "--strict", CHART, "--set", values)
    assert linted.returncode == 0, linted.stdout + linted.stderr
    for document in render_chart(values).values():
        if document["kind"] not in ("Certificate", "ServiceMonitor", "PrometheusRule"):
            for version in (OLDEST_KUBERNETES, NEWEST_KUBERNETES):
                kubernetes_validate.validate(document, version, strict=True)


def test_chart_app_version_matches_package_version() -> None:
    assert __version__.startswith(yaml.safe_load(read_doc_page("deploy/chart/Chart.yaml"))["appVersion"])


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("members=4", "members"),
        ("replicas=5", "replicas"),
        ("backup.retain=1.5", "retain"),
        ("options.archive-retention=7", "archive-retention"),
        ("backup.url=s3://b/prod/,restore.from=s3://b/prod", "needs a new path"),
        ("restore.from=/data/monday.snap,restore.at=2026-12-27T09:00:00Z", "Add --set restore.at="),
    ],
)
def test_helm_template_rejects_invalid_values(values: str, message: str) -> None:
    result = helm("template", CHART, "--set", values)
    assert result.returncode
    assert message in result.stderr


def test_member_selectors_exclude_backup_and_hook_pods() -> None:
    manifests = render_chart(ALL_FEATURES)
    labels = pod(ALL_FEATURES)["metadata"]["labels"]
    peers = manifests[f"Service {manifests['StatefulSet kv']['spec']['serviceName']}"]
    assert (peers["spec"]["clusterIP"], peers["spec"]["publishNotReadyAddresses"]) == ("None", True)
    assert manifests["Service kv"]["spec"]["selector"] == peers["spec"]["selector"] == labels
    assert manifests["PodDisruptionBudget kv"]["spec"]["selector"]["matchLabels"] == labels
    for other in ("Deployment kv-backup", "Job kv-prepare"):
        assert not labels.items() <= pod(ALL_FEATURES, other)["metadata"]["labels"].items()


def test_member_pod_environment_parses_into_expected_serve_options(monkeypatch: pytest.MonkeyPatch) -> None:
    parsed: dict[str, Any] = {}
    monkeypatch.setattr(serve, "_run_node", lambda options, _: parsed.update(options))
    (container,) = pod(ALL_FEATURES)["spec"]["containers"]
    env = {
        variable["name"]: variable.get("value", "kv-1").replace("$(RAFTKV_ID)", "kv-1")
        for variable in container["env"]
    }
    env |= render_chart(ALL_FEATURES)["ConfigMap kv-members"]["data"]
    result = CliRunner().invoke(main, container["args"], env=env)
    assert result.exit_code == 0, result.output
    assert parsed["cluster"] == ",".join(f"kv-{n}=kv-{n}.kv-peers.shop.svc:9000" for n in range(5))
    assert (parsed["node_id"], parsed["advertise_peer"]) == ("kv-1", "kv-1.kv-peers.shop.svc:9000")
    assert (parsed["join"], parsed["add_self"]) == (("https://kv.shop.svc:8000",), True)
    assert (parsed["restore_from"], parsed["restore_at"]) == ("s3://b/old", "2026-12-27T09:00:00Z")
    assert (parsed["quota_bytes"], parsed["client_cert_auth"]) == (1 << 30, True)


@pytest.mark.parametrize(
    ("values", "job", "expected"),
    [
        (DEFAULTS, "prepare", {"release": "kv", "replicas": 3, "scale": False, "restore": ""}),
        (ALL_FEATURES, "prepare", {"replicas": 5, "scale": True, "certificate_for": None}),
        (ALL_FEATURES, "rollback", {"replicas": 5, "scale": False, "rollback": True}),
        (ALL_FEATURES, "restore", {"restore_from": "s3://b/old", "restore_at": "2026-12-27T09:00:00Z"}),
        (ALL_FEATURES, "verify", {"restore_from": "s3://b/old", "restore_at": "2026-12-27T09:00:00Z"}),
    ],
    ids=["defaults", "scale", "rollback", "restore", "verify"],
)
def test_hook_job_arguments_parse_into_expected_cli_options(
    values: str, job: str, expected: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    (container,) = pod(values, f"Job kv-{job}")["spec"]["containers"]
    group = main.get_command(click.Context(main), "kubernetes")
    assert isinstance(group, click.Group)
    parsed: dict[str, object] = {}
    monkeypatch.setattr(group.commands[container["args"][1]], "callback", parsed.update)
    env = {variable["name"]: variable["value"] for variable in container["env"]}
    result = CliRunner().invoke(main, container["args"], env=env)
    assert result.exit_code == 0, result.output
    assert expected.items() <= parsed.items()


def test_backup_verification_job_is_rendered_only_for_restore_from_s3() -> None:
    assert pod(ALL_FEATURES, "Job kv-verify")["spec"]["serviceAccountName"] == "s3"
    assert "Job kv-verify" not in render_chart(DEFAULTS)
    assert "Job kv-verify" not in render_chart("restore.from=/data/monday.snap")


def test_changing_member_count_leaves_pod_template_unchanged() -> None:
    assert pod("members=5") == pod(DEFAULTS)


def test_backup_deployment_has_readiness_probe_and_zero_max_unavailable() -> None:
    (container,) = pod(ALL_FEATURES, "Deployment kv-backup")["spec"]["containers"]
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "metrics"}
    strategy = render_chart(ALL_FEATURES)["Deployment kv-backup"]["spec"]["strategy"]
    assert strategy["rollingUpdate"]["maxUnavailable"] == 0


def test_member_and_backup_pods_have_no_emptydir_volumes() -> None:
    """An emptyDir volume would block ``kubectl drain``."""
    for name in ("StatefulSet kv", "Deployment kv-backup"):
        assert not any("emptyDir" in volume for volume in pod(ALL_FEATURES, name)["spec"]["volumes"])


def test_members_are_spread_across_zones_only_when_enabled() -> None:
    def spread(values: str) -> list[str]:
        return [constraint["topologyKey"] for constraint in pod(values)["spec"]["topologySpreadConstraints"]]

    assert spread(DEFAULTS) == ["kubernetes.io/hostname"]
    assert spread(ALL_FEATURES) == ["kubernetes.io/hostname", "topology.kubernetes.io/zone"]


def test_nodes_that_take_no_pods_do_not_count_for_spreading() -> None:
    constraints = pod(ALL_FEATURES)["spec"]["topologySpreadConstraints"]
    assert [constraint["nodeTaintsPolicy"] for constraint in constraints] == ["Honor", "Honor"]


def test_certificate_covers_service_peer_and_custom_host_names() -> None:
    certificate = render_chart(ALL_FEATURES)["Certificate kv"]["spec"]
    assert (certificate["secretName"], certificate["uris"]) == ("kv-tls", ["urn:raftkv:node"])
    names = {"kv", "kv.shop.svc.cluster.local", "*.kv-peers.shop.svc", "kv.example.com", "localhost"}
    assert names <= set(certificate["dnsNames"])


def test_alert_rules_use_job_labels_set_by_service_monitors() -> None:
    manifests = render_chart(ALL_FEATURES)
    jobs = set()
    for monitor, service in (("kv", "kv-peers"), ("kv-backup", "kv-backup")):
        spec = manifests[f"ServiceMonitor {monitor}"]["spec"]
        target = manifests[f"Service {service}"]
        assert spec["selector"]["matchLabels"] == target["metadata"]["labels"]
        assert spec["endpoints"][0]["port"] in [port["name"] for port in target["spec"]["ports"]]
        jobs.add(spec["endpoints"][0]["relabelings"][0]["replacement"])
    rules = manifests["PrometheusRule kv"]["spec"]["groups"][0]["rules"]
    assert len(rules) == len(yaml.safe_load(read_doc_page("deploy/alerts.yml"))["groups"][0]["rules"])
    assert {job for rule in rules for job in re.findall('job="(.*?)"', rule["expr"])} == jobs
