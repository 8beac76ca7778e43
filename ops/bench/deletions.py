#!/usr/bin/env python3
"""Times deletions in ClickHouse, and how long a new event takes to get there meanwhile.

    ops/setup.sh --clickhouse
    ops/bench/deletions.py target/release/tallymesh [another build ...]

The node sends EVENTS events to a table that has OLD_ROWS rows from two earlier years. Then a tenth
of the events is deleted, and then a thousandth. SECONDS_MAX limits each deletion.
"""
import json
import os
import pathlib
import random
import sys
import tempfile
import time
import urllib.request

from history import ClickHouse, Lake, Node, until

EVENTS = int(os.environ.get("EVENTS", 300_000))
OLD_ROWS = int(os.environ.get("OLD_ROWS", 5_000_000))
SECONDS_MAX = int(os.environ.get("SECONDS_MAX", 300))
FILL = f"""INSERT INTO analytics.events (tenant, event, time, shard, number, event_id)
    SELECT 'old', 'view', toDateTime('2020-01-01') + intDiv(number * 730 * 86400, {OLD_ROWS}), number % 16, 1000000000 + number, toString(generateUUIDv4())
    FROM numbers({OLD_ROWS})"""


def post(node, path, body):
    urllib.request.urlopen(urllib.request.Request(node.url + path, json.dumps(body).encode(), {"content-type": "application/json"}))


def measure(node, database):
    def count(rows):
        return int(database.ask(f"SELECT count() FROM {rows}"))

    def events(condition):
        return count(f"analytics.events FINAL WHERE tenant = 'default' AND {condition}")

    def delay_of_new_event(deadline):
        name, sent = time.time_ns(), time.monotonic()
        post(node, "/v1/events", {"event": "new", "event_id": str(name)})
        until("a new event", lambda: time.monotonic() > deadline or events(f"event = 'new' AND event_id = '{name}'"), pause_s=1)
        return time.monotonic() - sent

    names = random.Random(1).choices(["view", "tenth", "thousandth"], [899, 100, 1], k=EVENTS)
    for first in range(0, EVENTS, 5_000):
        post(node, "/v1/events", [{"event": name, "source": f"s{n % 40}"} for n, name in enumerate(names[first : first + 5_000])])
    until("the events are exported", lambda: node.gauge("tallymesh_clickhouse_events_total") >= EVENTS)
    database.ask(FILL)
    database.ask("OPTIMIZE TABLE analytics.events FINAL")
    for name in ("tenth", "thousandth"):
        before, began, delay = count("system.mutations"), time.monotonic(), 0
        post(node, "/v1/events/delete", {"event": name, "from": "2020-01-01"})
        while (left := events(f"event = '{name}'")) and time.monotonic() < began + SECONDS_MAX:
            delay = max(delay, delay_of_new_event(began + SECONDS_MAX))
        print(f"{node.program.name}, a {name}: {left} of {names.count(name)} left after {time.monotonic() - began:.0f} s,",
              f"{count('system.mutations') - before} mutations, new events within {delay:.0f} s", flush=True)
    assert count("analytics.events FINAL WHERE event = 'view'") == OLD_ROWS + names.count("view"), "other events are gone"


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    for program in sys.argv[1:]:
        with tempfile.TemporaryDirectory(prefix="tallymesh-deletions-", dir=".") as name:
            directory = pathlib.Path(name).resolve()
            node = Node(pathlib.Path(program).resolve(), directory, Lake("directory", directory))
            with ClickHouse(directory) as database, node.start(f"clickhouse.url={database.url.split('/?')[0]}", "clickhouse.events=true"):
                measure(node, database)


if __name__ == "__main__":
    main()
