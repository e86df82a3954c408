"""A rollout by generation and its rollback, as in "Canaries and generations" of docs/operate/upgrading.md."""

import json

import network
from configs import AGENTS, EXTRA_PROXIES, PROXIES
from programs import run, until


def roll_out(soak, binary):
    """Moves the agents to the extra proxies and back, so that the fleet ends with the members that it had."""
    fleet = soak.fleet
    with soak.fault("generation 1 starts beside generation 0"):
        for name in EXTRA_PROXIES:
            fleet.binaries[name] = binary
            fleet.generations[name] = 1
            fleet.start_process(name)
        until_agents_move(fleet)

    # One at a time, because the forwards know only the addresses of these proxies.
    for name in PROXIES:
        with soak.fault(f"{name} drains, and returns in generation 2", name, is_graceful=True):
            fleet.generations[name] = 2
            fleet.switch(name, binary)
    with soak.fault("the agents move to generation 2"):
        until_agents_move(fleet)

    for name in EXTRA_PROXIES:
        with soak.fault(f"{name} of generation 1 drains"):
            fleet.stop(name)
    for proxy in PROXIES:
        forget_extra_proxies(fleet, proxy)


def until_agents_move(fleet):
    """Waits until the agents have left the older proxies. These still serve, so only the generation can be the cause."""
    fleet.until_connected()
    newest = fleet.newest_proxies()
    for agent in AGENTS:
        until(
            lambda agent=agent: f"{agent} moves from {fleet.proxies_of(agent)} to {newest}",
            lambda agent=agent: fleet.proxies_of(agent) <= newest,
        )


def forget_extra_proxies(fleet, proxy):
    """Otherwise the proxy would expect their return for the rest of the run."""

    def stopped_peers():
        peers = json.loads(fleet.admin(proxy, "/api/v1/peers") or "[]")
        return {peer["name"] for peer in peers if peer["state"] in ("left", "down")}

    until(f"{proxy} notices that {EXTRA_PROXIES} have stopped", lambda: stopped_peers() == set(EXTRA_PROXIES))
    forget = ["peers", "forget", *EXTRA_PROXIES, "--admin", f"127.0.0.1:{fleet.admin_ports[proxy]}"]
    run(*network.on(proxy), fleet.binaries[proxy], *forget)
