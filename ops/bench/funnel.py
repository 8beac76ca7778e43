#!/usr/bin/env python3
"""A funnel of three steps over seven days, as the dashboard asks for it, beside ClickHouse's `windowFunnel` on the same events.

    ops/setup.sh --clickhouse
    ops/bench/funnel.py target/release/tallymesh [EVENTS OF EACH STEP]
"""
import itertools
import json
import pathlib
import random
import sys
import tempfile
import time
import urllib.parse
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "ops/lake")]
from flights import ClickHouse, Lake, Node

STEPS = ("view", "cart", "buy")
PEOPLE = 300_000
DAY_MS = 86_400_000
DAYS = 7
BATCH = 20_000
EVENTS_OF_REQUEST = 10_000
TIMES = 200


def made(path, of_step, begin_ms):
    """Writes events of random people, sorted by time within each batch."""
    draw, events = random.Random(1), 3 * of_step
    with open(path, "w") as out:
        for batch in range(0, events, BATCH):
            size = min(BATCH, events - batch)
            times = sorted(begin_ms + int((batch + draw.random() * size) * DAYS * DAY_MS / events) for _ in range(size))
            out.writelines(
                f'{{"event":"{STEPS[int(draw.random() * 3)]}","user_id":"u{int(draw.random() * PEOPLE)}","timestamp":{time_ms}}}\n' for time_ms in times
            )


def send(node, path):
    with open(path, "rb") as events:
        while lines := list(itertools.islice(events, EVENTS_OF_REQUEST)):
            request = urllib.request.Request(f"{node.url}/v1/events", b"".join(lines), {"content-type": "application/x-ndjson"})
            urllib.request.urlopen(request).read()


def await_rows(node, events):
    """Waits until the rows of all events have reached the shards of their people, and are in files."""
    began, before = time.monotonic(), -1
    while node.gauge("tallymesh_shard_journey_rows_waiting"):
        time.sleep(0.2)
    delivered = time.monotonic() - began
    while before != (size := node.gauge("tallymesh_shard_journey_bytes")):
        before = size
        time.sleep(8)
    print(f"rows were delivered {delivered:.0f} s after the last event; their files take {size / events:.1f} bytes an event", flush=True)


def timed(name, ask, times):
    took = []
    for _ in range(times):
        began = time.monotonic()
        ask()
        took.append((time.monotonic() - began) * 1e3)
    ordered = sorted(took)
    print(f"{name}: first {took[0]:.0f}, p50 {ordered[times // 2]:.1f}, p99 {ordered[times * 99 // 100]:.1f} ms", flush=True)


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    program, of_step = pathlib.Path(sys.argv[1]).resolve(), int(sys.argv[2]) if len(sys.argv) > 2 else 3_000_000
    end_ms = int(time.time() * 1e3) // DAY_MS * DAY_MS
    begin_ms = end_ms - DAYS * DAY_MS
    with tempfile.TemporaryDirectory(prefix="tallymesh-funnel-", dir=".") as directory:
        directory = pathlib.Path(directory).resolve()
        path, node = directory / "events.ndjson", Node(program, directory, Lake("directory", directory))
        made(path, of_step, begin_ms)
        asked = {"steps": ",".join(STEPS), "window": "1d", "grace": "0s", "from": begin_ms, "to": end_ms}

        def ask(**parameters):
            url = f"{node.url}/v1/funnel?{urllib.parse.urlencode({**asked, **parameters})}"
            return json.load(urllib.request.urlopen(url))

        with node.start() as server:
            send(node, path)
            print(f"{3 * of_step} events of {PEOPLE} people, {server.cpu_s() / 3 / of_step * 1e6:.2f} us of CPU to take an event")
            timed("funnel, right after the last event", lambda: ask(cache="off"), 20)
            await_rows(node, 3 * of_step)
            timed("estimate, one person of 32", lambda: ask(sample=32, cache="off"), TIMES)
            timed("funnel", lambda: ask(cache="off"), TIMES)
            timed("funnel, an answer of the last ten seconds will do", lambda: ask(cache="on"), TIMES)
            answer = ask(cache="off")
            ours = [step["people"] for step in answer["data"][0]["steps"]]
            print(f"  receipt: {answer['receipt'].get('complete')}")
        with node.start():
            timed("funnel, after a restart", lambda: ask(cache="off"), 20)
        with ClickHouse(directory) as server:
            server.ask("CREATE DATABASE bench ENGINE = Atomic")
            server.ask("CREATE TABLE bench.events (event LowCardinality(String), user_id String, timestamp Int64) ENGINE = MergeTree ORDER BY (event, timestamp)")
            server.ask(f"INSERT INTO bench.events SELECT * FROM file('{path}', JSONEachRow, 'event String, user_id String, timestamp Int64')")
            conditions = ", ".join(f"event = '{step}'" for step in STEPS)
            levels = f"SELECT user_id, windowFunnel({DAY_MS})(toUInt64(timestamp), {conditions}) AS level FROM bench.events GROUP BY user_id"
            counts = ", ".join(f"countIf(level >= {step + 1})" for step in range(len(STEPS)))
            funnel = lambda: json.loads(server.ask(f"SELECT {counts} FROM ({levels}) FORMAT JSONCompactEachRow"))
            timed("windowFunnel", funnel, 10)
            theirs = funnel()
    print(f"people by step: {ours}, ClickHouse {theirs}")


if __name__ == "__main__":
    main()
