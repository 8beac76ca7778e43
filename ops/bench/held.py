#!/usr/bin/env python3
"""What queries hold in memory and on the disk while they read far more files than the cache has room for.

    ops/setup.sh --duckdb
    S3=http://127.0.0.1:8333 ~/.cache/tallymesh-duckdb/bin/python ops/bench/held.py target/release/tallymesh [another build ...]

The builds take turns on the same files, each question on a new process with an empty cache.
The node has two shards, which are as large as sixteen would be with eight times as many events (EVENTS=12000000).
"""
import concurrent.futures
import contextlib
import hashlib
import json
import os
import pathlib
import shutil
import sys
import tempfile
import time
import urllib.error

from history import SMALL, Lake, Node, leave, sent, until

EVENTS = int(os.environ.get("EVENTS", 12_000_000))
SETTINGS = ("cluster.shards=2", "retention.journeys=0s")
CACHES = {
    "a cache of 64 MiB": ("lake.warm=64MiB",),
    # The cache leaves three times this much of the disk free.
    "no room for a cache": (f"disk.readonly_below={shutil.disk_usage('.').free * 2 // 5}B", "disk.readonly_below_percent=50"),
}
FUNNEL = {"steps": "page_view,button_click", "window": "1h", "group_by": "referrer"}
# The path, its parameters, and how many clients ask at once.
QUESTIONS = {
    "users by minute": ("/v1/query", {"metric": "page_view", "agg": "users", "step": "1m"}, 1),
    "by a property": ("/v1/query", {"metric": "*", "group_by": "referrer"}, 1),
    "the same, eight at once": ("/v1/query", {"metric": "*", "group_by": "referrer"}, 8),
    "a funnel by a property": ("/v1/funnel", FUNNEL, 1),
}


def memory_mib(pid):
    lines = pathlib.Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def deleted_mib(pid):
    """The size of the files that have left the cache, but still take disk space because they are mapped."""
    sizes = {}
    for line in pathlib.Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith(".parquet (deleted)"):
            addresses, _, _, _, inode, *_ = line.split()
            start, end = (int(address, 16) for address in addresses.split("-"))
            sizes[inode] = end - start
    return sum(sizes.values()) / 2**20


def ask(node, path, question):
    """Returns a digest of the answer, by which builds can be compared, or the error."""
    try:
        answer = node.get(path, **question)
    except urllib.error.HTTPError as error:
        return json.load(error)["detail"][:60]
    return hashlib.sha256(json.dumps(answer["data"]).encode()).hexdigest()[:8]


def measure(node, pid, path, question, clients):
    before, began, memory, deleted = memory_mib(pid), time.monotonic(), 0, 0
    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        answers = [pool.submit(ask, node, path, question) for _ in range(clients)]
        while concurrent.futures.wait(answers, timeout=0.02).not_done:
            memory, deleted = max(memory, memory_mib(pid) - before), max(deleted, deleted_mib(pid))
    took = time.monotonic() - began
    results = ", ".join(sorted({answer.result() for answer in answers}))
    return f"{took:5.1f} s, memory +{memory:4.0f} MiB, disk beyond the cache {deleted:4.0f} MiB ({deleted_mib(pid):.0f} afterwards); {results}"


def main(programs, directory, lake):
    node = Node(programs[0], directory, lake)
    with node.start(*SETTINGS, "windows.lateness=1s"):
        sent(node.program, node, EVENTS)
        until("every window is sealed", lambda: node.gauge("tallymesh_shard_open_rows") == 0)
    with node.start(*SETTINGS, *SMALL):
        leave(node)
        print(node.tell("lake", "status"))
    now_ms = int(time.time()) // 3_600 * 3_600_000
    shared = {"from": now_ms - 24 * 3_600_000, "to": now_ms - 2 * 3_600_000, "timeout_ms": 120_000, "cache": "off"}
    for cache, settings in CACHES.items():
        for name, (path, question, clients) in QUESTIONS.items():
            print(f"{cache}: {name}")
            for node.program in programs:
                shutil.rmtree(node.data / "history", ignore_errors=True)
                with node.start(*SETTINGS, *settings, "logs.level=error") as server:
                    print(f"  {node.program.name:12}", measure(node, server.process.pid, path, shared | question, clients), flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-held-", dir=".") as place:
        place = pathlib.Path(place).resolve()
        with contextlib.closing(Lake("s3", place, os.environ.get("S3"))) as bucket:
            main([pathlib.Path(word).resolve() for word in sys.argv[1:]], place, bucket)
