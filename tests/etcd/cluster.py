"""Real servers that answer clients of etcd."""

import asyncio
import json
import socket
import ssl
from collections.abc import Sequence
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded, TrailersReceived

from copycat.testing.processes import LOOPBACK, free_ports
from tests.support.process_cluster import ProcessCluster


class EtcdCluster(ProcessCluster):
    """ports: where each member answers clients of etcd."""

    def __init__(self, directory: Path, size: int = 3, **more: Sequence[str]) -> None:
        super().__init__(directory, size, **more)
        self.ports = dict(zip(self.members, free_ports(size), strict=True))

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--etcd", f"{LOOPBACK}:{self.ports[name]}"]

    async def wait_for_gateways(self) -> None:
        """Until every member answers clients of etcd."""

        async def all_answer() -> dict[str, Any] | None:
            try:
                statuses = [
                    (await asyncio.to_thread(post, port, "kv/range", key="YQ=="))[0] for port in self.ports.values()
                ]
            except OSError:
                return None
            return {} if statuses == [200] * len(statuses) else None

        await self.wait_until(all_answer, "all gateways")


def post(port: int, path: str, **fields: Any) -> tuple[int, Any]:
    """The status and the answer of one call, whoever serves at `port` of this host."""
    link = HTTPConnection(LOOPBACK, port, timeout=150)
    try:
        link.request("POST", f"/v3/{path}", json.dumps(fields))
        response = link.getresponse()
        return response.status, json.loads(response.read())
    finally:
        link.close()


def health(port: int, tls: ssl.SSLContext | None = None) -> bytes:
    """What a server at `port` of this host answers by gRPC when it is asked how it is."""
    return call(port, "grpc.health.v1.Health/Check", b"", tls)[1]


def call(port: int, method: str, message: bytes, tls: ssl.SSLContext | None = None) -> tuple[int, bytes]:
    """The status and the answer of one call by gRPC; if it is refused, why."""
    h2, status, answer = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8")), 0, b""
    with socket.create_connection((LOOPBACK, port), timeout=150) as plain:
        link = plain
        if tls is not None:
            tls.set_alpn_protocols(["h2"])
            link = tls.wrap_socket(plain, server_hostname=LOOPBACK)
            assert link.selected_alpn_protocol() == "h2"  # type: ignore[attr-defined]  # it speaks TLS
        h2.initiate_connection()
        request = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": LOOPBACK,
            ":path": f"/{method}",
        }
        h2.send_headers(1, [*request.items(), ("content-type", "application/grpc")])
        h2.send_data(1, bytes(1) + len(message).to_bytes(4, "big") + message, end_stream=True)
        while True:
            link.sendall(h2.data_to_send())
            for event in h2.receive_data(link.recv(65_536)):
                if isinstance(event, DataReceived):
                    answer += event.data
                elif isinstance(event, ResponseReceived | TrailersReceived):
                    told = dict(event.headers)
                    status = int(told.get("grpc-status", status))
                    answer += bytes(5 if status else 0) + unquote(told.get("grpc-message", "")).encode()
                elif isinstance(event, StreamEnded):
                    link.close()
                    return status, answer[5:]
