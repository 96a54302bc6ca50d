"""A network address: a host and a port."""

import ipaddress
from functools import lru_cache

from copycat.errors import ConfigurationError
from copycat.util.data_struct import DataStruct

PORT_MAX = 65_535


class Address(DataStruct, frozen=True, order=True):
    """The host and port at which a server listens.

    Attributes:
        host: A host name, or an IP address without brackets.
        port: A port from 0 to 65535. Port 0 means any free port, and is meaningful only for listening.

    Raises:
        ConfigurationError: If the host is empty or contains spaces or brackets, or the port is out of range.
    """

    host: str
    port: int

    def __post_init__(self) -> None:
        if not self.host or any(letter.isspace() or letter in "[]/@" for letter in self.host):
            # Keep this text: a state machine that uses `Member` may return or store it.
            raise ConfigurationError(f"{self.host!r} is not a host; an address reads host:port or [::1]:port")
        if type(self.port) is not int or not 0 <= self.port <= PORT_MAX:
            raise ConfigurationError(f"port {self.port!r} of {self.host} is not an integer from 0 to {PORT_MAX}")

    @classmethod
    def parse(cls, text: str) -> "Address":
        """Parse `host:port`. An IPv6 host needs brackets, as in `[::1]:5001`.

        Raises:
            ConfigurationError: If the text is malformed.
        """
        host, colon, port = text.strip().rpartition(":")
        if not colon or not host:
            raise ConfigurationError(f"address {text!r} has no port; write host:port, such as localhost:5001")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise ConfigurationError(f"address {text!r}: an IPv6 host goes in brackets, such as [::1]:5001")
        if not (port.isascii() and port.isdigit()) or len(port) > 5:
            raise ConfigurationError(f"address {text!r}: port {port!r} is not an integer from 0 to {PORT_MAX}")
        return cls(host, int(port))

    @property
    def is_numeric(self) -> bool:
        """Whether the host is an IP address, which needs no DNS lookup."""
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            return False
        return True

    @property
    def is_loopback(self) -> bool:
        """Whether the address is reachable only from the local host.

        Any name other than `localhost` counts as publicly reachable. Names are not resolved, because a DNS record that
        changes later must not expose a port.
        """
        return is_loopback(self.host)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@lru_cache(maxsize=1024)  # servers call this for every request
def is_loopback(host: str) -> bool:
    """Return whether `host` is `localhost` or a loopback IP address."""
    if host.lower().rstrip(".") == "localhost":
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)  # how a dual-stack socket reports an IPv4 peer
    return (mapped or address).is_loopback
