#!/usr/bin/env python3
"""What `tallymesh lake repair` does when a busy shard loses all its hours and days, and then its minutes.

    ops/setup.sh --duckdb
    ~/.cache/tallymesh-duckdb/bin/python ops/bench/repair.py target/release/tallymesh [another build ...]

The first build makes the files. The builds then take turns until one has repaired the loss. The minutes come from a backup.
DuckDB reads the files that the open tables name, before and afterwards. EVENTS sets the size of the day.
"""
import collections
import concurrent.futures
import csv
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

import duckdb
from held import memory_mib
from history import ROOT, SMALL, Lake, Node, leave, until
from pyiceberg.catalog import load_catalog

EVENTS = int(os.environ.get("EVENTS", 8_000_000))
SETTINGS = ("cluster.shards=1", "retention.journeys=0s", "retention.raw=0s", "logs.level=error")
# A window may have parts in several files, which may repeat each other's users. Beyond 1,024 of them a part has a sketch
# in place of a list, so large windows are compared by their registers.
IDENTITIES = """CASE WHEN sum(events) <= 1024 THEN list_sort(list_distinct(flatten(list({0}))))
    ELSE tm_registers(list_reverse_sort(list_filter(flatten(list(list_concat(list_transform({0}, lambda c: (c & 8191) * 64 + ((c >> 26) & 63)),
        list_transform({0}_hll, lambda value, i: (i - 1) * 64 + value)))), lambda mark: mark % 64 > 0))) END AS {0}"""
HASHES = ", ".join(f"bit_xor(hash(place, {name})) >> 48" for name in ("events", "total", "least", "most", "users", "sessions"))
FINGERPRINT = f"""SELECT count(*), sum(events), {HASHES} FROM (
    SELECT (metric, defined, time, source, device_type, country_code) AS place, sum(events) AS events, sum(value_sum)::DECIMAL(18, 2) AS total,
        min(coalesce(value_min, value_sum))::DECIMAL(18, 2) AS least, max(coalesce(value_max, value_sum))::DECIMAL(18, 2) AS most,
        {IDENTITIES.format("users")}, {IDENTITIES.format("sessions")}
    FROM read_parquet(?) GROUP BY place)"""


def published(node, table):
    """Waits until a table names only files that exist, and returns them."""
    catalog, paths = load_catalog("bench", uri=f"{node.url}/iceberg"), []

    def are_there():
        paths[:] = [task.file.file_path.removeprefix("file://") for task in catalog.load_table(("default", table)).scan().plan_files()]
        return paths and all(map(os.path.exists, paths))

    until(f"{table} is published", are_there, pause_s=5)
    return paths


def fingerprints(node, tables):
    found = {}
    for table in tables:
        paths = published(node, table)
        found[table] = duckdb.execute(FINGERPRINT, [paths]).fetchone()
        print(f"  {table}: {len(paths)} files, {sum(map(os.path.getsize, paths)) >> 20} MiB; windows, events, hashes: {found[table]}")
    return found


def repair(node, server):
    command = [node.program, "lake", "repair", "--url", node.url, "-o", "csv"]
    began, at_first = time.monotonic(), memory_mib(server.process.pid)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        run, peak = pool.submit(subprocess.run, command, capture_output=True, text=True), at_first
        while concurrent.futures.wait([run], timeout=0.05).not_done:
            peak = max(peak, memory_mib(server.process.pid))
    outcomes = collections.Counter(f"{row['outcome']} {row['why']}".strip() for row in csv.DictReader(run.result().stdout.splitlines()))
    print(f"{node.program.name}: {time.monotonic() - began:.0f} s, from {at_first:.0f} to at most {peak:.0f} MiB; {dict(outcomes)}", flush=True)
    return run.result().returncode == 0


def lose_and_repair(node, programs, tables, backups=None):
    with node.start(*SETTINGS, *SMALL):
        leave(node)
        # Tables name the last files about a minute later.
        time.sleep(70)
        before = fingerprints(node, tables)
        if backups:
            node.tell("backup", backups)
    for table in tables:
        shutil.rmtree(next(node.lake.directory.glob(f"*/default/{table}/data")))
    for node.program in programs:
        with node.start(*SETTINGS, *SMALL) as server:
            if repair(node, server):
                leave(node)
                time.sleep(70)
                return fingerprints(node, tables) == before
    return False


def main(programs, directory):
    duckdb.execute((ROOT / "ops/lake/duckdb.sql").read_text())
    node = Node(programs[0], directory, Lake("directory", directory))
    # A few events come late, so their file overlaps with all the others.
    for seed, events in enumerate((EVENTS, EVENTS // 100)):
        with node.start(*SETTINGS, "windows.lateness=1s"):
            node.tell("bench", "ingest", "--events", str(events), "--seed", str(seed))
            until("every window is sealed", lambda: node.gauge("tallymesh_shard_open_rows") == 0)
        with node.start(*SETTINGS, *SMALL):
            leave(node)
    if not lose_and_repair(node, programs, ("rollups_1h", "rollups_1d")):
        sys.exit("the hours and days are not as they were")
    # Older builds may be unable to read the shard by now.
    if not lose_and_repair(node, [node.program], ("rollups_1m",), directory / "backups"):
        sys.exit("the minutes are not as they were")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="tallymesh-repair-", dir=".") as place:
        main([pathlib.Path(word).resolve() for word in sys.argv[1:]], pathlib.Path(place).resolve())
