"""Judges the recorded attempts against the faults that the test has caused."""

import math
from dataclasses import dataclass, field

from traffic import Admitted, Corrupted

# After a host or a path has failed, the nodes may send new requests towards it for this long, until they notice.
DETECTION_S = 4
# The growth that does not count as a leak, because an allocator keeps some of its peak.
MEMORY_FACTOR_MAX = 1.25
MEMORY_SLACK_KIB = 2048


@dataclass
class Fault:
    name: str
    # What is missing during the fault, in the terms of `Client.needs`.
    victims: set[str]
    began: float
    ended: float = math.inf
    # It also cuts the attempts that are under way through these hosts, although their clients have other paths.
    cuts: set[str] = field(default_factory=set)
    # Whether the attempts that are under way must complete.
    is_graceful: bool = False
    # The time from the end of a right, as the nodes have confirmed it, until the test begins to restore it.
    forbidden: tuple[float, float] | None = None

    def explains(self, client, attempt):
        if attempt.ended < self.began or attempt.began > self.ended:
            return False
        if self.victims & client.needs:
            return not self.is_graceful or attempt.began > self.began
        is_under_way = attempt.began < self.began + DETECTION_S and client.may_use(self.cuts)
        return is_under_way and not client.is_resumable

    def forbids(self, client, attempt):
        start, end = self.forbidden or (0, 0)
        is_affected = bool(self.victims & client.needs) and not client.expects_refusal
        return is_affected and start < attempt.began and attempt.ended < end


def judge_attempt(client, attempt, faults):
    """Returns the fault that explains a failure, and a complaint. Each can be None."""
    if isinstance(attempt.error, Corrupted):
        return None, f"corrupted: {attempt.error}"
    if isinstance(attempt.error, Admitted):
        return None, f"was admitted: {attempt.error}"
    if not attempt.error:
        removed = [fault.name for fault in faults if fault.forbids(client, attempt)]
        return None, f"succeeded although {removed[0]}" if removed else None
    causes = [fault for fault in faults if fault.explains(client, attempt)]
    if not causes:
        return None, f"failed without a known cause: {attempt.error!r}"
    return max(causes, key=lambda fault: bool(fault.victims & client.needs)), None


def growth(before, after):
    """Returns a complaint for each process that has more memory or descriptors than before."""
    complaints = []
    for name, (memory_kib, descriptors) in after.items():
        memory_before_kib, descriptors_before = before[name]
        if memory_kib > memory_before_kib * MEMORY_FACTOR_MAX + MEMORY_SLACK_KIB:
            complaints.append(f"{name} grew from {memory_before_kib} to {memory_kib} KiB")
        if descriptors > descriptors_before:
            complaints.append(f"{name} has {descriptors} descriptors instead of {descriptors_before}")
    return complaints
