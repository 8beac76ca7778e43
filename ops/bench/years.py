#!/usr/bin/env python3
"""Queries of seven years in a bucket that is as far away and as unreliable as a real one.

    ops/setup.sh --s3
    ops/bench/years.py target/release/tallymesh [another build ...]

The builds take turns on the same files; each needs its `tallymesh-sql` beside it.
S3=http://127.0.0.1:8333 names a server; without it moto is
started, whose own slowness then shows in the figures. DAYS=600 makes a shorter run.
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
import urllib.request

from history import SMALL, Lake, Node, flights, leave, until, zipf_events

DAYS, EVENTS_A_DAY = int(os.environ.get("DAYS", 2_500)), int(os.environ.get("EVENTS_A_DAY", 400))
SETTINGS = ("retention.minute=7y", "retention.raw=forever", "retention.journeys=0s")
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

    def set(self, latency_s=LATENCY_S, unanswered=None, cut_short=None, a_second=None, lost=None):
        """`unanswered` and `cut_short` are the number of a download; `a_second` limits requests;
        files whose path contains `lost` are not found."""
        self.latency_s, self.unanswered, self.cut_short, self.a_second = latency_s, unanswered, cut_short, a_second
        self.lost, self.downloads, self.free_at = lost, 0, 0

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
                    if self.lost and self.lost.encode() in urllib.parse.unquote_to_bytes(data):
                        to_node.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
                        continue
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


def day(ago):
    return time.strftime("%Y-%m-%d", time.gmtime(time.time() - ago * 86_400))


def timed(question):
    """Makes a question return the milliseconds that it took, and its result or error."""

    def run(*arguments, **named):
        began = time.monotonic()
        try:
            result = question(*arguments, **named)
        except urllib.error.HTTPError as error:
            result = error.read().decode()
        return (time.monotonic() - began) * 1e3, result

    return run


@timed
def ask(node, days=DAYS, skipped=40, **question):
    question = {"metric": "event_name_1", "from": day(days), "to": day(skipped), "step": "1d", "cache": "off", **question}
    answer = node.get("/v1/query", **question)
    assert answer["receipt"]["complete"], answer["receipt"]
    return sum(value or 0 for row in answer["data"] for value in row["values"].values())


@timed
def events(node, **question):
    answer = node.get("/v1/events", **{"from": day(DAYS), "to": day(40), **question})
    return len(answer["data"]), answer["data"][-1]["timestamp"]


@timed
def sql(node, query):
    body = json.dumps({"query": query, "settings": {"metric_engine": False}}).encode()
    with urllib.request.urlopen(urllib.request.Request(f"{node.url}/v1/sql", body, {"content-type": "application/json"})) as answer:
        return json.load(answer)["rows"]


@timed
def command(node, *words):
    return " ".join(node.tell(*words).split())[:200]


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


# Each build deletes another of the rare event names.
DELETED_NAMES = (f"event_name_{n}" for n in range(19, 2, -1))


def after_a_deletion(node):
    """How long it takes until SQL answers again. Leaves no files for the next build to rewrite."""
    name = next(DELETED_NAMES)
    node.tell("events", "delete", "--event", name, "--from", day(DAYS + 1), "--yes")
    began, left = time.monotonic(), f"select count(*) from events where event = '{name}' and time > '{day(90)}'"
    until("SQL answers", lambda: sql(node, left)[1] == [[0]])
    ms = (time.monotonic() - began) * 1e3
    leave(node)
    return ms, "none of its events"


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
    "exact users of seven years": (lambda node: ask(node, agg="users", exact=1, step="1w"), {}),
    "the latest events": (events, {}),
    "the events of one person": (lambda node: events(node, user="u7"), {}),
    "SQL, days of seven years": (lambda node: sql(node, "select sum(count) from rollups_1d"), {}),
    "SQL, events of seven years": (lambda node: sql(node, "select count(value), max(user_id) from events"), {}),
    "SQL, one month": (lambda node: sql(node, f"select count(value) from events where time between '{day(130)}' and '{day(100)}'"), {}),
    "SQL, any ten events": (lambda node: sql(node, "select count(value) <= 10 from (select * from events limit 10)"), {}),
    "SQL, the ten latest events": (lambda node: sql(node, "select min(time) from (select * from events order by time desc limit 10)"), {}),
    "SQL, the first and last time": (lambda node: sql(node, "select min(time), max(time) from events"), {}),
    "a funnel of a year": (lambda node: command(node, "funnel", "event_name_1", "event_name_2", "--from", day(400), "-o", "csv"), {}),
    "an audit of seven years": (lambda node: command(node, "audit", "--from", day(DAYS)), {}),
    "deleting a person who has no events": (lambda node: command(node, "events", "delete", "--user", "nobody", "--yes"), {}),
    "SQL, three months, right after deleting an event name": (after_a_deletion, {}),
}


def empty_cache(node):
    for path in (node.data / "history").iterdir():
        path.unlink()


def start_rewriting(node, link, latency_s):
    """Starts a node that has most of its files to rewrite, and none of them in its cache."""
    link.set(latency_s=0)
    with node.start(*SETTINGS, *SMALL):
        leave(node)
        node.tell("events", "delete", "--event", next(DELETED_NAMES), "--from", day(DAYS + 1), "--to", day(40), "--yes")
    empty_cache(node)
    link.set(latency_s=latency_s)
    return node.start(*SETTINGS, *SMALL)


def rewrites(nodes, link):
    for node in nodes:
        with start_rewriting(node, link, LATENCY_S):
            ms, _ = timed(leave)(node)
            files = node.gauge("tallymesh_history_files_stored_total")
            print(f"rewriting, {node.program.name}: {files:.0f} files in {ms / 1e3:.0f} s", flush=True)


def slow_bucket(nodes, link, latency_s, seconds=90, rate=20_000):
    """Whether new data still leaves memory while rewrites wait for downloads that take this long."""
    for node in nodes:
        # With the same seed, all events would be duplicates.
        ingest = f"bench ingest --events {seconds * rate} --offer {rate} --seed {int(time.time())}"
        with start_rewriting(node, link, latency_s), concurrent.futures.ThreadPoolExecutor(1) as pool:
            sending, mib = pool.submit(node.tell, *ingest.split()), []
            while not concurrent.futures.wait([sending], timeout=10).done:
                mib.append(round(node.gauge("tallymesh_shard_raw_bytes") / 2**20))
            sending.result()
            print(f"downloads take {latency_s} s, {node.program.name}: MiB of events not in files, every 10 s: {mib}", flush=True)


def measure(nodes, link, cases):
    for name, node in itertools.product(cases, nodes):
        empty_cache(node)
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
            rewrites(nodes, link)
            for latency_s in (2, 3_600):
                slow_bucket(nodes, link, latency_s)


if __name__ == "__main__":
    main()
