"""Publishes one claim through the CSI driver, with the namespaces and options of the Helm chart.

Each host stands for a Kubernetes node. This module makes the calls of the kubelet.
"""

import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

from launcher.processes import Failure, run, start, wait_for

from .cluster import Mount, contained

CHART = Path(__file__).resolve().parents[2] / "packaging/helm/heliofs"
MULTI_NODE_MULTI_WRITER = 5


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(fields: dict[int, int | str | bytes]) -> bytes:
    """A protocol buffer, from its values by their field numbers in csi.proto."""
    message = b""
    for number, value in fields.items():
        if isinstance(value, int):
            message += varint(number << 3) + varint(value)
        else:
            data = value.encode() if isinstance(value, str) else value
            message += varint(number << 3 | 2) + varint(len(data)) + data
    return message


def call(socket: str, method: str, request: bytes) -> None:
    """Makes a gRPC call, and repeats it while the driver starts."""
    command = ["curl", "--silent", "--show-error", "--http2-prior-knowledge", "--dump-header", "-"]
    command += ["--unix-socket", socket, "--header", "content-type: application/grpc"]
    command += ["--data-binary", "@-", f"http://localhost/csi.v1.{method}"]
    frame = b"\0" + len(request).to_bytes(4, "big") + request

    def attempt() -> bool:
        done = subprocess.run(command, input=frame, capture_output=True, check=False)
        if b"grpc-status: 0" not in done.stdout:
            raise Failure(f"{method} failed: {done.stdout + done.stderr!r}")
        return True

    wait_for(method, attempt, despite=("curl: (7)", "grpc-status: 14"))


def has_own_pids(component: str) -> bool:
    templates = (CHART / "templates/csi-node.yaml").read_text().split("\n---\n")
    (template,) = (it for it in templates if f"[heliofs, csi, {component}]" in it)
    return not re.search(r"^ +hostPID: true$", template, re.MULTILINE)


def publish(program: str, url: str, host: str, flags: Sequence[str]) -> Mount:
    state, secret = os.path.abspath(f"{host}/state"), Path(f"{host}/secret")
    secret.mkdir(parents=True)
    run("mount", "--bind", "--make-shared", host, host)
    (secret / "meta").write_text(url)
    (secret / "token").write_text(Path(os.environ["HELIOFS_TOKEN_FILE"]).read_text())
    if passphrase := os.environ.get("HELIOFS_PASSPHRASE"):
        (secret / "passphrase").write_text(passphrase)
    defaults = re.findall(r"mountOptions: \[(.+)]", (CHART / "values.yaml").read_text())[0]
    options = ",".join([*defaults.split(", "), *(it.removeprefix("--") for it in flags)])

    def pod(component: str, *arguments: str) -> "subprocess.Popen[bytes]":
        command = [program, "csi", component, f"--state-dir={state}", *arguments]
        return start(host, *contained(command, has_own_pids(component)))

    credentials, socket = f"--credentials-dir={secret}", f"{host}/controller.sock"
    mounter = pod("mounter", f"--cache-dir={os.path.abspath(host)}/cache")
    pod("node", f"--node-id={host}", credentials)
    start(host, program, "csi", "controller", f"--socket={socket}", credentials)

    capability = encode({2: encode({2: options}), 3: encode({1: MULTI_NODE_MULTI_WRITER})})
    capacity, parameter = encode({1: 1 << 40}), encode({1: "volume", 2: "vol"})
    request = encode({1: "claim", 2: capacity, 3: capability, 4: parameter})
    call(socket, "Controller/CreateVolume", request)
    target = os.path.abspath(f"{host}/mnt")
    request = encode({1: "vol/kubernetes/claim/data", 4: target, 5: capability})
    call(f"{state}/csi.sock", "Node/NodePublishVolume", request)
    (name,) = os.listdir(f"{state}/mounts")
    return Mount(program, host, f"{state}/mounts/{name}", mounter)
