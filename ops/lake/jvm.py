#!/usr/bin/env python3
"""Trino and Spark read the open tables, and must say what the node says. Not part of CI.

    micromamba create -p ~/trino -c conda-forge trino-server=434
    micromamba create -p ~/spark -c conda-forge pyspark
    JAVA_HOME=~/trino/lib/jvm TALLYMESH_TRINO=~/trino/opt/trino-server \\
        ~/spark/bin/python ops/lake/jvm.py target/release/tallymesh

Trino attaches the node's catalogue with Apache Iceberg's Java library. Spark has no Iceberg
runtime here: its own two Parquet readers read the files that the tables list. Every value of every
row is compared with what Arrow reads from the same files.
"""
import collections
import datetime
import json
import os
import pathlib
import sys
import tempfile
import urllib.request

import pyarrow.parquet
from flights import ROOT, Lake, Node, Server, free_port, until

TABLES = {"events": None, "rollups_1m": "1m", "rollups_1h": "1h", "rollups_1d": "1d"}
# All, exactly one partition, a part of one, and across the border between two.
RANGES = [
    ("2013-01-01", "2013-04-01"),
    ("2013-02-01", "2013-03-01"),
    ("2013-01-10", "2013-01-12"),
    ("2013-01-31", "2013-02-02"),
]
METRICS = ["flight_departed", "flight_cancelled", "odd"]
METADATA = ["files", "snapshots", "partitions", "manifests", "history", "refs", "properties"]
SMALL_JVM = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
failures = []


def check(what, found, right):
    if found != right:
        failures.append(what)
        print(f"WRONG {what}: {str(found)[:500]}, not {str(right)[:500]}", flush=True)


def odd_events(numbers):
    """Events for the columns that flights leave empty. An hour has over 1,024 of their users."""
    for n in numbers:
        properties = {
            "Größe": ["ß", "日本語", "🛫" * 40, ""][n % 4],
            "price": "n/a" if n % 50 == 7 else n / 8 - 100,
            "is_new": n % 3 == 0,
            "tags": [n, "a", {"b": None}],
            "page title": f"title {n}",
            # Names that Trino uses, and that the partition once had.
            "$path": "/home",
            "time_month": "February",
        }
        yield {
            "event": "odd",
            "event_id": f"odd-{n}",
            "timestamp": "2013-02-28T23:59:59.999Z" if n % 9 else "2013-03-01T00:00:00Z",
            "user_id": f"ü{n}",
            "anonymous_id": f"a{n % 5}",
            "session_id": f"s{n}",
            "country": "DE",
            "device_type": "mobile",
            "value": n % 7 - 3,
            "weight": 2.5 if n % 4 == 0 else 1,
            "properties": properties,
        }


def send(node, events):
    body = "\n".join(map(json.dumps, events)).encode()
    headers = {"Content-Type": "application/x-ndjson"}
    urllib.request.urlopen(urllib.request.Request(f"{node.url}/v1/events", body, headers)).read()


class Trino(Server):
    """A Trino of one process, with only the Iceberg connector."""

    def __init__(self, directory):
        home, port = pathlib.Path(os.environ["TALLYMESH_TRINO"]), free_port()
        self.url = f"http://127.0.0.1:{port}"
        (directory / "plugin").mkdir(parents=True)
        (directory / "plugin/iceberg").symlink_to(home / "plugin/iceberg")
        settings = {
            "node.environment": "test",
            "node.bind-ip": "127.0.0.1",
            "node.internal-address": "127.0.0.1",
            "http-server.http.port": port,
            "http-server.log.enabled": "false",
            "discovery.uri": self.url,
            "plugin.dir": directory / "plugin",
            "catalog.management": "dynamic",
            "catalog.store": "memory",
        }
        (directory / "config").write_text("".join(f"{k}={v}\n" for k, v in settings.items()))
        java = [f"{os.environ['JAVA_HOME']}/bin/java", "-Xmx2g", *SMALL_JVM]
        command = [*java, f"-Dconfig={directory}/config", "-cp", f"{home}/lib/*"]
        info = f"{self.url}/v1/info"
        with open(directory / "log", "w") as log:
            super().__init__([*command, "io.trino.server.TrinoServer"], info, log)
        until("Trino has started", lambda: not json.load(urllib.request.urlopen(info))["starting"])

    def ask(self, sql):
        """Returns the rows as dictionaries. Raises `RuntimeError` if the statement fails."""
        headers = {"X-Trino-User": "test", "X-Trino-Time-Zone": "UTC"}
        headers["X-Trino-Client-Capabilities"] = "PARAMETRIC_DATETIME"
        request = urllib.request.Request(f"{self.url}/v1/statement", sql.encode(), headers)
        rows = []
        while request:
            page = json.load(urllib.request.urlopen(request))
            if "error" in page:
                raise RuntimeError(f"{sql}: {page['error']['message']}")
            names = [column["name"] for column in page.get("columns", [])]
            rows += [dict(zip(names, row)) for row in page.get("data", [])]
            request = page.get("nextUri")
        return rows

    def one(self, sql):
        return list(self.ask(sql)[0].values())

    def attach(self, name, url, more=None):
        settings = {"iceberg.catalog.type": "rest", "iceberg.rest-catalog.uri": f"{url}/iceberg"}
        listed = ", ".join(f"\"{k}\" = '{v}'" for k, v in {**settings, **(more or {})}.items())
        self.ask(f"CREATE CATALOG {name} USING iceberg WITH ({listed})")


def counted(rows):
    """Rows in a form that is the same for all readers. A missing column is like a null."""

    def plain(name, value):
        if isinstance(value, datetime.datetime):
            return value.astimezone(datetime.timezone.utc).strftime("%Y-%m-%d %H:%M:%S.%f UTC")
        if name == "dimensions":
            return tuple(sorted(dict(value).items()))
        return tuple(value) if isinstance(value, list) else value

    cells = lambda row: ((k.lower(), plain(k, v)) for k, v in row.items() if v is not None)
    return collections.Counter(frozenset(cells(row)) for row in rows)


def check_rows(what, rows, right):
    found = counted(rows)
    check(what, list(found - right)[:1], list(right - found)[:1])


def check_figures(trino, node, catalogue):
    for first, end in RANGES:
        within = f"time >= TIMESTAMP '{first} 00:00 UTC' AND time < TIMESTAMP '{end} 00:00 UTC'"
        for metric in METRICS:
            asked = {"metric": metric, "from": first, "to": end, "agg": "events,count,sum"}
            rows = node.get("/v1/query", **asked)["data"]
            values = rows[0]["values"] if rows else {}
            right = [values.get(name) or 0 for name in ("events", "count", "sum")]
            for table, grain in TABLES.items():
                sums = "count(*), sum(coalesce(weight, 1)), sum(value * coalesce(weight, 1))"
                which = f"event = '{metric}'"
                if grain:
                    sums = "sum(events), sum(coalesce(count, events)), sum(value_sum)"
                    which = f"metric = '{metric}' AND NOT defined"
                sql = f"SELECT {sums} FROM {catalogue}.default.{table} WHERE {which} AND {within}"
                check(sql, [figure or 0 for figure in trino.one(sql)], right)


def check_tables(trino, catalogue):
    """Returns the files of each table, and their rows as Arrow reads them."""
    tables = {}
    for table in TABLES:
        name = lambda suffix="": f'{catalogue}.default."{table}{suffix}"'
        about = {}
        for kind in METADATA:
            try:
                about[kind] = trino.ask(f"SELECT * FROM {name('$' + kind)}")
            except RuntimeError as error:
                check(f"{table}${kind}", error, "rows")
        paths = [file["file_path"].removeprefix("file://") for file in about["files"]]
        read = lambda path: pyarrow.parquet.ParquetFile(path).read().to_pylist()
        right = counted(row for path in paths for row in read(path))
        check_rows(f"{table} in Trino", trino.ask(f"SELECT * FROM {name()}"), right)
        for kind in ("files", "partitions"):
            check(f"{table}${kind}", sum(row["record_count"] for row in about[kind]), right.total())
        for snapshot in about["snapshots"]:
            rows = [int(snapshot["summary"]["total-records"])]
            at = f"TIMESTAMP AS OF TIMESTAMP '{snapshot['committed_at']}'"
            for then in (f"VERSION AS OF BIGINT '{snapshot['snapshot_id']}'", at):
                sql = f"SELECT count(time) FROM {name()} FOR {then}"
                check(sql, trino.one(sql), rows)
        print(f"Trino: {table}, {right.total()} rows in {len(paths)} files", flush=True)
        tables[table] = paths, right
    return tables


def check_spark(tables, directory):
    from pyspark.sql import SparkSession

    settings = {
        "spark.driver.extraJavaOptions": " ".join(SMALL_JVM),
        "spark.driver.host": "127.0.0.1",
        "spark.sql.warehouse.dir": str(directory),
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
        for is_vectorised in (True, False):
            spark.conf.set("spark.sql.parquet.enableVectorizedReader", is_vectorised)
            for table, (paths, right) in tables.items():
                frame = spark.read.option("mergeSchema", True).parquet(*paths)
                what = f"{table} in Spark, vectorised: {is_vectorised}"
                check_rows(what, frame.toArrow().to_pylist(), right)
                # Filters make it skip pages and row groups by our statistics.
                for column, value in [("event", "odd"), ("metric", "odd"), ("user_id", "N14228")]:
                    if column in frame.columns:
                        rows = sum(n for row, n in right.items() if (column, value) in row)
                        found = frame.where(frame[column] == value).count()
                        check(f"{what}, {column}", found, rows)
                print(what, flush=True)


def fill(node):
    """Imports events, and returns the running node. Some are in files and some in memory."""
    with node.start("windows.lateness=1s"):
        node.tell("seed", "--file", str(ROOT / "ops/examples/flights-january.ndjson.gz"))
    return node.start("lake.hot=1MiB", "lake.raw=1MiB", "windows.lateness=1s")


def add_snapshots(node):
    """Makes every table have an older snapshot, with fewer rows and columns."""

    def rows(table):
        url = f"{node.url}/iceberg/v1/namespaces/default/tables/{table}"
        snapshots = json.load(urllib.request.urlopen(url))["metadata"]["snapshots"]
        return snapshots[-1]["summary"]["total-records"]

    before = {table: rows(table) for table in TABLES}
    send(node, odd_events(range(1_500)))
    until("the tables are updated", lambda: all(rows(table) != before[table] for table in TABLES))


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    os.nice(10)
    with tempfile.TemporaryDirectory(prefix="tallymesh-jvm-") as directory:
        directory, program = pathlib.Path(directory), pathlib.Path(sys.argv[1]).resolve()
        lake = Lake("directory", directory)
        node = Node(program, directory, lake, "--config", ROOT / "ops/examples/flights.toml")
        with fill(node):
            until("history is in the store", node.has_left)
            add_snapshots(node)
            with Trino(directory / "trino") as trino:
                trino.attach("tallymesh", node.url)
                check_figures(trino, node, "tallymesh")
                tables = check_tables(trino, "tallymesh")
        check_spark(tables, directory / "spark")
    sys.exit(f"{len(failures)} checks failed" if failures else 0)


if __name__ == "__main__":
    main()
