#!/usr/bin/env python3
"""Loses events in ClickHouse, and times their repair from history files.

    ops/setup.sh --clickhouse
    ops/bench/repair.py target/release/tallymesh

After each loss the node is restarted, so that its first comparison begins a minute later. The table
then has to have the same checksum as before.
"""
import os
import pathlib
import random
import sys
import tempfile
import time

from deletions import post
from history import ClickHouse, Lake, Node, until

EVENTS = int(os.environ.get("EVENTS", 3_000_000))
FIRST_COMPARISON_S = 60
CHECKSUM = "SELECT count(), sum(cityHash64(toString(tuple(*)))) FROM analytics.events"
LOSSES = {
    "nothing": "0",
    "one event": "event_id = '12345'",
    "a tenth, scattered": "event = 'tenth'",
    "all": "1",
}


def fill(node):
    names = random.Random(1).choices(["view", "tenth"], [9, 1], k=EVENTS)
    for first in range(0, EVENTS, 5_000):
        numbers = range(first, min(first + 5_000, EVENTS))
        post(node, "/v1/events", [dict(event=names[n], event_id=str(n), source=f"s{n % 40}") for n in numbers])
    until("the export", lambda: node.gauge("tallymesh_clickhouse_events_total") >= EVENTS)


def measure(node, database):
    url = database.url.split("/?")[0]
    settings = (f"clickhouse.url={url}", "clickhouse.events=true", "lake.raw=1MiB")
    with node.start(*settings):
        fill(node)
        sent = "SELECT sum(version) FROM analytics.tallymesh_events FINAL"
        until("the checkpoints", lambda: int(database.ask(sent)) == EVENTS)
    database.ask("OPTIMIZE TABLE analytics.events FINAL")
    right = database.ask(CHECKSUM)
    for name, condition in LOSSES.items():
        database.ask(f"DELETE FROM analytics.events WHERE {condition}")
        lost = EVENTS - int(database.ask("SELECT count() FROM analytics.events"))
        sign = "repaired_events_total" if lost else "events_compared_timestamp_seconds"
        with node.start(*settings):
            began = time.monotonic() + FIRST_COMPARISON_S
            until(name, lambda: node.gauge(f"tallymesh_clickhouse_{sign}") >= max(lost, 1))
            print(f"{name}: {lost} events in {time.monotonic() - began:.1f} s", flush=True)
        assert database.ask(CHECKSUM) == right, "the table differs"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-repair-", dir=".") as name:
        directory = pathlib.Path(name).resolve()
        node = Node(pathlib.Path(sys.argv[1]).resolve(), directory, Lake("directory", directory))
        with ClickHouse(directory) as database:
            measure(node, database)


if __name__ == "__main__":
    main()
