#!/usr/bin/env python3
"""Queries of seven years in a bucket that is as far away and as unreliable as a real one.

    ops/setup.sh --s3
    ops/bench/years.py target/release/tallymesh [another build ...]

The builds take turns on the same files. S3=http://127.0.0.1:8333 names a server; without it moto is
started, whose own slowness then shows in the figures.
"""
import asyncio
import concurrent.futures
import contextlib
import itertools
import json
import os
import pathlib
import statistics
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse

from history import SMALL, Lake, Node, flights, leave, until, zipf_events

DAYS, EVENTS_A_DAY = 2_500, 400
SETTINGS = ("retention.minute=7y", "retention.raw=0s", "retention.journeys=0s")
# What S3 takes until the first byte, from within its region.
LATENCY_S = 0.03
SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"


class Link:
    """A proxy in front of an S3 server, which counts and disturbs downloads of Parquet files."""

    def __init__(self, server, port):
        self.server, self.url = urllib.parse.urlsplit(server), f"http://127.0.0.1:{port}"
        self.set(latency_s=0)
        loop = asyncio.new_event_loop()
        loop.run_until_complete(asyncio.start_server(self.connect, "127.0.0.1", port))
        threading.Thread(target=loop.run_forever, daemon=True).start()

    def set(self, latency_s=LATENCY_S, unanswered=None, cut_short=None, a_second=None):
        """`unanswered` and `cut_short` are the number of a download; `a_second` limits requests."""
        self.latency_s, self.unanswered, self.cut_short, self.a_second = latency_s, unanswered, cut_short, a_second
        self.downloads, self.free_at = 0, 0

    def is_over_limit(self):
        if not self.a_second:
            return False
        now = time.monotonic()
        if self.free_at > now + 0.25:
            return True
        self.free_at = max(self.free_at, now) + 1 / self.a_second
        return False

    async def connect(self, from_node, to_node):
        from_server, to_server = await asyncio.open_connection(self.server.hostname, self.server.port)
        bytes_left = sys.maxsize

        async def requests():
            nonlocal bytes_left
            while data := await from_node.read(1 << 16):
                if data.startswith(b"GET ") and b".parquet HTTP" in data:
                    self.downloads += 1
                    bytes_left = {self.unanswered: 0, self.cut_short: 2_000}.get(self.downloads, sys.maxsize)
                    await asyncio.sleep(self.latency_s)
                    if self.is_over_limit():
                        to_node.write(b"HTTP/1.1 503 Slow Down\r\nContent-Length: %d\r\n\r\n%s" % (len(SLOW_DOWN), SLOW_DOWN))
                        continue
                to_server.write(data)

        async def answers():
            nonlocal bytes_left
            while data := await from_server.read(1 << 16):
                to_node.write(data[:bytes_left])
                bytes_left = max(bytes_left - len(data), 0)

        async def forward(direction, to):
            with contextlib.suppress(OSError), contextlib.closing(to):
                await direction

        await asyncio.gather(forward(requests(), to_server), forward(answers(), to_node))


def fill(node):
    path, today = node.data.with_name("events.ndjson"), int(time.time()) // 86_400
    with open(path, "w") as out:
        for day in range(today - DAYS, today):
            out.writelines(json.dumps(event) + "\n" for event in zipf_events(EVENTS_A_DAY, day, seed=day))
    with node.start(*SETTINGS, "windows.lateness=1s"):
        node.tell("seed", "--file", path)
        until("every window is sealed", lambda: node.gauge("tallymesh_shard_open_rows") == 0)
    with node.start(*SETTINGS, *SMALL):
        leave(node)


def ask(node, days=DAYS, skipped=40, **question):
    """Returns the milliseconds that a query took, and the sum of its values or its error."""
    day = lambda ago: time.strftime("%Y-%m-%d", time.gmtime(time.time() - ago * 86_400))
    question = {"metric": "event_name_1", "from": day(days), "to": day(skipped), "step": "1d", "cache": "off", **question}
    began = time.monotonic()
    try:
        answer = node.get("/v1/query", **question)
        assert answer["receipt"]["complete"], answer["receipt"]
        result = sum(value or 0 for row in answer["data"] for value in row["values"].values())
    except urllib.error.HTTPError as error:
        result = error.read().decode()
    return (time.monotonic() - began) * 1e3, result


def again(node, **question):
    return statistics.median_low([ask(node, **question) for _ in range(8)][1:])


def together(node):
    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        times, results = zip(*pool.map(lambda agg: ask(node, 400, agg=agg), ("count", "events", "users", "sessions", "sum", "p95")))
    return max(times), results


def beside(node):
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        pool.submit(ask, node, skipped=200)
        time.sleep(0.3)
        return ask(node, 130, 100)


def a_year(node):
    return ask(node, 400)


CASES = {
    "seven years by day": (ask, {}),
    "the same again": (again, {}),
    "by days of Kathmandu": (lambda node: ask(node, tz="Asia/Kathmandu"), {}),
    "by days of Kathmandu, again": (lambda node: again(node, tz="Asia/Kathmandu"), {}),
    "six panels of one year": (together, {}),
    "a month, beside seven years": (beside, {}),
    "a year, one request unanswered": (a_year, {"unanswered": 20}),
    "a year, one answer stops halfway": (a_year, {"cut_short": 20}),
    "seven years, 150 requests a second allowed": (ask, {"a_second": 150}),
}


def measure(nodes, link, cases):
    for name, node in itertools.product(cases, nodes):
        for path in (node.data / "history").iterdir():
            path.unlink()
        question, faults = CASES[name]
        with node.start(*SETTINGS, *SMALL) as server:
            link.set(**faults)
            ms, result = question(node)
            status = pathlib.Path(f"/proc/{server.process.pid}/status").read_text()
            peak_mib = int(status.split("VmHWM:")[1].split()[0]) >> 10
            print(f"{name}, {node.program.name}: {ms:.0f} ms, {link.downloads} requests, at most {peak_mib} MiB; {result}", flush=True)


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-years-", dir=".") as name:
        directory = pathlib.Path(name).resolve()
        with contextlib.closing(Lake("s3", directory, os.environ.get("S3"))) as direct:
            link = Link(direct.bucket, flights.free_port())
            lake = Lake("s3", directory, link.url)
            nodes = [Node(pathlib.Path(program).resolve(), directory, lake) for program in sys.argv[1:]]
            fill(nodes[0])
            measure(nodes, link, CASES)


if __name__ == "__main__":
    main()
