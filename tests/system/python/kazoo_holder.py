"""Holds a lock as kazoo's documentation says to: until the session is lost.

Connects to the hosts in the first argument, acquires the lock at the path on the first line of
standard input, and answers that line and each later one with `held`, `suspended` or `lost`.
"""

import logging
import sys
import threading

from kazoo.client import KazooClient, KazooState

logging.disable(logging.WARNING)
zk = KazooClient(sys.argv[1], timeout=120, connection_retry={"max_tries": -1, "max_delay": 0.2})
lost = threading.Event()
zk.add_listener(lambda state: lost.set() if state == KazooState.LOST else None)
zk.start()
print("connected", flush=True)
zk.Lock(input()).acquire()
print("held", flush=True)
for _ in sys.stdin:
    state = "held" if zk.state == KazooState.CONNECTED else "suspended"
    print("lost" if lost.is_set() else state, flush=True)
