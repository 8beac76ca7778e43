#!/usr/bin/env python3
"""Exports to a real ClickHouse cluster while its servers fail, and checks what each replica has.

    make clickhouse-cluster
    make clickhouse-cluster CASE="replica_down keeper_down" CLICKHOUSE=24.8
"""

import argparse
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cluster import Cluster, fetch, until
from fleet import Fleet

CASES = {}
TWO_BY_TWO = [[0, 1], [2, 3]]
# Repairs are off elsewhere, because they would hide it if the export skipped events.
REPAIRS = dict(repair_events="1d", compare_every="1m")


def case(shards):
    return lambda play: CASES.setdefault(play.__name__, (play, shards))


class Export:
    """A Tallymesh fleet, and a plain list of the events that ClickHouse should have."""

    def __init__(self, binary, cluster):
        self.binary, self.cluster, self.fleet = binary, cluster, None
        self.events, self.forgotten, self.sent = [], set(), 0

    def options(self, **settings):
        defaults = dict(url=self.cluster.url(0), cluster="test", events="true", open_every="5s")
        defaults["repair_events"] = "0s"
        return [f"--set=clickhouse.{name}={to}" for name, to in (defaults | settings).items() if to]

    def start(self, nodes=1, **settings):
        self.fleet = Fleet(self.binary, nodes, nodes, self.cluster.directory)
        for command in self.fleet.commands:
            command += self.options(**settings)
        self.fleet.start()
        self.send()

    def restart(self):
        self.fleet.stop()
        self.fleet.start()

    def command(self, name, **settings):
        command = [self.binary, "clickhouse", name, *self.options(**settings)]
        return subprocess.check_output(command, text=True)

    def post(self, path, body):
        url, text = f"http://127.0.0.1:{self.fleet.http[0]}{path}", json.dumps(body)
        until(path, lambda: bool(fetch(url, text, {"content-type": "application/json"})))

    def get(self, path):
        return [fetch(f"http://127.0.0.1:{port}{path}") for port in self.fleet.http]

    def warnings(self):
        return [text for of in self.get("/health") for text in json.loads(of).get("warnings", [])]

    def until_warning(self, part):
        until(f"a warning with `{part}`", lambda: any(part in text for text in self.warnings()))

    def metric(self, name):
        """The values of `tallymesh_clickhouse_<name>` on all nodes."""
        line = re.compile(rf"^tallymesh_clickhouse_{name} (.*)", re.MULTILINE)
        return [float(line.search(text)[1]) for text in self.get("/metrics")]

    def check_repaired(self, events):
        """Waits for a comparison on every node, and checks how many events were sent again."""
        now = time.time()
        until("a comparison", lambda: min(self.metric("events_compared_timestamp_seconds")) > now)
        repaired = sum(self.metric("repaired_events_total"))
        assert repaired == events, f"{repaired} events were sent again, not {events}"

    def send(self):
        events = [
            dict(event="abc"[n % 3], event_id=str(n), user_id=f"u{n % 50}", source=f"s{n % 41}")
            for n in range(self.sent, self.sent + 1_000)
        ]
        self.post("/v1/events", events)
        self.events += events
        self.sent += len(events)

    def delete(self):
        """Deletes the events of one name, and forgets one person."""
        requests = {"delete": {"event": "b", "from": "2026-01-01"}, "forget": {"users": ["u7"]}}
        for path, body in requests.items():
            self.post(f"/v1/events/{path}", body)
            until(path, lambda: '"running"' not in self.get("/v1/events/deletions")[0])
        self.events = [event for event in self.events if event["event"] != "b"]
        self.forgotten |= {event["event_id"] for event in self.events if event["user_id"] == "u7"}

    def check(self, *servers):
        """Waits for the right numbers on these servers, or on all. Each reads its own replica."""
        ids = {event["event_id"] for event in self.events} - self.forgotten
        events = "SELECT count(), sum(toUInt64(event_id)) FROM analytics.product_events"
        rollups = "SELECT sum(events) FROM analytics.metrics_daily"
        right = {events: f"{len(ids)}\t{sum(map(int, ids))}", rollups: str(len(self.events))}
        for server in servers or self.cluster.running:
            for sql, answer in right.items():
                until(f"server {server}: {sql}", lambda: self.cluster.ask(server, sql), answer)

    def check_settled(self):
        self.check()
        pending = re.compile(r"^tallymesh_clickhouse_pending_\w+ [^0].*", re.MULTILINE)
        until("pending work", lambda: pending.findall("\n".join(self.get("/metrics"))), [])
        until("warnings", lambda: [text for text in self.warnings() if "ClickHouse" in text], [])


@case(TWO_BY_TWO)
def three_nodes_create_the_tables(cluster, export):
    export.start(nodes=3)
    export.check()
    for server in cluster.running:
        assert cluster.ask(server, "SELECT count() FROM analytics.events") != "0"
    export.delete()


@case(TWO_BY_TWO)
def replica_down(cluster, export):
    """The node starts while the first replica of each shard is down."""
    export.start(url=cluster.url(1))
    export.check()
    cluster.kill(0)
    cluster.kill(2)
    export.send()
    export.check()
    export.restart()
    export.send()
    export.delete()
    export.check_settled()
    cluster.start(0, 2)


@case([[0, 1]])
def replica_down_from_the_start(cluster, export):
    cluster.kill(1)
    export.start()
    export.until_warning("cannot list the tables on all servers")
    cluster.start(1)


@case([[0, 1]])
def restart_beside_a_dead_replica(cluster, export):
    export.start()
    export.check()
    cluster.kill(1)
    export.restart()
    export.send()
    export.check_settled()
    cluster.start(1)


@case(TWO_BY_TWO)
def configured_server_down(cluster, export):
    export.start()
    export.check()
    cluster.kill(0)
    export.send()
    export.delete()


@case([[0, 1], [2]])
def replica_hangs(cluster, export):
    export.start(url=cluster.url(1))
    export.check()
    cluster.running[0].send_signal(signal.SIGSTOP)
    export.send()
    export.check(1)
    cluster.running[0].send_signal(signal.SIGCONT)


@case([[0, 1]])
def restart_beside_a_hanging_replica(cluster, export):
    export.start()
    export.check()
    cluster.running[1].send_signal(signal.SIGSTOP)
    export.restart()
    export.send()
    export.check(0)
    cluster.running[1].send_signal(signal.SIGCONT)


@case([[0, 1]])
def keeper_down(cluster, export):
    export.start()
    export.check()
    cluster.kill_keeper()
    export.send()
    export.delete()
    export.until_warning("ClickHouse (retrying)")
    cluster.start_keeper()


@case([[0, 1]])
def balancer_before_replicas_that_lag(cluster, export):
    export.start(url=cluster.start_balancer())
    export.check()
    cluster.ask(0, "SYSTEM STOP FETCHES ON CLUSTER test")
    export.send()
    sent = "SELECT uniqExact(event_id) FROM clusterAllReplicas(test, analytics.events)"
    until("the insert", lambda: cluster.ask(0, sent), str(export.sent))
    export.delete()
    until("a mutation", lambda: cluster.ask(0, "SELECT count() > 0 FROM system.mutations"), "1")
    cluster.ask(0, "SYSTEM START FETCHES ON CLUSTER test")


@case([[0]])
def shards_added(cluster, export):
    export.start()
    for shards in [[0], [1]], [[0], [1], [2]]:
        export.check()
        cluster.reshape(shards)
        export.restart()
        export.send()
    export.delete()


@case([[0]])
def shard_added_in_front(cluster, export):
    export.start()
    export.check()
    cluster.macros = {0: 0, 1: 1}
    cluster.reshape([[1], [0]])
    export.restart()
    export.until_warning("add new ones at the end")
    cluster.reshape([[0], [1]])
    export.send()


@case([[0]])
def only_one_node_restarts_for_a_new_shard(cluster, export):
    export.start(nodes=3)
    export.check_settled()
    cluster.reshape([[0], [1]])
    export.fleet.kill(2)
    export.fleet.start(2)
    export.send()
    export.check_settled()
    # Nothing goes to the new shard before next month, so these copies stand in for such rows.
    rows = "SELECT * FROM analytics.events_all WHERE event = 'b' OR user_id = 'u7'"
    cluster.ask(1, f"INSERT INTO analytics.events {rows}")
    export.delete()


@case([[0], [1]])
def single_server_gets_a_second_shard(cluster, export):
    export.start(cluster="")
    export.check(0)
    export.fleet.stop()
    export.start()


@case([[0], [1]])
def replica_added_with_the_wrong_macro(cluster, export):
    export.start()
    export.check()
    cluster.macros = {2: 0}
    cluster.reshape([[0], [1, 2]])
    export.until_warning("shard 2 has `0`")
    cluster.macros = {}
    cluster.start(2)


@case([[0, 1]])
def database_dropped(cluster, export):
    export.start()
    export.check_settled()
    cluster.ask(0, "DROP DATABASE analytics ON CLUSTER test SYNC")
    export.send()
    export.check_settled()
    # This time the tables are back before any insert can fail.
    cluster.ask(0, "DROP DATABASE analytics ON CLUSTER test SYNC")
    export.command("migrate")
    export.send()


@case([[0]])
def database_dropped_while_no_events_arrive(cluster, export):
    export.start(compare_every="1m")
    export.check_settled()
    cluster.ask(0, "DROP DATABASE analytics ON CLUSTER test SYNC")


@case([[1], [2]])
def replica_added(cluster, export):
    export.start(url=cluster.url(1))
    export.check()
    ttl = "MODIFY TTL toDateTime(received) + INTERVAL 30 DAY"
    cluster.ask(1, f"ALTER TABLE analytics.events ON CLUSTER test {ttl}")
    definer = "MODIFY SQL SECURITY DEFINER DEFINER = default"
    cluster.ask(1, f"ALTER TABLE analytics.metrics_daily ON CLUSTER test {definer}")
    cluster.reshape([[0, 1], [2]])
    export.restart()
    export.send()
    export.check()
    for server in cluster.running:
        assert "DEFINER" in cluster.ask(server, "SHOW CREATE analytics.metrics_daily")
    export.send()


@case([[0, 1]])
def replica_loses_its_disk(cluster, export):
    export.start()
    export.check()
    cluster.wipe(0)
    cluster.start(0)
    export.send()
    export.until_warning("SYSTEM DROP REPLICA")
    until("the end of its session", lambda: cluster.ask(1, "SYSTEM DROP REPLICA '127.0.0.1'"), "")


@case([[0, 1]])
def idle_replica_loses_its_disk(cluster, export):
    export.start()
    export.check()
    cluster.wipe(1)
    cluster.start(1)
    export.until_warning("SYSTEM DROP REPLICA")
    export.send()
    export.check(0)
    until("the end of its session", lambda: cluster.ask(0, "SYSTEM DROP REPLICA '127.0.1.1'"), "")


@case([[0, 1]])
def single_server_becomes_a_cluster(cluster, export):
    export.start(cluster="")
    export.check(0)
    export.fleet.stop()
    export.start()
    export.until_warning("is not replicated")
    cluster.ask(0, "RENAME DATABASE analytics TO before")


def create_user(cluster, *more_rights):
    """Creates the user `node` with the rights that ../README.md asks for."""
    cluster.ask(0, "CREATE USER node ON CLUSTER test")
    for rights in [
        "SELECT, INSERT ON analytics.*",
        "ALTER DELETE, ALTER UPDATE(_row_exists) ON analytics.events",
        "SELECT ON system.mutations",
        "SELECT ON system.clusters",
        *more_rights,
    ]:
        cluster.ask(0, f"GRANT ON CLUSTER test {rights} TO node")


@case([[0], [1]])
def least_rights(cluster, export):
    """Commands go to the second shard."""
    export.command("migrate", url=cluster.url(1))
    create_user(cluster)
    export.start(user="node", **REPAIRS)
    export.check()
    assert "replace those in" in export.command("take-over", url=cluster.url(1))
    export.restart()
    export.delete()
    export.check_repaired(0)


@case([[0]])
def replica_added_that_the_node_may_not_fill(cluster, export):
    export.command("migrate")
    cluster.reshape([[0, 1]])
    create_user(cluster, "REMOTE ON *.*", "SELECT ON system.replicas")
    export.start(user="node")
    export.until_warning("run `tallymesh clickhouse migrate`")
    export.command("migrate")


@case([[0], [1]])
def one_shard_loses_its_events(cluster, export):
    export.start(nodes=3, **REPAIRS)
    export.delete()
    export.check_settled()
    lost = int(cluster.ask(1, "SELECT count() FROM analytics.events FINAL"))
    cluster.ask(1, "TRUNCATE TABLE analytics.events")
    some = "FROM analytics.events WHERE number % 7 = 1"
    lost += int(cluster.ask(0, f"SELECT uniqExact(event_id) {some}"))
    cluster.ask(0, f"DELETE {some}")
    export.check()
    export.check_repaired(lost)
    # The next leaders repair what a dead node has sent.
    export.fleet.kill(2)
    cluster.ask(0, "TRUNCATE TABLE analytics.events ON CLUSTER test")
    export.check()
    export.fleet.start(2)


@case([[0, 1]])
def disk_lost_before_the_other_replica_has_fetched(cluster, export):
    """Nothing is sent again while the rows may still arrive."""
    export.start()
    export.check()
    cluster.ask(1, "SYSTEM STOP FETCHES analytics.events")
    export.send()
    export.check(0)
    sent = "SELECT sum(version) FROM analytics.tallymesh_events FINAL"
    until("the checkpoints", lambda: cluster.ask(1, sent), str(export.sent))
    export.fleet.stop()
    export.start(url=cluster.url(1), **REPAIRS)
    export.until_warning("a replica is behind")
    assert export.metric("repaired_events_total") == [0]
    cluster.wipe(0)
    until("the end of its session", lambda: cluster.ask(1, "SYSTEM DROP REPLICA '127.0.0.1'"), "")
    cluster.ask(1, "SYSTEM START FETCHES analytics.events")
    cluster.start(0)
    export.check()
    export.check_repaired(1_000)


@case([[0]])
def row_policy_hides_events(cluster, export):
    export.start(**REPAIRS)
    export.check()
    cluster.ask(0, "CREATE ROW POLICY hide ON analytics.events USING user_id != 'u1' TO ALL")
    until("a repair", lambda: export.metric("repaired_events_total") != [0])
    export.until_warning("20 are still missing")
    cluster.ask(0, "DROP ROW POLICY hide ON analytics.events")
    export.check_repaired(2 * 20)


@case([[0, 1]])
def replicated_database(cluster, export):
    engine = "Replicated('/databases/analytics', '{shard}', '{replica}')"
    create = f"CREATE DATABASE IF NOT EXISTS analytics ON CLUSTER test ENGINE = {engine}"
    cluster.ask(0, create)
    export.start()
    export.check()
    cluster.reshape([[0, 1, 2]])
    export.until_warning("create it on new servers")
    cluster.ask(0, create)
    export.delete()


def passes(binary, name):
    play, shards = CASES[name]
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="tallymesh-clickhouse-")), shards)
    export, began = Export(binary, cluster), time.monotonic()
    cluster.start_keeper()
    try:
        cluster.start()
        play(cluster, export)
        export.check_settled()
    except (AssertionError, OSError, subprocess.CalledProcessError) as error:
        details = [error, *(export.warnings() if export.fleet else []), f"see {cluster.directory}"]
        print(f"FAILED {name}", *details, sep="\n    ", flush=True)
        return False
    finally:
        if export.fleet:
            export.fleet.stop()
        cluster.stop()
    shutil.rmtree(cluster.directory)
    print(f"ok     {name} ({time.monotonic() - began:.0f} s)", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary", type=Path)
    parser.add_argument("cases", nargs="*", help=f"default: all of {', '.join(CASES)}")
    args = parser.parse_args()
    if unknown := set(args.cases) - set(CASES):
        parser.error(f"no such case: {', '.join(unknown)}")
    sys.exit(not all([passes(args.binary.resolve(), name) for name in args.cases or CASES]))


if __name__ == "__main__":
    main()
