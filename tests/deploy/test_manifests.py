"""Tests of the deployment files for Docker, Compose, systemd and Kubernetes.

Members must start with the settings in these files and discover each other.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from shutil import which
from textwrap import dedent
from typing import Any
from zipfile import ZipFile

import pytest
from hatchling.builders.wheel import WheelBuilder

from copycat.cli.command import EXIT_WRONG_USAGE
from copycat.cli.server import SETTINGS
from copycat.io.transport.tls import Credentials
from copycat.raft.inquiry import summary
from copycat.raft.protocol.members import Member
from copycat.raft.server.storage.disk import EXIT_STATUS, HALTED_EXIT_STATUS
from copycat.testing.processes import LOOPBACK, clean_environment, free_ports
from tests.cli.server.support import listen
from tests.deploy.manifests import (
    DEPLOY,
    Image,
    answers,
    commented,
    documents,
    of_compose,
    of_kubernetes,
    stateful_set,
    unit,
)
from tests.support import forked
from tests.support.command_line import COPYCAT, copycat, finish
from tests.support.issuers import Issued
from tests.support.process_cluster import running
from tests.support.waiting import block_until

OWN_VARIABLES = {"COPYCAT_CONFIG", *(setting.variable("COPYCAT_") for setting in SETTINGS)}


def test_docker_image_runs_as_non_root_user_with_data_on_a_volume() -> None:
    image = Image()
    assert image.values("USER") == ["10001:10001"]
    assert image.values("VOLUME") == ["/data"]
    assert image.environment["COPYCAT_DATA"].startswith("/data/")
    assert image.command == ["copycat", "server"]


@pytest.mark.long
def test_docker_build_context_contains_all_files_of_the_wheel(tmp_path: Path) -> None:
    root, source = DEPLOY.parent, tmp_path / "source"
    for line in (DEPLOY / "Dockerfile.dockerignore").read_text(encoding="utf-8").splitlines():
        if line.startswith("!"):
            there, here = root / line[1:], source / line[1:]
            here.parent.mkdir(parents=True, exist_ok=True)
            shutil.copytree(there, here, symlinks=True) if there.is_dir() else shutil.copyfile(there, here)

    def contents(of: Path, to: Path) -> list[str]:
        (wheel,) = WheelBuilder(str(of)).build(directory=str(to), versions=["standard"])
        return ZipFile(wheel).namelist()

    assert contents(source, tmp_path / "image") == contents(root, tmp_path / "whole")


@pytest.mark.parametrize("members", [of_compose, of_kubernetes])
def test_every_copycat_environment_variable_in_manifests_is_a_known_setting(
    members: Callable[[], dict[str, dict[str, str]]],
) -> None:
    for environment in members().values():
        assert {name for name in environment if name.startswith("COPYCAT_")} <= OWN_VARIABLES


def test_compose_services_have_read_only_root_and_separate_volumes_and_ports() -> None:
    (file,) = documents("compose.yaml")
    services = file["services"]
    assert all(service["read_only"] and service["cap_drop"] == ["ALL"] for service in services.values())
    assert {name: service["volumes"] for name, service in services.items()} == {
        each: [f"{each}:/data"] for each in "abc"
    }
    assert set(file["volumes"]) == set(services)
    ports = [port for service in services.values() for port in service["ports"]]
    assert len(set(ports)) == 6
    assert all(port.startswith("127.0.0.1:") for port in ports)


def test_one_compose_service_builds_the_image_and_none_pulls_it() -> None:
    (file,) = documents("compose.yaml")
    services = file["services"]
    assert [name for name, service in services.items() if "build" in service] == ["a"]
    assert {(service["image"], service["pull_policy"]) for service in services.values()} == {("copycat", "never")}


def test_documented_rollout_starts_only_if_every_member_is_ready() -> None:
    """With parallel pod management, Kubernetes may delete a pod while another pod is down."""
    (command,) = blocks(section="Restart or upgrade")
    assert re.search(r"copycat status --wait \d+ && kubectl rollout restart", command)


@pytest.mark.slow
def test_kubernetes_manifest_configures_parallel_start_peer_discovery_and_disruption_budget() -> None:
    service, budget, file = documents("kubernetes.yaml")
    pod = file["spec"]["template"]
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)
    assert service["metadata"]["name"] == file["spec"]["serviceName"]
    assert service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"] == pod["metadata"]["labels"]
    assert budget["spec"]["maxUnavailable"] == 1
    assert file["spec"]["podManagementPolicy"] == "Parallel"
    (apart,) = pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert apart["topologyKey"] == "kubernetes.io/hostname"
    (container,) = pod["spec"]["containers"]
    assert container["securityContext"]["readOnlyRootFilesystem"]
    assert pod["spec"]["securityContext"]["runAsUser"] == pod["spec"]["securityContext"]["fsGroup"] == 10001
    for variables in of_kubernetes().values():
        addresses = dict(each.split("=") for each in variables["COPYCAT_MEMBERS"].split(","))
        assert addresses == {name: f"{name}.{service['metadata']['name']}:5001" for name in of_kubernetes()}


@pytest.mark.long
def test_kubernetes_objects_pass_schema_validation() -> None:
    schema: Any = pytest.importorskip("kubernetes_validate", reason="needs pip install kubernetes-validate")
    for each in documents("kubernetes.yaml"):
        schema.validate(each, "1.32", strict=True)


def blocks(language: str = "", section: str = "") -> list[str]:
    """The examples on the page about Kubernetes, or in one section of it, as they are saved or typed."""
    text = (DEPLOY.parent / "docs" / "how-to" / "run-in-kubernetes.md").read_text(encoding="utf-8")
    if section:
        text = text.partition(f"## {section}\n")[2].partition("\n##")[0]
    found = re.findall(rf"^( *)```{language}\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL)
    return [dedent(block) for _, block in found]


@pytest.mark.long
@pytest.mark.skipif(which("kubectl") is None, reason="needs kubectl")
def test_documented_kustomization_scales_from_three_to_five_members(tmp_path: Path) -> None:
    yaml: Any = pytest.importorskip("yaml", reason="needs PyYAML: pip install pyyaml")
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    (tmp_path / "mine").mkdir()
    saved = ""
    for block, count in zip(blocks("yaml"), (3, 5), strict=True):
        saved += block
        (tmp_path / "mine" / "kustomization.yaml").write_text(saved)
        done = subprocess.run(
            ["kubectl", "kustomize", str(tmp_path / "mine")], capture_output=True, text=True, timeout=150, check=False
        )
        assert done.returncode == 0, done.stderr
        (file,) = [each for each in yaml.safe_load_all(done.stdout) if each["kind"] == "StatefulSet"]
        (container,) = file["spec"]["template"]["spec"]["containers"]
        (members,) = [each["value"] for each in container["env"] if each["name"] == "COPYCAT_MEMBERS"]
        assert file["spec"]["replicas"] == count
        assert members.split(",") == [f"copycat-{at}=copycat-{at}.copycat:5001" for at in range(count)]
        (tag,) = [each["newTag"] for each in yaml.safe_load(saved)["images"]]
        assert container["image"] == f"registry.example.com/copycat:{tag}"
        assert {"COPYCAT_ID", "COPYCAT_TLS", "COPYCAT_RENEW"} <= {each["name"] for each in container["env"]}


@pytest.mark.long
@pytest.mark.skipif(which("kubectl") is None, reason="needs kubectl")
def test_cert_manager_component_gives_each_pod_its_own_certificate(tmp_path: Path) -> None:
    """The test issues and mounts the certificates itself, and applies nothing to a cluster."""
    yaml: Any = pytest.importorskip("yaml", reason="needs PyYAML: pip install pyyaml")
    shutil.copytree(DEPLOY, tmp_path / "deploy")
    page = (DEPLOY.parent / "docs/reference/certificates.md").read_text(encoding="utf-8")
    (addition,) = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "kustomization.yaml").write_text(blocks("yaml")[0] + addition)
    objects = [*yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", tmp_path / "mine"], timeout=150))]
    requests = {each["spec"]["secretName"]: each["spec"] for each in objects if each["kind"] == "Certificate"}
    (pod,) = [each["spec"]["template"]["spec"] for each in objects if each["kind"] == "StatefulSet"]
    (container,) = pod["containers"]
    secrets = {each["name"]: each["secret"]["secretName"] for each in pod["volumes"]}
    mounts = {each["mountPath"]: secrets[each["name"]] for each in container["volumeMounts"] if each["name"] != "data"}
    assert set(secrets.values()) <= requests.keys()
    variables = {each["name"]: each.get("value") for each in container["env"]}
    assert [*variables].index("COPYCAT_ID") < [*variables].index("COPYCAT_TLS")  # or it is not expanded
    ca = Issued("ca")
    for name in of_kubernetes():
        request = requests[mounts[variables["COPYCAT_TLS"].replace("$(COPYCAT_ID)", name)]]
        (uri,) = request["uris"]
        directory = Issued(name, ca, uri=uri, usages=request["usages"]).write_directory(tmp_path / name, [], [ca])
        assert str(Credentials(directory).contexts.principal) == f"member {name!r}"


@pytest.mark.slow
@pytest.mark.skipif(which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_unit_file_passes_systemd_analyze_verify(tmp_path: Path) -> None:
    text = (DEPLOY / "copycat.service").read_text(encoding="utf-8")
    (tmp_path / "copycat.service").write_text(text.replace("/opt/copycat/bin/copycat server", "/bin/true"))
    done = subprocess.run(
        ["systemd-analyze", "verify", str(tmp_path / "copycat.service")],
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_unit_restarts_after_any_signal_and_outlives_a_killed_child() -> None:
    assert (unit()["Restart"], unit()["OOMPolicy"]) == (["always"], ["continue"])


def test_unit_lets_a_loopback_port_ask_which_user_calls() -> None:
    assert "AF_NETLINK" in unit()["RestrictAddressFamilies"][0].split()


def test_unit_starts_after_the_clock_is_set() -> None:
    assert "time-sync.target" in unit()["After"][0].split()


def test_systemd_does_not_restart_after_exit_statuses_of_permanent_failures() -> None:
    (statuses,) = unit()["RestartPreventExitStatus"]
    assert set(map(int, statuses.split())) == {EXIT_WRONG_USAGE, EXIT_STATUS, HALTED_EXIT_STATUS}


@pytest.mark.process
@pytest.mark.long
def test_server_started_from_the_unit_file_notifies_systemd_of_readiness(tmp_path: Path) -> None:
    """The test uses the configuration in the unit file's comment, except for addresses, paths and TLS."""
    settings = unit()
    example = commented("copycat.service", "[server]")
    ports = iter(free_ports(4))
    example = re.sub(r"10\.0\.0\.\d:\d+", lambda _: f"127.0.0.1:{next(ports)}", example)
    (tmp_path / "copycat.toml").write_text(re.sub("tls = .*", "", example))
    (variables,) = settings["Environment"]
    environment = dict(word.split("=", 1) for word in variables.split())
    assert set(environment) <= OWN_VARIABLES
    environment |= {
        "COPYCAT_CONFIG": str(tmp_path / "copycat.toml"),
        "COPYCAT_DATA": str(tmp_path / "data"),
        "COPYCAT_HTTP": f"127.0.0.1:{next(ports)}",
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
        "WATCHDOG_USEC": str(int(settings["WatchdogSec"][0]) * 1_000_000),
    }
    program, *arguments = settings["ExecStart"][0].split()
    assert (Path(program).name, settings["Type"]) == ("copycat", ["notify"])
    with listen(str(tmp_path / "notify")) as listener:
        server = forked.Popen([*COPYCAT, *arguments], env=clean_environment() | environment)
        try:
            assert [listener.recv(100) for _ in range(2)] == [b"READY=1", b"WATCHDOG=1"]
        finally:
            finish(server)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("members", [of_compose, of_kubernetes])
def test_three_members_form_a_cluster_using_their_container_environment_variables(
    members: Callable[[], dict[str, dict[str, str]]], tmp_path: Path
) -> None:
    """The members run on loopback, with temporary directories in place of volumes and secrets."""
    environments = members()
    done = copycat("certificates", "--members", ",".join(environments), "--directory", str(tmp_path / "tls"))
    assert done.returncode == 0, done.stderr
    places = {f"{name}:5001": f"127.0.0.1:{port}" for name, port in zip(environments, free_ports(3), strict=True)}
    places |= {f"{name}.copycat:5001": places[f"{name}:5001"] for name in environments}
    servers, probes = [], []
    try:
        for name, environment in environments.items():
            for here, there in places.items():
                environment["COPYCAT_MEMBERS"] = environment["COPYCAT_MEMBERS"].replace(f"={here}", f"={there}")
            probes.append(f"127.0.0.1:{free_ports(1)[0]}")
            environment["COPYCAT_HTTP"] = probes[-1]
            environment["COPYCAT_DATA"] = environment["COPYCAT_DATA"].replace("/data", str(tmp_path / name))
            if "COPYCAT_TLS" in environment:
                environment["COPYCAT_TLS"] = environment["COPYCAT_TLS"].replace("/tls", str(tmp_path / "tls"))
            with (tmp_path / f"{name}.log").open("wb") as log:
                command = [sys.executable, "-m", *Image().command]
                servers.append(subprocess.Popen(command, env=clean_environment() | environment, stdout=log, stderr=log))
        for probe in probes:
            block_until(lambda: answers(f"http://{probe}/readyz") == 200)  # noqa: B023  # called at once
            assert answers(f"http://{probe}/livez") == 200
    finally:
        for server in servers:
            finish(server)


def test_kubernetes_probes_use_the_served_health_paths_and_port() -> None:
    (container,) = stateful_set()["spec"]["template"]["spec"]["containers"]
    asked = [container[f"{each}Probe"]["httpGet"] for each in ("liveness", "readiness")]
    assert asked == [{"path": "/livez", "port": "http"}, {"path": "/readyz", "port": "http"}]
    (port,) = [each["containerPort"] for each in container["ports"] if each["name"] == "http"]
    assert Image().environment["COPYCAT_HTTP"] == f"[::]:{port}"


@pytest.mark.process
@pytest.mark.long
async def test_new_members_listed_in_copycat_members_setting_join_automatically(tmp_path: Path) -> None:
    """New pods start with the longer list of members, while the existing pods still have the shorter list."""
    async with running(tmp_path, 3, options=("--renew",)) as cluster:
        for name, port in zip("de", free_ports(2), strict=True):
            cluster.members[name] = Member(name, LOOPBACK, port)
        cluster.start("de")

        async def all_vote() -> dict[str, Any] | None:
            members = summary(await cluster.query_statuses())["members"]
            roles = [answer.get("role") for answer in members.values()]
            return members if sorted(map(str, roles)) == [*["follower"] * 4, "leader"] else None

        await cluster.wait_until(all_vote, "five members with a vote")
