"""Applies each new configuration, one worker at a time."""

import queue
import sys

from kazoo.client import KazooClient

hosts, name = sys.argv[1:]
zk = KazooClient(hosts=hosts)
zk.start()
zk.create(f"/app/workers/{name}", ephemeral=True, makepath=True)
lock = zk.Lock("/app/restart", name)
configurations = queue.Queue()


@zk.DataWatch("/app/config")
def changed(data, stat):
    if data is not None:
        configurations.put(data.decode())


while (configuration := configurations.get()) != "stop":
    with lock:
        print("applying", configuration, flush=True)
zk.stop()
zk.close()
