"""Render the Helm chart, and run its containers as local processes."""

import ipaddress
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from cryptography import x509

from launch.java import java_environment
from launch.ports import free_port
from launch.processes.process import ManagedProcess, ProcessSpec
from launch.programs import install
from scalable.client import Admin
from scalable.wire.transport import client_context
from tests.support.certificates import Authority
from tests.support.children import write_server_command
from tests.support.paths import ROOT
from tests.support.processes import ProcessFactory, token
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

CHART = ROOT / "deploy/helm/scalable-topics"
RULES = ROOT / "deploy/prometheus/scalable-topics.rules.yml"
NAME = "scalable-topics"
START_SECONDS = 240
ADDRESSES = {
    f"{NAME}-node-0.{NAME}-nodes.shop.svc": "127.0.0.2",
    f"{NAME}-node-1.{NAME}-nodes.shop.svc": "127.0.0.3",
    f"{NAME}.shop.svc": "127.0.0.2",
}
"""Stands in for the cluster's DNS. Like pods, the nodes have the same ports on different addresses."""
OPTIONAL = (
    *(
        "--set=binary.enabled=true,replicators.enabled=true",
        "--set=tlsSecretName=tls",
    ),
    '--set-json=settings={"SCALABLE_MAX_GRANTS": 2000000, "SCALABLE_READ_ONLY": false}',
)
EVERYTHING = (
    *OPTIONAL,
    "--set=ingress.enabled=true,ingress.host=topics.example,ingress.tlsSecretName=public",
    "--set=ingress.proxyAddresses={10.0.0.0/8},dataClaimName=shared,metrics.tokenSecretName=prometheus",
    f"--set-file=metrics.rules={RULES}",
    "--set=enabled=true,pods.priorityClassName=high,migration.annotations.owner=shop",
    "--set=pods.labels.mesh=on,pods.annotations.mesh=on",
    "--set=migration.podLabels.mesh=off,migration.podAnnotations.mesh=off",
)
Manifests = dict[tuple[str, str], Any]


def helm(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    program = install("helm", "kubernetes-helm==4.2.0") / "bin/helm"
    return subprocess.run([program, *arguments], capture_output=True, text=True, check=False)


def render(*options: str) -> Manifests:
    """Return the chart's objects by kind and name."""
    result = helm("template", NAME, CHART, "--namespace=shop", *options)
    assert result.returncode == 0, result.stderr
    found = filter(None, yaml.safe_load_all(result.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


@pytest.mark.parametrize("options", [(), EVERYTHING], ids=["defaults", "everything"])
def test_chart_passes_lint(options: tuple[str, ...]) -> None:
    result = helm("lint", "--strict", CHART, *options)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "value",
    [
        "nodes.replica=3",
        "beat.replicas=2",
        "nodes.replicas=0",
        "settings.DATABASE_URL=x",
        "settings.AWS_SECRET_ACCESS_KEY=x",
        "ingress.enabled=true",
    ],
)
def test_invalid_values_are_rejected(value: str) -> None:
    assert "specifications of the schema" in helm("template", CHART, f"--set={value}").stderr


def test_selectors_match_only_their_own_pods() -> None:
    manifests = render(*EVERYTHING)
    pods = {
        name: each["spec"]["template"]["metadata"]["labels"]
        for (_, name), each in manifests.items()
        if "template" in each["spec"]
    }
    for (kind, name), each in manifests.items():
        selector = each["spec"].get("selector", {})
        if (labels := selector.get("matchLabels", selector)) and not re.search(r"-\d$", name):
            matched = [pod for pod, own in pods.items() if labels.items() <= own.items()]
            assert matched == [name if kind == "Deployment" else f"{NAME}-node"]
    assert manifests["PrometheusRule", NAME]["spec"] == yaml.safe_load(RULES.read_text())


def test_rollout_waits_for_working_pods() -> None:
    deployments = {
        name: each["spec"] for (kind, name), each in render(*OPTIONAL).items() if kind == "Deployment"
    }
    for name, spec in deployments.items():
        (container,) = spec["template"]["spec"]["containers"]
        ready_file = expand_environment(container, name)["SCALABLE_READY_FILE"]
        assert container["readinessProbe"]["exec"]["command"] == ["test", "-e", ready_file]

    for component in ("worker", "replicator"):
        assert deployments[f"{NAME}-{component}"]["strategy"]["rollingUpdate"]["maxUnavailable"] == 0


def test_only_the_migration_opts_out_of_a_mesh() -> None:
    for (kind, _), each in render(*EVERYTHING).items():
        if pod := each["spec"].get("template"):
            expected = "off" if kind == "Job" else "on"
            assert pod["metadata"]["labels"]["mesh"] == pod["metadata"]["annotations"]["mesh"] == expected


def test_only_users_of_the_bucket_get_its_keys() -> None:
    manifests = render("--set=s3SecretName=bucket-keys")
    holders = {name for (_, name), each in manifests.items() if "bucket-keys" in str(each)}
    assert holders == {f"{NAME}-{each}" for each in ("node", "worker", "load-reporter")}


def test_ingress_routes_each_node_url_to_its_pod() -> None:
    manifests = render(*EVERYTHING)
    (node,) = manifests["StatefulSet", f"{NAME}-node"]["spec"]["template"]["spec"]["containers"]
    routes = {
        f"https://{rule['host']}": rule["http"]["paths"][0]["backend"]["service"]["name"]
        for rule in manifests["Ingress", NAME]["spec"]["rules"]
    }
    for pod in (f"{NAME}-node-0", f"{NAME}-node-1"):
        service = manifests["Service", routes[expand_environment(node, pod)["SCALABLE_NODE_URL"]]]
        assert service["spec"]["selector"] == {"statefulset.kubernetes.io/pod-name": pod}


def expand_environment(container: Mapping[str, Any], pod: str) -> dict[str, str]:
    """Resolve a container's `env`. As in Kubernetes, a value can refer only to earlier variables."""
    found: dict[str, str] = {}
    for each in container["env"]:
        if "valueFrom" in each:
            assert each["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
        found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], each.get("value", pod))
    return found


class Kubelet:
    """Runs containers with only their declared variables. Their volumes are folders."""

    def __init__(self, processes: ProcessFactory, folder: Path, secret: Mapping[str, str]) -> None:
        self._processes, self.folder, self._secret = processes, folder, secret
        self._image = {**java_environment(), "PYTHONPATH": str(ROOT), "SCALABLE_LOG_FORMAT": "json"}
        self._image["PATH"] = f"{write_server_command(folder)}:{sys.prefix}/bin:{os.defpath}"
        self.authority = Authority(folder, "authority")
        names = (x509.IPAddress(ipaddress.ip_address(each)) for each in set(ADDRESSES.values()))
        issued = self.authority.issue("node", *names)
        self._tls = {"ca.crt": self.authority.file, "tls.crt": issued.cert, "tls.key": issued.key}

    def start(self, workload: Mapping[str, Any], pod: str, address: str = "") -> ManagedProcess:
        """Run a pod's init containers to their end, and start its container."""
        spec = workload["spec"].get("template", workload)["spec"]
        for volume in spec["volumes"]:
            (directory := self.folder / pod / volume["name"]).mkdir(parents=True)
            if secret := volume.get("secret"):
                for key in [item["key"] for item in secret.get("items", ())] or self._tls:
                    shutil.copy(self._tls[key], directory / key)
        for container in spec.get("initContainers", ()):
            assert self._start(container, pod, address).wait(START_SECONDS) == 0
        (container,) = spec["containers"]
        return self._start(container, pod, address)

    def _start(self, container: Mapping[str, Any], pod: str, address: str) -> ManagedProcess:
        mounts = {
            each["mountPath"]: str(self.folder / pod / each["name"]) for each in container["volumeMounts"]
        }
        local = {**mounts, **ADDRESSES, "*": address}
        localize = partial(re.sub, "|".join(map(re.escape, local)), lambda found: local[found[0]])
        environment = {name: localize(value) for name, value in expand_environment(container, pod).items()}
        if "envFrom" in container:
            assert container["envFrom"] == [{"secretRef": {"name": NAME}}]
            environment |= self._secret
        return self._processes.run(
            ProcessSpec(
                name=pod,
                argv=[localize(word) for word in container["command"]],
                environment={**self._image, **environment},
                excluded_env=tuple(os.environ),
            )
        )

    def passes_probes(self, workload: Mapping[str, Any], address: str) -> bool:
        (container,) = workload["spec"]["template"]["spec"]["containers"]
        ports = {each["name"]: each["containerPort"] for each in container["ports"]}
        context = client_context(ca_file=str(self.authority.file))
        probes = (container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness"))
        urls = [f"{each['scheme']}://{address}:{ports[each['port']]}{each['path']}" for each in probes]
        try:
            return all(
                httpx.get(url, headers={"Host": "10.1.2.3"}, verify=context).is_success for url in urls
            )
        except httpx.TransportError:
            return False


@pytest.mark.spark
@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_rendered_containers_form_an_installation(
    processes: ProcessFactory,
    service_environment: dict[str, str],
    empty_database_url: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port, binary_port = free_port(), free_port()
    manifests = render(*OPTIONAL, f"--set=nodes.port={port},binary.port={binary_port}")
    keys = ("REDIS_URL", "SCALABLE_SECRET_KEY", "SCALABLE_TOKEN_SECRET")
    secret = {"DATABASE_URL": empty_database_url, **{key: service_environment[key] for key in keys}}
    kubelet = Kubelet(processes, tmp_path, secret)
    monkeypatch.setenv("SCALABLE_TLS_CA", str(kubelet.authority.file))

    assert kubelet.start(manifests["Job", f"{NAME}-migration"], "migration").wait(START_SECONDS) == 0
    nodes, addresses = manifests["StatefulSet", f"{NAME}-node"], ("127.0.0.2", "127.0.0.3")
    running = [kubelet.start(nodes, f"{NAME}-node-{number}", each) for number, each in enumerate(addresses)]
    running += [
        kubelet.start(manifests["Deployment", f"{NAME}-{each}"], each)
        for each in ("worker", "beat", "replicator")
    ]
    for address in addresses:
        wait_until(partial(kubelet.passes_probes, nodes, address), timeout_seconds=START_SECONDS)
    urls, admin_token = [f"https://{address}:{port}" for address in addresses], token("admin")
    with Admin(urls, admin_token) as admin:
        assert sorted(node["url"] for node in admin.list_nodes()) == urls
    for address in addresses:
        with socket.create_connection((address, binary_port)) as plain:
            client_context(ca_file=str(kubelet.authority.file)).wrap_socket(
                plain, server_hostname=address
            ).close()

    reporter = kubelet.start(manifests["Deployment", f"{NAME}-load-reporter"], "reporter")
    smoke_test = kubelet.start(manifests["Pod", f"{NAME}-smoke-test"], "smoke-test")
    assert smoke_test.wait(2 * START_SECONDS) == 0, smoke_test.log.tail(30)

    ready_pods = {path.parts[-3] for path in tmp_path.glob("*/tmp/ready")}
    assert ready_pods == {"worker", "beat", "replicator", "reporter"}
    assert '"message": "Started the rates query"' in reporter.log.path.read_text()
    assert not secret.keys() & reporter.environment.keys()
    assert not (tmp_path / "reporter/tls/tls.key").exists()
    reporter.kill_group()
    for process in running:
        assert process.returncode is None
        process.send_signal(signal.SIGTERM)
    assert {process.wait(START_SECONDS) for process in running} <= {0, -signal.SIGTERM}
