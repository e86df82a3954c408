"""Filters that derive settings from the inventory."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

UNPRIVILEGED_PORT_MIN = 1024


def node_names(hosts: list[str], hostvars: Mapping[str, Mapping[str, Any]]) -> list[str]:
    return [str(hostvars[host].get("mesh_name", host.partition(".")[0])) for host in hosts]


def addresses(hosts: list[str], hostvars: Mapping[str, Mapping[str, Any]]) -> list[str]:
    return [str(hostvars[host].get("mesh_host", host)) for host in hosts]


def has_low_port(settings: Any, key: str = "") -> bool:
    """Whether a key such as `listen` or `websocket_listen` has a port that needs a capability."""
    if isinstance(settings, Mapping):
        return any(has_low_port(value, str(name)) for name, value in settings.items())
    if isinstance(settings, list):
        return any(has_low_port(value, key) for value in settings)
    port = re.search(r":(\d+)(-\d+)?$", str(settings)) if key.endswith("listen") else None
    return port is not None and 0 < int(port[1]) < UNPRIVILEGED_PORT_MIN


class FilterModule:
    def filters(self) -> dict[str, Callable[..., Any]]:
        return {"mesh_node_names": node_names, "mesh_addresses": addresses, "mesh_has_low_port": has_low_port}
