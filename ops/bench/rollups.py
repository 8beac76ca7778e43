#!/usr/bin/env python3
"""Times the export of old rollups to ClickHouse, and checks every row against the events.

    ops/setup.sh --clickhouse
    ops/bench/rollups.py target/release/tallymesh [another build ...]

The builds take turns on the same files, in a directory; `export.py` tries a bucket and faults.
DAYS and EVENTS_A_DAY shape the history, MINUTES=true exports minutes too, and SECONDS_MAX limits
each case.
"""
import os
import pathlib
import re
import sys
import tempfile
import time
import urllib.request

from export import OLD_EVENTS, SECONDS_MAX
from history import SMALL, ClickHouse, Lake, Node, until
from years import SETTINGS, fill

MINUTES = os.environ.get("MINUTES", "false")
# The tables, each with the length of its windows in seconds.
TABLES = {"rollups_1h": 3_600, "rollups_1d": 86_400} | ({"rollups_1m": 60} if MINUTES == "true" else {})
OLD = "FINAL WHERE metric LIKE 'event_name%'"
COLUMNS = "event String, timestamp Int64, user_id String, source String, device_type String, country_code String, value Float64"


def wrong_rows(database, events):
    """Counts the windows whose events, sum or users (where they are exact) differ from the file's."""
    return sum(int(database.ask(f"""
        SELECT count() FROM (SELECT 1 FROM (
            SELECT metric, toInt64(time) AS start, source, device_type, country_code, toInt64(sum(events)) AS n,
                sum(value_sum) AS total, toInt64(least(uniqCombined64Merge(13)(users), 10)) AS people
            FROM analytics.{table} {OLD} GROUP BY ALL
            UNION ALL
            SELECT event, intDiv(timestamp, {seconds}000) * {seconds}, source, device_type, country_code, -toInt64(count()),
                -sum(value), -toInt64(least(uniqExact(user_id), 10))
            FROM file('{events}', JSONEachRow, '{COLUMNS}') GROUP BY ALL
        ) GROUP BY metric, start, source, device_type, country_code
        HAVING sum(n) != 0 OR abs(sum(total)) > 1e-3 OR sum(people) != 0)""")) for table, seconds in TABLES.items())


def watch(node, database, pause_s=0):
    """Runs a node until ClickHouse has the history, and sends it a new event meanwhile.
    `pause_s` is the time until its first comparison, which is not counted."""
    url = database.url.split("/?")[0]
    settings = (f"clickhouse.url={url}", f"clickhouse.minutes={MINUTES}", "clickhouse.open_every=1s", f"clickhouse.compare_every={pause_s or 3_600}s")
    with node.start(*SETTINGS, *SMALL, *settings) as server:
        time.sleep(pause_s)
        began, name, old, new = time.monotonic(), f"new{time.time_ns()}", 0, None
        until("the export has begun", lambda: node.gauge("tallymesh_clickhouse_rows_total") > 0)
        sent, body = time.monotonic(), b'{"event":"%s"}' % name.encode()
        urllib.request.urlopen(urllib.request.Request(f"{node.url}/v1/events", body, {"content-type": "application/json"}))
        while (old < OLD_EVENTS or not new) and time.monotonic() - began < SECONDS_MAX:
            time.sleep(2)
            old = int(database.ask(f"SELECT sum(events) FROM analytics.rollups_1h {OLD}"))
            if old == OLD_EVENTS:
                old = min(int(database.ask(f"SELECT sum(events) FROM analytics.{table} {OLD}")) for table in TABLES)
            if not new and int(database.ask(f"SELECT count() FROM analytics.rollups_1h WHERE metric = '{name}'")):
                new = f"after {time.monotonic() - sent:.0f} s"
        peak_kib = int(re.search(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{server.process.pid}/status").read_text())[1])
        report = f"{old / OLD_EVENTS:.0%} in {time.monotonic() - began:.0f} s, new event {new or 'missing'}, peak {peak_kib >> 10} MiB"
    return report if old < OLD_EVENTS else f"{report}, {wrong_rows(database, node.data.with_name('events.ndjson'))} wrong rows"


def measure(nodes, database):
    for node in nodes:
        database.ask("DROP DATABASE IF EXISTS analytics SYNC")
        print(f"first export, {node.program.name}: {watch(node, database)}", flush=True)
    # The next case needs the progress of a finished export, so that only a comparison finds the rows.
    with nodes[-1].start(*SETTINGS, *SMALL, f"clickhouse.url={database.url.split('/?')[0]}", "clickhouse.open_every=1s"):
        saved = "SELECT uniqExact(shard) = uniqExactIf(shard, shard IN (SELECT shard FROM analytics.tallymesh_progress WHERE flushed > 0)) FROM analytics.rollups_1d"
        until("the progress is saved", lambda: int(database.ask(saved)), pause_s=1)
    for node in nodes:
        for table in TABLES:
            database.ask(f"TRUNCATE TABLE analytics.{table}")
        print(f"tables emptied, {node.program.name}: {watch(node, database, pause_s=60)}", flush=True)


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-rollups-", dir=".") as name:
        directory = pathlib.Path(name).resolve()
        nodes = [Node(pathlib.Path(program).resolve(), directory, Lake("directory", directory)) for program in sys.argv[1:]]
        fill(nodes[0])
        with ClickHouse(directory) as database:
            measure(nodes, database)


if __name__ == "__main__":
    main()
