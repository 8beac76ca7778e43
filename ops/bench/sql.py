#!/usr/bin/env python3
"""Analysts' questions in SQL, to a node and to ClickHouse, and what they cost those who send events.

    ops/setup.sh --clickhouse
    ops/bench/sql.py target/release/tallymesh questions [EVENTS]    # ten questions over seven days of the bench's events, in turn; both must say the same
    ops/bench/sql.py target/release/tallymesh beside [EVENTS]       # four of them all the time, beside 100 000 events a second

The questions are in `questions/`. ClickHouse has a raw table (MergeTree) with properties as they came; `page` is read out of them. `tallymesh-sql` is expected beside `tallymesh`.
"""
import concurrent.futures
import json
import math
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path[:0] = [str(ROOT / "ops/lake")]
from flights import ClickHouse, Lake, Node

DAYS = 7
DAY_MS = 86_400_000
TIMES = 15
BATCH_BYTES = 3 << 20
OFFER = 100_000
SECONDS = 20
ROUNDS = 5
ASKED_BESIDE = ("top-pages", "users-by-page", "percentiles", "daily-users")
TABLE = """CREATE TABLE events (event_id UUID, event LowCardinality(String), time DateTime64(3, 'UTC'), session_id String, user_id Nullable(String),
    device_type LowCardinality(String), country_code LowCardinality(String), source LowCardinality(String), value Float64, properties String,
    page String ALIAS JSONExtractString(properties, 'page')) ENGINE = MergeTree ORDER BY (event, time)"""
INSERT = """INSERT INTO events SELECT event_id, event, fromUnixTimestamp64Milli(timestamp, 'UTC'), session_id, user_id, device_type, country_code, source, value, properties
    FROM file('{path}', JSONEachRow, 'event_id UUID, event String, timestamp Int64, session_id String, user_id Nullable(String), device_type String, country_code String,
    source String, value Float64, properties String') SETTINGS input_format_json_read_objects_as_strings = 1"""


def questions():
    """Name, our words, ClickHouse's, and how far numbers may be apart."""
    for path in sorted((HERE / "questions").glob("*.sql")):
        about, _, text = path.read_text().partition("\n")
        ours, _, theirs = text.partition("-- ClickHouse:\n")
        within = re.search(r"within (\d+) %", about)
        yield path.stem, ours.strip(), (theirs or ours).strip(), int(within[1]) / 100 if within else 1e-9


def stream(program, path, events):
    """A day of the bench's events for each day, each with other ones."""
    with open(path, "wb") as out:
        for day in range(DAYS):
            made = subprocess.run([program, "bench", "stream", "--events", str(events // DAYS), "--seed", str(day)], check=True, stdout=subprocess.PIPE).stdout
            earlier = lambda found: b'"timestamp":%d' % (int(found[1]) - day * DAY_MS)
            out.write(re.sub(rb'"timestamp":(\d+)', earlier, made))
    # Otherwise the system writes this file half a minute later, in the middle of a measurement.
    os.sync()


def send(node, path):
    with open(path, "rb") as events:
        while lines := events.readlines(BATCH_BYTES):
            request = urllib.request.Request(f"{node.url}/v1/events", b"".join(lines), {"content-type": "application/x-ndjson"})
            urllib.request.urlopen(request).read()


def ask(node, sql, **settings):
    body = json.dumps({"query": sql, "settings": settings} if settings else {"query": sql}).encode()
    try:
        with urllib.request.urlopen(urllib.request.Request(f"{node.url}/v1/sql", body, {"content-type": "application/json"})) as answer:
            return json.load(answer)
    except urllib.error.HTTPError as error:
        sys.exit(f"{sql}\n{error.read().decode()}")


def is_same(ours, theirs, within):
    if isinstance(ours, list):
        return len(ours) == len(theirs) and all(is_same(one, other, within) for one, other in zip(ours, theirs))
    if isinstance(ours, (int, float)) and not isinstance(ours, bool) and theirs is not None:
        return math.isclose(ours, float(theirs), rel_tol=within)
    # A time is written in another way.
    text = lambda value: value if value is None else re.sub(r"(\.0+)?Z?$", "", str(value).replace("T", " "))
    return text(ours) == text(theirs)


def took(work):
    began = time.monotonic()
    work()
    return (time.monotonic() - began) * 1e3


def compare(program, directory, events=3_000_000):
    path, node = directory / "events.ndjson", Node(program, directory, Lake("directory", directory))
    stream(program, path, events)
    with node.start() as server, ClickHouse(directory) as clickhouse:
        clickhouse.ask("CREATE DATABASE bench ENGINE = Atomic")
        clickhouse.ask("USE bench")
        clickhouse.ask(TABLE)
        clickhouse.ask(INSERT.format(path=path))
        send(node, path)
        used = server.cpu_s()
        first = took(lambda: ask(node, "select count(page) from events"))
        print(f"{events} events over {DAYS} days. The first question to them: {first:.0f} ms, {server.cpu_s() - used:.1f} s of the node's CPU\n")
        print(f"{'p50 of ' + str(TIMES) + ', ms':24} {'Tallymesh':>10} {'ClickHouse':>10} {'ratio':>6} {'the first time':>16} {'ratio':>6}")
        worst = 0
        for name, ours, theirs, within in questions():
            there = lambda: json.loads("[" + ",".join(clickhouse.ask(f"{theirs} FORMAT JSONCompactEachRow").splitlines()) + "]")
            first_here_ms, first_there_ms = took(lambda: ask(node, ours)), took(there)
            one, other = ask(node, ours)["rows"], there()
            if not is_same(one, other, within):
                sys.exit(f"{name}: Tallymesh says {one[:12]}\nand ClickHouse {other[:12]}")
            times = [], []
            for _ in range(TIMES):
                times[0].append(took(lambda: ask(node, ours)))
                times[1].append(took(there))
            here_ms, there_ms = (sorted(each)[TIMES // 2] for each in times)
            worst = max(worst, here_ms / there_ms)
            print(f"{name:24} {here_ms:10.1f} {there_ms:10.1f} {here_ms / there_ms:6.2f} {first_here_ms:16.1f} {first_here_ms / first_there_ms:6.2f}", flush=True)
        print(f"\nthe worst ratio is {worst:.2f}")


def ingest(program, node, seed):
    command = [program, "bench", "ingest", "--url", node.url, "--offer", str(OFFER), "--events", str(OFFER * SECONDS), "--seed", str(seed), "--batch", "1000", "--output", "json"]
    rows = {row["measure"]: row["value"] for row in json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL).stdout)}
    return rows


def one_round(program, directory, path, texts):
    """The figures of ingest on a new node while `texts` are asked, and the times of the answers."""
    node = Node(program, directory, Lake("directory", directory))
    is_over, answered = threading.Event(), []

    def analyst(sql):
        while not is_over.is_set():
            answered.append(took(lambda: ask(node, sql)))

    with node.start(), concurrent.futures.ThreadPoolExecutor(len(ASKED_BESIDE)) as pool:
        send(node, path)
        ask(node, "select count(page) from events")
        os.sync()
        analysts = [pool.submit(analyst, sql) for sql in texts]
        try:
            figures = ingest(program, node, 100)
        finally:
            is_over.set()
        # A question that failed ends the bench.
        [analyst.result() for analyst in analysts]
    return figures, answered


def beside(program, directory, events=700_000):
    """Each round has a new node: one that has taken more events acknowledges later, with or without SQL."""
    path = directory / "events.ndjson"
    stream(program, path, events)
    texts = [ours for name, ours, *_ in questions() if name in ASKED_BESIDE]
    alone, together, answered = [], [], []
    for _ in range(ROUNDS):
        for rounds, asked in ((alone, []), (together, texts)):
            with tempfile.TemporaryDirectory(dir=directory) as own:
                figures, times = one_round(program, pathlib.Path(own), path, asked)
            rounds.append(figures)
            answered += times
    print(f"{'median of ' + str(ROUNDS) + ' rounds':32} {'alone':>12} {'beside SQL':>12} {'ratio':>6}   each round")
    for name in alone[0]:
        one, other = ([figures[name] for figures in rounds] for rounds in (alone, together))
        before, after = statistics.median(one), statistics.median(other)
        each = " ".join(f"{a:.4g}/{b:.4g}" for a, b in zip(one, other))
        print(f"{name:32} {before:12,.1f} {after:12,.1f} {f'{after / before:.2f}' if before else '':>6}   {each}")
    print(f"{len(answered)} answers meanwhile, p50 {statistics.median(answered):.0f} ms, longest {max(answered):.0f} ms")


def main():
    whats = {"questions": compare, "beside": beside}
    if len(sys.argv) < 3 or sys.argv[2] not in whats:
        sys.exit(__doc__)
    program = pathlib.Path(sys.argv[1]).resolve()
    # Beside the working directory, not in memory: all have to reach a disk.
    with tempfile.TemporaryDirectory(prefix="tallymesh-sql-", dir=".") as directory:
        whats[sys.argv[2]](program, pathlib.Path(directory).resolve(), *map(int, sys.argv[3:]))


if __name__ == "__main__":
    main()
