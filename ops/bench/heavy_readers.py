#!/usr/bin/env python3
"""What a search through a bucket costs a dashboard: its cached files, and its time.

    ops/setup.sh --s3
    ops/bench/heavy_readers.py target/release/tallymesh [another build ...]

The builds take turns on the same files. S3= and DAYS= are as for `years.py`.
"""
import concurrent.futures
import contextlib
import os
import pathlib
import shutil
import sys
import tempfile
import time

sys.dont_write_bytecode = True
os.environ.setdefault("DAYS", "600")
import years
from history import SMALL, Lake, Node, flights, until
from years import DAYS, ask, day, timed

# Without minutes there are fewer files to upload.
years.SETTINGS = ("retention.minute=30d", "retention.raw=forever", "retention.journeys=0s")
SHARDS, LATENCY_S = 16, 0.5


def start_cold(node, *settings):
    shutil.rmtree(node.data / "history", ignore_errors=True)
    return node.start(*years.SETTINGS, *SMALL, *settings)


def cached_bytes(node):
    return sum(path.stat().st_size for path in (node.data / "history").iterdir())


def dashboard(node):
    return ask(node, DAYS - 40, DAYS - 70)


@timed
def search(node):
    """Finds nothing, and so reads every file of events."""
    return len(node.get("/v1/events", **{"from": day(DAYS), "to": day(40)}, filter="user_id:nobody", timeout_ms=60_000)["data"])


def requests(link, question, node):
    before = link.downloads
    _, result = question(node)
    if isinstance(result, str):
        sys.exit(result)
    return link.downloads - before


def cache_size(node, link):
    with start_cold(node):
        files = requests(link, dashboard, node)
        small = cached_bytes(node)
        scanned = requests(link, search, node)
        large, warm = cached_bytes(node) - small, small * 5 // 2
    print(f"dashboard: {files} files, {small} bytes; scan: {scanned} files, {large} bytes; lake.warm={warm}B", flush=True)
    if large < warm:
        print("the scan is too small to flush the cache: raise EVENTS_A_DAY")
    return warm


def after_a_scan(node, link, warm):
    link.set(latency_s=0)
    with start_cold(node, f"lake.warm={warm}B"):
        first = requests(link, dashboard, node)
        # Uses within ten seconds count as one.
        time.sleep(11)
        second, scan, third = (requests(link, question, node) for question in (dashboard, search, dashboard))
    print(f"{node.program.name}: requests of the dashboard: first {first}, again {second}, AFTER A SCAN of {scan}: {third}", flush=True)


def beside_a_search(node, link):
    with start_cold(node), concurrent.futures.ThreadPoolExecutor(1) as pool:
        link.set(latency_s=LATENCY_S)
        alone, _ = ask(node, DAYS - 140, DAYS - 170)
        link.set(latency_s=LATENCY_S)
        searching = pool.submit(search, node)
        # After eight files, each shard asks for eight at once.
        until("the search reads ahead", lambda: link.downloads > 9 * SHARDS or searching.done(), 60, 0.01)
        beside, result = dashboard(node)
        took, found = searching.result()
    print(f"{node.program.name}: a cold month alone {alone:.0f} ms, BESIDE A SEARCH {beside:.0f} ms ({result}); the search {took:.0f} ms ({found})", flush=True)


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-readers-", dir=".") as name:
        directory = pathlib.Path(name).resolve()
        with contextlib.closing(Lake("s3", directory, os.environ.get("S3"))) as direct:
            link = years.Link(direct.bucket, flights.free_port())
            lake = Lake("s3", directory, link.url)
            nodes = [Node(pathlib.Path(program).resolve(), directory, lake) for program in sys.argv[1:]]
            years.fill(nodes[0])
            warm = cache_size(nodes[0], link)
            for node in nodes:
                after_a_scan(node, link, warm)
            for node in nodes * 2:
                beside_a_search(node, link)


if __name__ == "__main__":
    main()
