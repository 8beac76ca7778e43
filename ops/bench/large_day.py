#!/usr/bin/env python3
"""What the export to ClickHouse and the audit of it hold in memory when one shard has millions of windows in a day.

    ops/setup.sh --clickhouse; ops/setup.sh --duckdb
    S3=http://127.0.0.1:8333 ~/.cache/tallymesh-duckdb/bin/python ops/bench/large_day.py target/release/tallymesh [another build ...]

The builds take turns on the same files. The node has one shard, exports minutes, and has no room for a cache.
EVENTS sets the size of the day, and SECONDS_MAX limits an export.
"""
import concurrent.futures
import contextlib
import os
import pathlib
import subprocess
import sys
import tempfile
import time

from held import CACHES, memory_mib
from history import SMALL, ClickHouse, Lake, Node, flights, leave, sent, until
from years import Link

EVENTS = int(os.environ.get("EVENTS", 3_000_000))
SECONDS_MAX = int(os.environ.get("SECONDS_MAX", 600))
SETTINGS = ("cluster.shards=1", "retention.journeys=0s", "retention.raw=0s")
MINUTES = "FROM analytics.rollups_1m FINAL"


def export(node, database):
    until("the export has begun", lambda: node.gauge("tallymesh_clickhouse_rows_total") > 0, SECONDS_MAX)
    exported = f"SELECT sum(events) {MINUTES} WHERE kind = 'event'"
    until("ClickHouse has every event", lambda: int(database.ask(exported)) == EVENTS, SECONDS_MAX, pause_s=3)
    until("nothing is pending", lambda: node.gauge("tallymesh_clickhouse_pending_changes") == 0, SECONDS_MAX)
    return database.ask(f"SELECT count(), round(sum(value_sum)), sum(finalizeAggregation(users)) {MINUTES}").split()


def audit(node, _database):
    run = subprocess.run([node.program, "audit", "--url", node.url, "-o", "json"], capture_output=True)
    return f"exit code {run.returncode}"


def audit_of_a_loss(node, database):
    database.ask("DELETE FROM analytics.rollups_1m WHERE (time, key) IN (SELECT time, key FROM analytics.rollups_1m ORDER BY time, key LIMIT 1)")
    return audit(node, database)


def measure(job, node, database, server, link):
    link.set(latency_s=0)
    began, cpu_s, peak = time.monotonic(), server.cpu_s(), 0
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        result = pool.submit(job, node, database)
        while concurrent.futures.wait([result], timeout=0.05).not_done:
            peak = max(peak, memory_mib(server.process.pid))
    took, cpu_s = time.monotonic() - began, server.cpu_s() - cpu_s
    return f"{took:4.0f} s, {cpu_s:4.0f} s of CPU, at most {peak:4.0f} MiB, {link.downloads:4} downloads; {result.result()}"


def main(programs, directory, lake, link):
    node = Node(programs[0], directory, lake)
    with node.start(*SETTINGS, "windows.lateness=1s"):
        sent(node.program, node, EVENTS)
        until("every window is sealed", lambda: node.gauge("tallymesh_shard_open_rows") == 0)
    with node.start(*SETTINGS, *SMALL):
        leave(node)
        print(node.tell("lake", "status"))
    for node.program in programs:
        with tempfile.TemporaryDirectory(dir=directory) as place, ClickHouse(pathlib.Path(place)) as database:
            exporting = (f"clickhouse.url={database.url.split('/?')[0]}", "clickhouse.minutes=true", "clickhouse.open_every=1s")
            with node.start(*SETTINGS, *CACHES["no room for a cache"], *exporting, "logs.level=error") as server:
                for job in (export, audit, audit_of_a_loss):
                    print(f"{job.__name__:16}{node.program.name:12}", measure(job, node, database, server, link), flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2 or "S3" not in os.environ:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-large-day-", dir=".") as place:
        place, proxy = pathlib.Path(place).resolve(), Link(os.environ["S3"], flights.free_port())
        with contextlib.closing(Lake("s3", place, proxy.url)) as bucket:
            main([pathlib.Path(word).resolve() for word in sys.argv[1:]], place, bucket, proxy)
