#!/usr/bin/env python3
"""A year of flights whose history is in a store alone: the node, DuckDB and ClickHouse must all say what a plain count of the file says.

    ops/lake/flights.py target/release/tallymesh ops/examples/flights-january.ndjson.gz [directory|s3]

Events are imported with `tallymesh seed`. Then windows and raw events leave for the store, every copy of them on the node's disk is deleted, and each figure is asked again.
`make flights-year FILE=flights.ndjson.gz` gets the programs that it needs, and runs it for a directory and for S3.
"""
import collections
import glob
import gzip
import importlib.util
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from xml.etree import ElementTree

from coupons import users_by_coupon

ROOT = pathlib.Path(__file__).resolve().parents[2]
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME", pathlib.Path.home() / ".cache"))
CLICKHOUSE = os.environ.get("TALLYMESH_CLICKHOUSE", CACHE / "tallymesh-clickhouse/clickhouse")
MOTO = os.environ.get("TALLYMESH_MOTO", CACHE / "tallymesh-moto/bin/moto_server")
RANGE = {"from": "2013-01-01", "to": "2014-01-03"}
OBJECTS_MAX = 1_000
PAGE_EVENTS = 1_000
# The figures that the data's publisher gives for the whole year.
YEAR = {
    "events": 336_776,
    "event ids": 336_776,
    "departed": 328_521,
    "cancelled": 8_255,
    "values": 328_521,
    "sum of values": 4_152_200,
    "users": 4_043,
    "users of departed": 4_037,
    "first": "2013-01-01T10:17:00Z",
    "last": "2014-01-01T05:26:00Z",
}


def count(path):
    """Computes the same figures for any file, the slow and obvious way. Also returns the ids of its users."""
    events = [json.loads(line) for line in gzip.open(path)]
    departed = [event for event in events if event["event"] == "flight_departed"]
    values = [event["value"] for event in events if event.get("value") is not None]
    users = lambda of: {event["user_id"] for event in of if event.get("user_id")}
    times = [event["timestamp"] for event in events]
    figures = [len(events), len({event["event_id"] for event in events}), len(departed), len(events) - len(departed)]
    figures += [len(values), round(sum(values)), len(users(events)), len(users(departed)), min(times), max(times)]
    return dict(zip(YEAR, figures)), users(events)


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def until(what, is_so, within_s=600, pause_s=0.25):
    began = time.monotonic()
    while not is_so():
        if time.monotonic() - began > within_s:
            sys.exit(f"{what}: not after {within_s} s")
        time.sleep(pause_s)


class Server:
    """A server process that is stopped at the end of the `with` block."""

    def __init__(self, command, ready, log=subprocess.DEVNULL, **environment):
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log, env={**os.environ, **environment})
        try:
            until(f"{command[0]} is ready", lambda: self.process.poll() is not None or answers(ready), 300)
        except BaseException:
            self.process.kill()
            raise
        if self.process.poll() is not None:
            sys.exit(f"{command[0]} ended with {self.process.returncode}")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()

    def cpu_s(self):
        """Seconds of CPU that it has used."""
        fields = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def answers(request):
    try:
        return urllib.request.urlopen(request, timeout=10).status == 200
    except OSError:
        return False


class ClickHouse(Server):
    """The engine with its own HTTP handler; `ops/setup.sh --clickhouse` gets it."""

    def __init__(self, directory):
        port = free_port()
        self.url = f"http://127.0.0.1:{port}/?session_id=one&output_format_json_quote_64bit_integers=0"
        # The last query keeps it running.
        forever = """SYSTEM START LISTEN HTTP; SELECT sleepEachRow(1) FROM numbers(100000000)
            SETTINGS max_block_size = 1, function_sleep_max_microseconds_per_block = 0 FORMAT Null"""
        command = [CLICKHOUSE, "--path", directory / "clickhouse", "--listen_host", "127.0.0.1", "--http_port", port, "--query", forever]
        super().__init__([str(word) for word in command], f"http://127.0.0.1:{port}/ping")

    def ask(self, statement):
        try:
            return urllib.request.urlopen(self.url, statement.encode()).read().decode()
        except urllib.error.HTTPError as error:
            sys.exit(f"ClickHouse: {error.read().decode()[:1000]}\n{statement[:1000]}")


class Lake:
    """Where the history goes."""

    def __init__(self, kind, directory, endpoint=None):
        """`endpoint` is that of an S3 server that runs already."""
        self.directory, self.keys, self.server, self.url = directory / "store", {}, None, str(directory / "store")
        if kind == "s3":
            self.keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
            port = free_port()
            address = endpoint or f"http://127.0.0.1:{port}"
            bucket = urllib.request.Request(f"{address}/flights", method="PUT")
            if endpoint:
                # The bucket may already exist.
                answers(bucket)
            else:
                self.server = Server([str(MOTO), "-H", "127.0.0.1", "-p", str(port)], bucket)
            self.url = f"s3://flights/history?endpoint={address}&region=us-east-1"
            self.bucket = bucket.full_url

    def objects(self):
        """The names of everything in the store, whether a table names it or not."""
        if not self.keys:
            return [str(path) for path in self.directory.rglob("*") if path.is_file()]
        names, asked = [], {"list-type": 2, "prefix": "history/"}
        while True:
            with urllib.request.urlopen(f"{self.bucket}?{urllib.parse.urlencode(asked)}") as answer:
                page = ElementTree.parse(answer)
            names += [key.text for key in page.iterfind("{*}Contents/{*}Key")]
            if page.findtext("{*}IsTruncated") != "true":
                return names
            asked["continuation-token"] = page.findtext("{*}NextContinuationToken")

    def close(self):
        if self.server:
            self.server.__exit__()


class Node:
    def __init__(self, program, directory, lake, *configured):
        self.program, self.data, self.lake, self.configured = program, directory / "node", lake, configured
        self.url = f"http://127.0.0.1:{free_port()}"

    def start(self, *settings):
        sets = [word for setting in (f"lake.url={self.lake.url}", "logs.level=warn", *settings) for word in ("--set", setting)]
        command = [self.program, "serve", *self.configured, "--data-dir", self.data, "--http", self.url.removeprefix("http://"), *sets]
        return Server([str(word) for word in command], f"{self.url}/ready", log=None, **self.lake.keys)

    def tell(self, *words):
        return subprocess.run([self.program, *words, "--url", self.url], check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True).stdout

    def get(self, path, **parameters):
        with urllib.request.urlopen(f"{self.url}{path}?{urllib.parse.urlencode({**RANGE, **parameters})}") as answer:
            return json.load(answer)

    def gauges(self, *names):
        lines = urllib.request.urlopen(f"{self.url}/metrics").read().decode().splitlines()
        return [sum(float(line.rsplit(" ", 1)[1]) for line in lines if line.split("{")[0].split(" ")[0] == name) for name in names]

    def gauge(self, name):
        return self.gauges(name)[0]

    def has_left(self):
        """Whether no more than 1 MiB of windows is in memory, and the store has the rest."""
        raw = self.gauge("tallymesh_shard_raw_bytes") <= 1 << 20 and self.gauge("tallymesh_shard_raw_file_bytes") == 0
        return raw and self.gauge("tallymesh_shard_window_bytes") <= 1 << 20 and self.gauge("tallymesh_shard_file_bytes") == 0

    def copies(self):
        """Files of history on this machine's disk."""
        return [path for path in self.data.rglob("*.parquet") if path.is_file()]

    def secret(self):
        """The key of the default tenant's hashes. No answer has it, but the node's own directory does."""
        state = json.loads((self.data / "metadata.json").read_text())["state"]
        return bytes.fromhex(state["tenants"]["default"]["identity_secret"])

    def event_ids(self):
        """How many different ids the raw events have, read page by page."""
        ids, asked = set(), {"limit": PAGE_EVENTS}
        while True:
            page = self.get("/v1/events", **asked)
            assert page["receipt"]["complete"], page["receipt"]
            ids.update(event["event_id"] for event in page["data"])
            if not page.get("cursor"):
                return len(ids)
            asked["cursor"] = page["cursor"]

    def figures(self):
        def ask(metric, **more):
            answer = self.get("/v1/query", metric=metric, **more)
            assert answer["receipt"]["complete"], answer["receipt"]
            return answer["data"][0]

        every = ask("*", agg="events,sum,avg")["values"]
        users = [ask(metric, agg="users", exact=1)["values"]["users"] for metric in ("*", "flight_departed")]
        names = [ask(metric, agg="events")["values"]["events"] for metric in ("flight_departed", "flight_cancelled")]
        first = ask("*", to="2013-01-02", step="1m", limit=1)["time"]
        last = self.get("/v1/events", limit=1)["data"][0]["timestamp"]
        values = round(every["sum"] / every["avg"])
        return [every["events"], self.event_ids(), *names, values, every["sum"], *users, first, last]


EVENTS = """SELECT count(*), count(DISTINCT event_id), {departed}, {cancelled}, count(value), sum(value), count(DISTINCT user_id), {users},
    {micros}(min(time)), {micros}(max(time)) FROM {table}"""


def moment(micros):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(micros // 1_000_000))


def duckdb_figures(lines):
    import duckdb

    connection = duckdb.connect()
    for name in ("avro", "httpfs", "iceberg"):
        folder = os.path.dirname(importlib.util.find_spec(f"duckdb_extension_{name}").origin)
        (extension,) = glob.glob(f"{folder}/extensions/*/{name}.duckdb_extension")
        connection.execute(f"LOAD '{extension}'")
    connection.execute((ROOT / "ops/lake/duckdb.sql").read_text())
    connection.execute(lines["DuckDB"])
    of = lambda name: f"count(*) FILTER (event = 'flight_{name}')"
    users = "count(DISTINCT user_id) FILTER (event = 'flight_departed')"
    sql = EVENTS.format(departed=of("departed"), cancelled=of("cancelled"), users=users, micros="epoch_us", table="tallymesh.default.events")
    figures = list(connection.execute(sql).fetchone())
    rollups = """SELECT sum(events)::BIGINT, sum(value_count)::BIGINT, sum(value_sum), tm_distinct(users, users_hll)::BIGINT
        FROM tallymesh.default.{table} WHERE NOT defined"""
    counted = [connection.execute(rollups.format(table=f"rollups_{grain}")).fetchone() for grain in ("1m", "1h", "1d")]
    listed = "SELECT DISTINCT unnest(users)::BIGINT & 4294967295 FROM tallymesh.default.rollups_{grain} WHERE NOT defined"
    coupons = {grain: {row[0] for row in connection.execute(listed.format(grain=grain)).fetchall()} for grain in ("1m", "1h", "1d")}
    return [*figures[:8], *map(moment, figures[8:])], counted, coupons


def clickhouse_figures(lines, directory):
    of = lambda name: f"countIf(event = 'flight_{name}')"
    users = "uniqExactIf(user_id, event = 'flight_departed')"
    sql = EVENTS.format(departed=of("departed"), cancelled=of("cancelled"), users=users, micros="toUnixTimestamp64Micro", table="tallymesh.`default.events`")
    rollups = """SELECT sum(events), sum(value_count), sum(value_sum), tm_distinct(users, users_hll)
        FROM tallymesh.`default.{table}` WHERE NOT defined FORMAT JSONCompactEachRow"""
    functions = [line for line in (ROOT / "ops/lake/clickhouse.sql").read_text().splitlines() if not line.startswith("--")]
    script = [*"\n".join(functions).split(";\n"), *lines["ClickHouse"].split("; "), f"{sql} FORMAT JSONCompactEachRow"]
    script += [rollups.format(table=f"rollups_{grain}") for grain in ("1m", "1h", "1d")]
    with ClickHouse(directory) as clickhouse:
        told = [clickhouse.ask(statement.strip().rstrip(";")) for statement in script if statement.strip()]
    figures, *counted = [json.loads(answer) for answer in told if answer]
    return [*figures[:8], *map(moment, figures[8:])], [tuple(row) for row in counted]


def run(program, file, kind, facts, users, directory):
    lake = Lake(kind, directory)
    node = Node(program, directory, lake, "--config", ROOT / "ops/examples/flights.toml")
    try:
        # Windows are closed at once, not after minutes.
        with node.start("windows.lateness=1s"):
            print(f"== {kind}: importing", flush=True)
            node.tell("seed", "--file", str(file))
        # The smallest memory limits allowed.
        small = ("lake.hot=1MiB", "lake.raw=1MiB", "windows.lateness=1s")
        with node.start(*small):
            until("everything is in the store", node.has_left)
        copies = node.copies()
        for path in copies:
            path.unlink()
        with node.start(*small):
            lines = dict(line.split(None, 1) for line in node.tell("lake", "url").splitlines())
            lines = {name: line.replace("ACCESS_KEY", "key").replace("SECRET_KEY", "secret") for name, line in lines.items()}
            ours = node.figures()
            (duckdb, by_duckdb, coupons), (clickhouse, by_clickhouse) = duckdb_figures(lines), clickhouse_figures(lines, directory)
            tables = json.loads(node.tell("lake", "status", "-o", "json"))["tables"]
            objects = lake.objects()
    finally:
        lake.close()
    print(f"{len(copies)} copies on the node's disk were deleted")
    print(f"{'':20} {'the file':>22} {'the API':>22} {'DuckDB':>22} {'ClickHouse':>22}")
    wrong = []
    for name, row in zip(facts, zip(facts.values(), ours, duckdb, clickhouse)):
        print(f"{name:20} " + " ".join(f"{figure:>22}" for figure in row))
        wrong += [name] if any(figure != row[0] for figure in row) else []
    # Rollups have 32-bit coupons of users, keyed anew for each node. Among 4 043 users, two share one in about 4 runs of 100.
    # So rollups must have exactly the coupons that the users have with this node's secret.
    sharing = users_by_coupon(node.secret(), users)
    for shared in sorted(ids for ids in sharing.values() if len(ids) > 1):
        print(f"{' and '.join(shared)} have the same coupon, and are one user in rollups")
    wrong += [f"rollups_{grain}: {len(found ^ set(sharing))} coupons differ" for grain, found in coupons.items() if found != set(sharing)]
    counted = (facts["events"], facts["values"], facts["sum of values"], len(sharing))
    wrong += [f"rollups: {row}, not {counted}" for row in by_duckdb + by_clickhouse if row != counted]
    # Metadata counts, too, and so do files that were merged and wait a day to be deleted.
    kinds = collections.Counter(pathlib.PurePath(name).suffix or "other" for name in objects)
    by_kind = ", ".join(f"{number} {suffix}" for suffix, number in kinds.most_common())
    print(f"{len(objects)} objects in the store: {by_kind}")
    print("files of tables: " + ", ".join(f"{table['name']} {table['files']}" for table in tables))
    wrong += [] if 0 < len(objects) < OBJECTS_MAX else [f"{len(objects)} objects"]
    if wrong:
        sys.exit(f"wrong: {wrong}")


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    program, file = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
    facts, users = count(file)
    if facts["events"] == YEAR["events"] and facts != YEAR:
        sys.exit(f"the file is not that of the year: {facts}")
    for kind in sys.argv[3:] or ["directory", "s3"]:
        # Use the working directory rather than memory: the history must be written to a disk.
        with tempfile.TemporaryDirectory(prefix="tallymesh-flights-", dir=".") as directory:
            run(program, file, kind, facts, users, pathlib.Path(directory).resolve())


if __name__ == "__main__":
    main()
