"""The record of a run: its clients, and the faults that may explain their failures."""

import threading
import time
from collections import Counter
from contextlib import contextmanager
from time import monotonic

from programs import until
from verdict import Fault, judge_attempt


class Soak:
    def __init__(self, fleet):
        self.began, self.began_utc = monotonic(), time.time()
        self.fleet = fleet
        self.clients = []
        self.faults = []
        self.has_traffic = threading.Event()

    def clock(self, moment):
        """Returns a time as the logs of the nodes show it."""
        return time.strftime("%T", time.gmtime(self.began_utc + moment - self.began))

    def add_clients(self, clients):
        for client in clients:
            self.clients.append(client)
            threading.Thread(target=client.run, args=(self.has_traffic,), daemon=True).start()

    @contextmanager
    def fault(self, name, *victims, **kind):
        """Records a fault, which lasts until the block has ended and all clients work again."""
        fault = Fault(name, set(victims), monotonic(), **kind)
        print(self.clock(fault.began), name)
        self.faults.append(fault)
        yield fault
        self.fleet.until_connected()
        missing = {victim for it in self.faults if it is not fault and it.ended > monotonic() for victim in it.victims}
        since, waiting = monotonic(), [client for client in self.clients if not client.needs & missing]

        def all_work():
            waiting[:] = [client for client in waiting if not client.has_succeeded_since(since)]
            return not waiting

        until(lambda: f"these work: {[(client.name, client.attempts[-1:]) for client in waiting]}", all_work)
        fault.ended = monotonic()

    def judge_attempts(self):
        """Prints the failures by their cause, and returns complaints."""
        complaints, causes = [], Counter()
        for client in self.clients:
            for attempt in client.attempts:
                cause, complaint = judge_attempt(client, attempt, self.faults)
                if cause:
                    kind = "needed what was missing" if cause.victims & client.needs else "were under way"
                    causes[cause.name, kind] += 1
                if complaint:
                    complaints.append(f"{self.clock(attempt.began)} to {self.clock(attempt.ended)}: {client.name} {complaint}")
        for (name, kind), count in causes.items():
            print(f"{name}: {count} failed attempts {kind}")
        print(f"{sum(len(client.attempts) for client in self.clients)} attempts in {monotonic() - self.began:.0f} s")
        return sorted(complaints)
