#!/usr/bin/env python3
"""What history costs: events that are kept, Parquet files, and questions to them, beside ClickHouse.

    ops/setup.sh --clickhouse; ops/setup.sh --duckdb
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh ingest       # until the ack, with raw events and without, in turn
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh rows         # the same with journey rows and without, and their bytes
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh parquet      # CPU and bytes until everything is in files
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh entropy      # bytes of a minute by column, and what an ideal coder would need
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh zipf         # bytes on the kind of events for which 15 a minute were estimated
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh merged       # the same for eight days, after the node has merged their files
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh property     # a question that no metric foresaw, over a day of 3 million events
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh wide         # hundreds of rare properties, in columns and as JSON
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh steady       # what piles up while events come faster than files are written
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/history.py target/release/tallymesh cold         # 90 days that are in S3 alone; S3=http://127.0.0.1:8333 names a server

With OLD=path/to/another/tallymesh, `ingest`, `parquet`, `merged` and `property` run that build too, in turn.
ClickHouse has a raw table (MergeTree), for `parquet` with the three views of `clickhouse.py`; no fsync, no deduplication.
For `parquet` it gets the events twice: in the requests that the node gets, as in `clickhouse.py`, and as one file, which costs it least.
"""
import calendar
import json
import os
import pathlib
import random
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
import uuid

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "ops/lake"), str(ROOT / "ops/bench")]
import clickhouse as views
import flights
from flights import ClickHouse, Lake, Node, until

# As `tallymesh bench ingest` sends them.
REQUEST_EVENTS = 10_000
# A coupon has 26 random bits, and a geometric value that is worth two more.
COUPON_BITS = 28
SMALL = ("lake.hot=1MiB", "lake.raw=1MiB", "windows.lateness=1s")
RAW = views.EVENTS.replace("bench.events", "bench.{name}").replace("ENGINE = Null", "ENGINE = MergeTree ORDER BY (event, timestamp)")
INSERT = """INSERT INTO bench.{name} SELECT event_id, event, fromUnixTimestamp64Milli(timestamp, 'UTC'), session_id, user_id, device_type, country_code,
    source, value, properties FROM file('{path}', JSONEachRow, 'event_id UUID, event String, timestamp Int64, session_id String, user_id Nullable(String),
    device_type String, country_code String, source String, value Float64, properties String') SETTINGS input_format_json_read_objects_as_strings = 1"""


class Requests(views.ClickHouse):
    """A running server, for `views.send`."""

    def __init__(self, server):
        self.port = urllib.parse.urlsplit(server.url).port


def children_cpu_s():
    """Seconds of CPU that the processes have used which this one started and which have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def leave(node):
    """Waits until all eligible data is in files and nothing is waiting for the store. The hours of
    today and the days of this month stay in memory, up to 4 MiB in each shard."""
    seen = []

    def is_over():
        names = ("window_bytes", "file_bytes", "raw_bytes", "raw_file_bytes", "files_to_rewrite", "applied_index")
        seen.append(node.gauges(*(f"tallymesh_shard_{name}" for name in names)))
        return len(seen) > 6 and all(then == seen[-1] for then in seen[-6:]) and seen[-1][1] == seen[-1][3] == seen[-1][4] == 0

    # Answering costs the node CPU, which is being measured.
    until("everything is in files", is_over, pause_s=1)


def percentiles(ask, times):
    """Milliseconds: p50, p99, and the first."""
    took = []
    for _ in range(times):
        began = time.monotonic()
        ask()
        took.append((time.monotonic() - began) * 1e3)
    ordered = sorted(took)
    return f"p50 {ordered[len(took) // 2]:.1f}, p99 {ordered[round((len(took) - 1) * 0.99)]:.1f}, first {took[0]:.1f} ms"


def sent(program, node, events):
    subprocess.run([program, "bench", "ingest", "--url", node.url, "--events", str(events)], check=True, capture_output=True)


def stream(program, directory, events):
    with open(directory / "events.ndjson", "wb") as out:
        subprocess.run([program, "bench", "stream", "--events", str(events)], check=True, stdout=out)
    return directory / "events.ndjson"


def builds(program):
    """The program, and the one that OLD names to compare it with."""
    return [program, *([pathlib.Path(os.environ["OLD"]).resolve()] if "OLD" in os.environ else [])]


def ingest(program, _directory, events=3_000_000, times=5, what="raw"):
    runs = {build: {"30d": [], "0s": []} for build in builds(program)}
    for _ in range(times):
        for build, of_build in runs.items():
            for raw, results in of_build.items():
                command = [build, "bench", "ingest", "--events", str(events), "--set", f"retention.{what}={raw}", "-o", "json"]
                rows = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
                results.append({row["measure"]: row["value"] for row in rows})
    for build, of_build in runs.items():
        print(build)
        for figure in ("throughput", "server CPU per million events"):
            kept, not_kept = ([result[figure] for result in results] for results in of_build.values())
            medians = statistics.median(kept), statistics.median(not_kept)
            print(f"  {figure}: kept {kept}, not kept {not_kept}; medians {medians[0]} and {medians[1]}, ratio {medians[0] / medians[1]:.2f}")


def rows(program, directory, events=3_000_000, times=5):
    ingest(program, directory, events, times, "journeys")
    node = Node(program, directory, Lake("directory", directory))
    with node.start("windows.lateness=1s"):
        sent(program, node, events)
        until("all rows are delivered", lambda: node.gauge("tallymesh_shard_journey_rows_waiting") == 0)
        # Shards write what they have received to files after some quiet seconds.
        time.sleep(10)
        stored, size = (node.gauge(f"tallymesh_shard_journey_{name}") for name in ("rows", "bytes"))
    print(f"{stored:.0f} rows of {events} events take {size / events:.1f} bytes an event on disk")


def until_parquet(program, directory, events, send=sent):
    """Returns the node, and its seconds of CPU until all events are in files."""
    directory.mkdir()
    node = Node(program, directory, Lake("directory", directory))
    with node.start("windows.lateness=1s") as server:
        began = server.cpu_s()
        send(program, node, events)
        acked = server.cpu_s() - began
        until("every window is sealed", lambda: node.gauge("tallymesh_shard_open_rows") == 0)
        # The snapshots that the node writes when it stops count too. It is the only child that ends meanwhile.
        used = -children_cpu_s() - began
    used += children_cpu_s()
    with node.start(*SMALL) as server:
        leave(node)
        used += server.cpu_s()
    print(f"{program}: {acked * 1e9 / events:.0f} ns an event at the last ack, {used * 1e9 / events:.0f} until everything is in Parquet")
    return node, used


def print_sizes(node):
    import duckdb

    for table in ("events", "rollups_1m", "rollups_1h", "rollups_1d"):
        files = [str(path) for path in node.lake.directory.glob(f"*/default/{table}/data/*/*.parquet")]
        if not files:
            continue
        rows = duckdb.execute("SELECT count(*) FROM read_parquet(?)", [files]).fetchone()[0]
        size = sum(os.path.getsize(path) for path in files)
        columns = duckdb.execute("""SELECT split_part(path_in_schema, ',', 1) AS name, sum(total_compressed_size) AS size FROM parquet_metadata(?)
            GROUP BY 1 ORDER BY 2 DESC LIMIT 7""", [files]).fetchall()
        largest = ", ".join(f"{name} {size / rows:.1f}" for name, size in columns)
        print(f"  {table}: {size / rows:.1f} bytes a row, {rows} rows, {len(files)} files; {largest}")


def parquet(program, directory, events=1_000_000):
    (node, used), *_ = [until_parquet(build, directory / str(nth), events) for nth, build in enumerate(builds(program))]
    print_sizes(node)
    in_clickhouse(directory, stream(program, directory, events), events, used)


def in_clickhouse(directory, path, events, used):
    """Prints what a file of events costs ClickHouse, against the node's `used` seconds of CPU."""
    from_file = lambda server: server.ask(INSERT.format(name="events", path=path))
    in_requests = lambda server: views.send(Requests(server), path, REQUEST_EVENTS)
    for how, insert in (("the same requests", in_requests), ("one INSERT from a file", from_file)):
        shutil.rmtree(directory / "clickhouse", ignore_errors=True)
        with ClickHouse(directory) as server:
            server.ask("CREATE DATABASE bench ENGINE = Atomic")
            server.ask(RAW.format(name="events"))
            for grain in ("minute", "hour", "day"):
                server.ask(views.VIEW.format(grain=grain, Grain=grain.capitalize()))
            began = server.cpu_s()
            insert(server)
            acked = server.cpu_s() - began
            if not views.merged(server):
                print(f"merges of ClickHouse still ran after {views.MERGED_WITHIN_S} s")
            there = server.cpu_s() - began
            counted = server.ask("SELECT countMerge(events), uniqExact(toStartOfHour(start)) FROM bench.by_minute").split()
            if counted != [str(events), "24"]:
                sys.exit(f"ClickHouse has these events and hours: {counted}")
            print(f"ClickHouse, {how}: {acked * 1e9 / events:.0f} ns an event at the last ack, {there * 1e9 / events:.0f} with merges, {there / used:.1f} times as much")
            sizes = "SELECT table, round(sum(data_compressed_bytes) / sum(rows), 1), sum(rows) FROM system.parts WHERE active AND database = 'bench' GROUP BY 1"
            print(server.ask(sizes))


def zipf_events(count, day, seed=3):
    """A day's events with the distributions for which the size of a minute was first estimated:
    Zipf keys, 120 000 users with three sessions each, and a value in three events of ten."""
    rng = random.Random(seed)

    def skewed(exponent, values):
        # Rejection sampling of Zipf's distribution (Devroye, 1986).
        b = 2 ** (exponent - 1)
        while True:
            x = int((1 - rng.random()) ** (-1 / (exponent - 1)))
            t = (1 + 1 / x) ** (exponent - 1)
            if rng.random() * x * (t - 1) / (b - 1) <= t / b:
                return x % values

    day_ms = day * 86_400_000
    for ms in sorted(rng.randrange(86_400_000) for _ in range(count)):
        user, country = rng.randrange(120_000), skewed(1.3, 60)
        yield {
            "event_id": str(uuid.UUID(int=rng.getrandbits(128), version=4)),
            "event": f"event_name_{skewed(1.4, 20)}",
            "timestamp": day_ms + ms,
            "user_id": f"u{user}",
            "session_id": f"s{user}-{rng.randrange(3)}",
            "country_code": chr(65 + country % 26) + chr(65 + country // 26),
            "device_type": rng.choice(("mobile", "desktop", "tablet")),
            "source": rng.choice(("web", "ios", "api")),
            **({"value": round(rng.lognormvariate(3, 1), 2)} if rng.random() < 0.3 else {}),
        }


def zipf(program, directory, events=600_000):
    path = directory / "events.ndjson"
    with open(path, "w") as out:
        out.writelines(json.dumps(event) + "\n" for event in zipf_events(events, int(time.time()) // 86_400 - 1))

    def seed(program, node, _events):
        subprocess.run([program, "seed", "--url", node.url, "--file", path], check=True, capture_output=True)

    node, used = until_parquet(program, directory / "node", events, seed)
    print_sizes(node)
    in_clickhouse(directory, path, events, used)


def merged(program, directory, events=600_000, days=8):
    """Like `zipf`, for several days. Each leaves memory by itself, and the node merges their files."""
    first = calendar.timegm((*time.gmtime(time.time() - 31 * 86_400)[:2], 1, 0, 0, 0)) // 86_400
    paths = [directory / f"{day}.ndjson" for day in range(days)]
    for day, path in enumerate(paths):
        with open(path, "w") as out:
            out.writelines(json.dumps(event) + "\n" for event in zipf_events(events, first + day, seed=3 + day))
    for nth, build in enumerate(builds(program)):
        (place := directory / str(nth)).mkdir()
        node, used = Node(build, place, Lake("directory", place)), 0
        for path in paths:
            with node.start("windows.lateness=1s"):
                node.tell("seed", "--file", path)
                until("every window is sealed", lambda: node.gauge("tallymesh_shard_open_rows") == 0)
            with node.start(*SMALL) as server:
                leave(node)
                used += server.cpu_s()
        print(f"{build}: {used * 1e9 / events / days:.0f} ns an event to write and merge files")
        with node.start(*SMALL):
            # The store still has the files that were replaced, so the table has to say which count.
            from pyiceberg.catalog import load_catalog

            catalog = load_catalog("bench", uri=f"{node.url}/iceberg")
            for table in ("rollups_1m", "rollups_1h"):
                files = [task.file for task in catalog.load_table(("default", table)).scan().plan_files()]
                rows, size = sum(file.record_count for file in files), sum(file.file_size_in_bytes for file in files)
                print(f"  {table}: {size / rows:.2f} bytes a row, {rows} rows, {len(files)} files")
            ask_days(node, first, days)


def ask_days(node, first, days):
    """Times queries whose range begins within the day `first`, so that they read all three grains."""
    kathmandu = {"step": "1d", "tz": "Asia/Kathmandu"}
    for question in ({"agg": "count"}, {"agg": "users"}, {"agg": "p95"}, {"agg": "users", "group_by": "country_code"}, {"agg": "users", **kathmandu}):
        # Another range each time, so that no answer comes from the cache.
        starts = iter(range(first * 86_400_000 + 60_000, 2**63, 60_000))
        ask = lambda: node.get("/v1/query", metric="event_name_1", **question, **{"from": next(starts), "to": (first + days) * 86_400_000})
        print(f"  {urllib.parse.urlencode(question)}: {percentiles(ask, 20)}; {ask()['data'][0]['values']}")


def entropy(program, directory, events=3_000_000):
    """Estimates how small files of minutes could be, if each column were coded by how often its
    values occur in its file. Nulls, lengths of lists and dictionaries are free, except that a file
    has to name each of its users and sessions once. The order of values is not exploited."""
    import duckdb

    node, _ = until_parquet(program, directory / "node", events)
    files = [str(path) for path in node.lake.directory.glob("*/default/rollups_1m/data/*/*.parquet")]
    ask = lambda sql: duckdb.execute(sql, [files]).fetchall()
    [(rows,)] = ask("SELECT count(*) FROM read_parquet(?)")
    stored = dict(ask("SELECT split_part(path_in_schema, ',', 1), sum(total_compressed_size) FROM parquet_metadata(?) GROUP BY 1"))
    identities = ("sessions", "users")
    numbers = ("value_sum", "value_min", "value_max", "value_last", "value_last_after")
    show = lambda name, *sizes: print(f"{name:17}", *(f"{size / rows:6.2f}" for size in sizes))
    print(f"{rows} rows; bytes a row as stored, and ideally")
    ideal = {}
    for name in (*identities, "bins", *numbers):
        value = name if name in numbers else f"unnest({name})"
        [(bits, distinct, count)] = ask(f"""SELECT sum(bits * n), sum(different), sum(n) FROM (
            SELECT entropy(v) AS bits, count(DISTINCT v) AS different, count(v) AS n
            FROM (SELECT filename, {value} AS v FROM read_parquet(?)) GROUP BY filename)""")
        if name in identities:
            # The first occurrence is written out, and only the others refer to it.
            bits = distinct * COUPON_BITS + bits * (count - distinct) / count
        ideal[name] = bits / 8
        show(name, stored[name], ideal[name])
    show("these columns", sum(stored[name] for name in ideal), sum(ideal.values()))
    show("whole files", sum(map(os.path.getsize, files)))


# Name, parameters of /v1/query, and for ClickHouse what is selected besides the properties.
QUESTIONS = [
    ("by page", {"metric": "*", "group_by": "page"}, "count()"),
    ("page views by page", {"metric": "page_view", "group_by": "page"}, "count()"),
    ("by page and referrer", {"metric": "*", "group_by": "page,referrer"}, "count()"),
    ("by page and hour", {"metric": "*", "group_by": "page", "step": "1h"}, "toStartOfHour(timestamp), count()"),
    ("users by page", {"metric": "*", "group_by": "page", "agg": "users"}, "uniq(user_id)"),
]


def asked(program, directory, events=3_000_000, times=20):
    nodes = [Node(build, directory, Lake("directory", directory)) for build in builds(program)]
    day = lambda days: time.strftime("%Y-%m-%d", time.gmtime(time.time() + days * 86_400))
    period = {"from": day(-3), "to": day(1)}

    def measure(place):
        for name, question, _ in QUESTIONS:
            # Shards remember what they have read of a property, so each question gets a process that has not been asked yet.
            for node in nodes:
                with node.start():
                    # This reads the files. ClickHouse has its table in the page cache, too.
                    answer = node.get("/v1/query", **period, metric="*", group_by="ab_bucket")
                    if sum(row["values"]["count"] for row in answer["data"]) != events:
                        sys.exit(f"not all events are in {period}")
                    took = percentiles(lambda: node.get("/v1/query", **period, **question), times)
                    print(f"{node.program}, {place}, {name}: {took}", flush=True)

    node = nodes[0]
    with node.start():
        sent(program, node, events)
        until("all rows are delivered", lambda: node.gauge("tallymesh_shard_journey_rows_waiting") == 0)
    measure("as they came")
    with node.start("lake.raw=1MiB"):
        leave(node)
    measure("in Parquet")
    shutil.rmtree(node.data)
    path = stream(program, directory, events)
    with ClickHouse(directory) as server:
        server.ask("CREATE DATABASE bench ENGINE = Atomic")
        server.ask(RAW.format(name="texts"))
        server.ask(RAW.format(name="typed").replace("properties String", "properties JSON"))
        server.ask(INSERT.format(name="texts", path=path))
        server.ask("INSERT INTO bench.typed SELECT * REPLACE (properties::JSON AS properties) FROM bench.texts")
        for kind, read in (("texts", "JSONExtractString(properties, '{}')"), ("typed", "properties.{}::String")):
            for name, question, selected in QUESTIONS:
                columns = ", ".join(read.format(column) for column in question["group_by"].split(","))
                where = "" if question["metric"] == "*" else f"WHERE event = '{question['metric']}'"
                sql = f"SELECT {columns}, {selected} FROM bench.{kind} {where} GROUP BY ALL FORMAT Null"
                print(f"ClickHouse, properties as {'JSON text' if kind == 'texts' else 'type JSON'}, {name}: {percentiles(lambda: server.ask(sql), times)}")


def wide(program, directory, events=1_000_000, properties=300):
    """Each event has a page, and one of many rare properties. Those get columns if a metric counts by them."""
    path, draw, began_ms = directory / "events.ndjson", random.Random(1), int(time.time() - 7_200) * 1_000
    with open(path, "w") as out:
        for n in range(events):
            own = {"page": f"/{draw.randrange(50)}", f"p{draw.randrange(properties)}": f"v{draw.randrange(20)}"}
            print(json.dumps({"event": "view", "event_id": str(n), "timestamp": began_ms + n * 3_600_000 // events, "user_id": f"u{draw.randrange(50_000)}", "properties": own}, separators=(",", ":")), file=out)

    def search(node, **asked):
        asked |= {"from": began_ms, "to": began_ms + 3_600_000}
        while cursor := node.get("/v1/events", **asked).get("cursor"):
            if "search" not in asked:
                break
            asked["cursor"] = cursor

    for name, defined in (("JSON", 0), ("columns", properties)):

        def send(_program, node, _events):
            for first in range(0, defined, 4):
                metric = {"name": f"by_{first}", "event": ["never"], "dimensions": [f"p{n}" for n in range(first, first + 4)]}
                urllib.request.urlopen(urllib.request.Request(f"{node.url}/v1/definitions", json.dumps(metric).encode(), {"content-type": "application/json"}))
            node.tell("seed", "--file", path)

        print(name)
        node, _ = until_parquet(program, directory / name, events, send)
        print_sizes(node)
        with node.start(*SMALL):
            print("  the latest page:", percentiles(lambda: search(node), 9))
            print("  a search that finds nothing:", percentiles(lambda: search(node, search="nowhere"), 5))


def steady(program, directory, events=18_000_000, rate=300_000):
    node = Node(program, directory, Lake("directory", directory))
    names = ("shard_raw_bytes", "shard_window_bytes", "shard_window_staying_bytes", "shard_raw_file_bytes", "shard_file_bytes")
    with node.start("lake.raw=256MiB", "lake.hot=128MiB", "windows.lateness=1s"):
        command = [program, "bench", "ingest", "--url", node.url, "--events", str(events), "--offer", str(rate)]
        sending, began = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL), time.monotonic()
        print("seconds; MiB of raw events, of windows that can leave and that cannot yet, of files of events and of windows that wait for the store; files uploaded")
        while sending.poll() is None:
            time.sleep(10)
            raw, windows, staying, *files = (node.gauge(f"tallymesh_{name}") / 2**20 for name in names)
            sizes = (f"{size:6.0f}" for size in (raw, windows - staying, staying, *files))
            print(f"{time.monotonic() - began:4.0f}", *sizes, f"{node.gauge('tallymesh_history_files_stored_total'):6.0f}")
        print(json.load(urllib.request.urlopen(f"{node.url}/health")).get("warnings", "no warnings"))


def cold(program, directory, events=2_000_000, times=20):
    endpoint = os.environ.get("S3")
    lake = Lake("s3", directory, endpoint)
    node = Node(program, directory, lake)
    try:
        with node.start("windows.lateness=1s"):
            subprocess.run([program, "seed", "--url", node.url, "--days", "90", "--count", str(events), "--seed", "1"], check=True, capture_output=True)
        with node.start(*SMALL):
            leave(node)
        now = time.time()
        day = lambda days: time.strftime("%Y-%m-%d", time.gmtime(now - days * 86_400))
        month = {"metric": "page_view", "from": day(31), "to": day(1), "step": "1d"}
        quarter = {"metric": "page_view", "from": day(90), "to": day(1), "step": "1d", "group_by": "country_code", "tz": "Asia/Kathmandu"}
        for name, question in (("30 days by day", month), ("90 days by country, by days of Kathmandu: minutes", quarter)):
            first = []
            for _ in range(times):
                for path in node.copies():
                    path.unlink()
                with node.start(*SMALL):
                    began = time.monotonic()
                    answer = node.get("/v1/query", **question)
                    first.append((time.monotonic() - began) * 1e3)
            first.sort()
            print(f"{name}, grain {answer['receipt']['grain']}, {len(answer['data'])} rows: from S3 p50 {first[times // 2]:.0f}, longest of {times} {first[-1]:.0f} ms")
            with node.start(*SMALL):
                node.get("/v1/query", **question)
                print(f"  files on this disk: {percentiles(lambda: node.get('/v1/query', **question), 10 * times)}")
    finally:
        lake.close()


def main():
    whats = {"ingest": ingest, "rows": rows, "parquet": parquet, "zipf": zipf, "merged": merged, "entropy": entropy, "property": asked, "wide": wide, "steady": steady, "cold": cold}
    if len(sys.argv) < 3 or sys.argv[2] not in whats:
        sys.exit(__doc__)
    program = pathlib.Path(sys.argv[1]).resolve()
    # Use the working directory rather than memory: everything must be written to a disk.
    with tempfile.TemporaryDirectory(prefix="tallymesh-history-", dir=".") as directory:
        whats[sys.argv[2]](program, pathlib.Path(directory).resolve(), *map(int, sys.argv[3:]))


if __name__ == "__main__":
    main()
