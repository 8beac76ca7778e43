#!/usr/bin/env python3
"""Connects ClickHouse to a node that has years of history in a bucket, and disturbs the export.

    ops/setup.sh --s3; ops/setup.sh --clickhouse
    ops/bench/export.py target/release/tallymesh [another build ...]

The builds take turns on the same files, each time with an empty database and an empty cache.
S3 and DAYS are those of `years.py`. SECONDS_MAX limits each case.
"""
import asyncio
import contextlib
import itertools
import json
import os
import pathlib
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

from history import SMALL, ClickHouse, Lake, Node, flights, leave
from years import DAYS, EVENTS_A_DAY, SETTINGS, Link, day, empty_cache, fill

SECONDS_MAX = int(os.environ.get("SECONDS_MAX", 120))
OLD_EVENTS = DAYS * EVENTS_A_DAY
MONTH = f"month={day(100)[:7]}"
CASES = {
    "no fault": {},
    "every third insert of events fails": {"cut_every": 3},
    "the node is killed every 10 s": {"life_s": 10},
    "one shard has lost a month": {"lost": f"{MONTH}/3-"},
}


class Database:
    """A proxy in front of ClickHouse, which can cut inserts of events."""

    def __init__(self, server):
        self.port, own_port = urllib.parse.urlsplit(server.url).port, flights.free_port()
        self.settings = (*SETTINGS, *SMALL, f"clickhouse.url=http://127.0.0.1:{own_port}", "clickhouse.events=true", "logs.level=error")
        loop = asyncio.new_event_loop()
        loop.run_until_complete(asyncio.start_server(self.connect, "127.0.0.1", own_port))
        threading.Thread(target=loop.run_forever, daemon=True).start()

    def reset(self, cut_every=None):
        self.number("DROP DATABASE IF EXISTS analytics SYNC")
        self.cut_every, self.inserts = cut_every, 0

    def number(self, sql):
        try:
            return int(urllib.request.urlopen(f"http://127.0.0.1:{self.port}/", sql.encode()).read() or 0)
        except urllib.error.HTTPError as error:
            # The node has not made its tables yet.
            if error.code == 404:
                return 0
            raise

    def events(self, names):
        return self.number(f"SELECT count() FROM analytics.events FINAL WHERE event LIKE '{names}'")

    def rolled_up(self):
        return self.number("SELECT sum(events) FROM analytics.rollups_1h FINAL WHERE metric LIKE 'event_name%'")

    async def connect(self, from_node, to_node):
        from_server, to_server = await asyncio.open_connection("127.0.0.1", self.port)

        async def forward(source, to):
            with contextlib.suppress(OSError), contextlib.closing(to):
                while data := await source.read(1 << 20):
                    if b"INSERT+INTO+analytics.events" in data[:1_000]:
                        self.inserts += 1
                        if self.cut_every and self.inserts % self.cut_every == 0:
                            return
                    to.write(data)

        await asyncio.gather(forward(from_node, to_server), forward(from_server, to_node))


def send_new(node, events):
    """Sends events for all shards, and returns their name."""
    name = f"new{time.time_ns()}"
    for begin in range(0, events, 5_000):
        numbers = range(begin, min(begin + 5_000, events))
        body = json.dumps([{"event": name, "source": f"s{n % 100}", "text": os.urandom(100).hex()} for n in numbers])
        urllib.request.urlopen(urllib.request.Request(f"{node.url}/v1/events", body.encode(), {"content-type": "application/json"}))
    return name


def watch(node, database, goals, life_s=SECONDS_MAX):
    """Runs a node until ClickHouse has all `goals`, each a function and the number it should return."""
    began, reached = time.monotonic(), {}
    is_on = lambda: len(reached) < len(goals) and time.monotonic() - began < SECONDS_MAX
    empty_cache(node)
    while is_on():
        with node.start(*database.settings) as server:
            ends = time.monotonic() + life_s
            while is_on() and time.monotonic() < ends:
                time.sleep(2)
                for name, (count, right) in goals.items():
                    if name not in reached and count() == right:
                        reached[name] = f"after {time.monotonic() - began:.0f} s"
            if is_on():
                server.process.kill()
    return ", ".join(f"{name} {reached.get(name) or f'{count()} of {right}'}" for name, (count, right) in goals.items())


def backfill(node, link, database, cut_every=None, lost=None, life_s=SECONDS_MAX):
    with node.start(*SETTINGS, *SMALL):
        new = send_new(node, 100)
    database.reset(cut_every)
    link.set(lost=lost)
    goals = {
        "new events": (lambda: database.events(new), 100),
        "old events": (lambda: database.events("event_name%"), OLD_EVENTS),
        "hourly rollups": (database.rolled_up, OLD_EVENTS),
    }
    return watch(node, database, goals, life_s)


def after_an_outage(node, link, database, events=100_000):
    """Events move to files while an export that was complete is off."""
    with node.start(*SETTINGS, *SMALL):
        new = send_new(node, events)
    with node.start(*SETTINGS, *SMALL):
        leave(node)
    link.set()
    return f"{watch(node, database, {'events': (lambda: database.events(new), events)})}, {link.downloads} downloads"


def measure(nodes, link, database):
    for name, node in itertools.product(CASES, nodes):
        print(f"{name}, {node.program.name}: {backfill(node, link, database, **CASES[name])}", flush=True)
    # This comes last, because it adds to the history.
    for node in nodes:
        backfill(node, link, database)
        print(f"after an outage, {node.program.name}: {after_an_outage(node, link, database)}", flush=True)


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-export-", dir=".") as name:
        directory = pathlib.Path(name).resolve()
        with contextlib.closing(Lake("s3", directory, os.environ.get("S3"))) as direct, ClickHouse(directory) as server:
            link = Link(direct.bucket, flights.free_port())
            lake = Lake("s3", directory, link.url)
            nodes = [Node(pathlib.Path(program).resolve(), directory, lake) for program in sys.argv[1:]]
            fill(nodes[0])
            measure(nodes, link, Database(server))


if __name__ == "__main__":
    main()
