"""Hosts, paths and applications that fail, and the return of traffic to its zone afterwards."""

import itertools
import signal
import time
from contextlib import ExitStack
from functools import partial

import network
import traffic
from configs import AGENTS, PROXIES
from programs import until

# Longer than quic.idle_timeout, and than a stream waits for a new path.
OUTAGE_S = 30
HUNG_REQUESTS = 300
NEAR_REQUESTS = 10


def kill_host(soak, host):
    with soak.fault(f"{host} dies", host, cuts={host}):
        soak.fleet.power_off(host)
        time.sleep(OUTAGE_S)
        soak.fleet.power_on(host)


def kill_proxy(soak, survivor):
    """Kills the proxy that carries the resumable streams, unless that is `survivor`."""
    proxy = min(soak.fleet.proxies_of("db"))
    if proxy == survivor:
        kill_host(soak, min(set(PROXIES) - {survivor}))
        return
    resumptions = partial(soak.fleet.metric, "db", 'mesh_agent_resumptions_total{result="ok"}')
    before = resumptions()
    kill_host(soak, proxy)
    if resumptions() == before:
        raise RuntimeError(f"no stream resumed when {proxy} died")


def fail_one_direction(soak, agent, is_towards_agent):
    """The agent has another proxy, or can connect to one, so nothing is missing."""
    proxy = min(soak.fleet.proxies_of(agent))
    path = (proxy, agent) if is_towards_agent else (agent, proxy)
    with soak.fault("{} cannot send to {}".format(*path), cuts={agent}), network.dropping(*path):
        time.sleep(OUTAGE_S)


def hang_application(soak, seconds=OUTAGE_S):
    application = soak.fleet.applications["web-1", "fragile"]
    with soak.fault("an application hangs", "the fragile site"), ExitStack() as connections:
        application.send_signal(signal.SIGSTOP)
        for _, proxy in zip(range(HUNG_REQUESTS), itertools.cycle(PROXIES)):
            connection = connections.enter_context(traffic.connect(proxy, 80))
            connection.sendall(b"GET /small HTTP/1.1\r\nHost: fragile.test\r\n\r\n")
        time.sleep(seconds)
        application.send_signal(signal.SIGCONT)


def check_zones(soak):
    """Waits until the agents have returned to their zones, and each proxy prefers the agent of its own."""
    for agent, count in AGENTS.items():
        zones = [True, False][:count]
        until(
            lambda agent=agent: f"{agent} leaves {soak.fleet.proxies_of(agent)}",
            lambda agent=agent, zones=zones: (
                {network.share_zone(agent, proxy) for proxy in soak.fleet.proxies_of(agent)} == set(zones)
            ),
        )
    for proxy in PROXIES:
        hosts = {traffic.request(proxy, "near.test", "GET", "/host").decode() for _ in range(NEAR_REQUESTS)}
        if not all(network.share_zone(proxy, host) for host in hosts):
            raise RuntimeError(f"{proxy} sends requests for a near site to {hosts}")
