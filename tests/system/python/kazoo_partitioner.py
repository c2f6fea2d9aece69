"""Runs a group of kazoo SetPartitioners: kazoo_partitioner.py HOSTS PARTITIONS MEMBERS.

The group starts, one more member joins, and that member leaves. After each step has settled, this
prints how many partitions were acquired and how many changed owners, and waits for a line.
"""

import sys
import threading

from kazoo.client import KazooClient

hosts, partitions, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
names = [f"p{n:03}" for n in range(partitions)]
clients = [KazooClient(hosts=hosts, timeout=120) for _ in range(count + 1)]
for client in clients:
    client.start()
changed = threading.Event()
members, owners = {}, {}


def join(index):
    # The default time boundary is 30 s.
    members[index] = clients[index].SetPartitioner(
        "/kazoo", names, identifier=f"m{index}", time_boundary=1, state_change_event=changed
    )


def settle():
    """Releases sets when asked to, until every member has acquired a new one."""
    released = {index for index, member in members.items() if not member.acquired}
    released |= set(members) - set(owners.values())
    while True:
        changed.clear()
        for index, member in members.items():
            assert not member.failed
            if member.release:
                released.add(index)
                member.release_set()
        if released == set(members) and all(member.acquired for member in members.values()):
            break
        changed.wait()
    current = {name: index for index, member in members.items() for name in member}
    moved = sum(owners.get(name) != index for name, index in current.items())
    owners.update(current)
    print(len(current), moved, flush=True)
    input()


for index in range(count):
    join(index)
settle()
join(count)
settle()
members.pop(count).finish()
settle()
