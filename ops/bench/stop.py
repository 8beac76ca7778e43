#!/usr/bin/env python3
"""How long a node takes to exit after SIGTERM, whatever it is doing. Docker waits 10 s, Kubernetes 30 s.

    ops/bench/stop.py target/release/tallymesh
    ops/bench/stop.py target/release/tallymesh fleet-busy store-hangs --log nodes.log

Each case prints the seconds until the last process has ended, and the exit codes. If events were
acknowledged, the nodes are then started again and have to have all of them.
"""

import argparse
import contextlib
import http.client
import json
import os
import pathlib
import signal
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request

import fleet

GIVE_UP_S = 100
CASES = {}
SMALL_TIERS = ["lake.hot=1MiB", "lake.raw=1MiB", "windows.lateness=1s", "windows.tick=1s"]
# A port that accepts connections and never answers.
HOLE = socket.create_server(("127.0.0.1", 0), backlog=1024)
HOLE_URL = f"http://127.0.0.1:{HOLE.getsockname()[1]}"
S3 = {"AWS_ENDPOINT": HOLE_URL, "AWS_ALLOW_HTTP": "true", "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "AWS_REGION": "x"}
KAFKA, POSTGRES = fleet.free_ports(2)


def case(nodes=1, settings=()):
    """Registers a function that keeps a fleet busy. It may return the nodes to stop; by default, all."""
    return lambda prepare: CASES.setdefault(prepare.__name__.replace("_", "-"), (nodes, settings, prepare))


class Run(contextlib.ExitStack):
    def __init__(self, binary, nodes):
        super().__init__()
        self.binary, self.nodes, self.acked, self.is_over = binary, nodes, [], False

    def command(self, *words, wait_s=None):
        command = [self.binary, *map(str, words), "--url", f"http://127.0.0.1:{self.nodes.http[0]}"]
        process = subprocess.Popen(command, cwd=self.nodes.directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.callback(process.kill)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)

    def request(self, method, path, body=None):
        url, body = f"http://127.0.0.1:{self.nodes.http[0]}{path}", body and json.dumps(body).encode()
        with urllib.request.urlopen(urllib.request.Request(url, body, {"content-type": "application/json"}, method=method)) as answer:
            return json.load(answer)

    def fill(self, events):
        self.command("bench", "ingest", "--stream", "sparse", "--events", events)

    def connect(self, sent, port=None):
        connection = self.enter_context(socket.create_connection(("127.0.0.1", port or self.nodes.http[0])))
        connection.sendall(sent)
        return connection

    def write(self):
        """Sends events to every node until the case is over."""

        def send(port):
            body = json.dumps([{"event": "stop", "country_code": country} for country in "DE FR US SE JP BR".split()])
            connection = http.client.HTTPConnection("127.0.0.1", port)
            while not self.is_over:
                try:
                    connection.request("POST", "/v1/events", body, {"content-type": "application/json"})
                    answer = connection.getresponse()
                    answer.read()
                    self.acked.append(6 * (answer.status == 200))
                except (OSError, http.client.HTTPException):
                    connection.close(), time.sleep(0.05)
                time.sleep(0.005)

        for port in self.nodes.http * 2:
            threading.Thread(target=send, args=(port,), daemon=True).start()
        time.sleep(2)

    def signal_others(self, number):
        for process in self.nodes.processes[1:]:
            process.send_signal(number)
        return [0]


@case()
def idle(run):
    pass


@case()
def busy(run):
    run.write()


@case(settings=SMALL_TIERS)
def backlog(run):
    run.fill(2_000_000)


@case(settings=[f"kafka.addr=127.0.0.1:{KAFKA}", f"sql.postgres=127.0.0.1:{POSTGRES}"])
def silent_clients(run):
    for port in None, KAFKA, POSTGRES:
        run.connect(b"", port)
    time.sleep(0.5)


@case()
def half_a_header(run):
    run.connect(b"POST /v1/events HTTP/1.1\r\nhost: loc"), time.sleep(0.5)


@case()
def half_a_body(run):
    run.connect(b'POST /v1/events HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 99\r\n\r\n[{"e'), time.sleep(0.5)


@case()
def streams(run):
    for path in b"/v1/tail", b"/v1/live?metric=*&range=1h":
        run.connect(b"GET %s HTTP/1.1\r\nhost: localhost\r\n\r\n" % path)
    run.write()


@case()
def stream_is_not_read(run):
    run.connect(b"GET /v1/tail HTTP/1.1\r\nhost: localhost\r\n\r\n").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
    for _ in range(200):
        run.request("POST", "/v1/events", [{"event": "large", "text": "x" * 1_000, "more": "y" * 1_000}] * 50), time.sleep(0.05)


@case()
def long_sql(run):
    run.fill(100_000), run.command("sql", "SELECT count(*) FROM events a, events b WHERE a.user_id < b.user_id", wait_s=1)


@case(settings=[f"clickhouse.url={HOLE_URL}", "clickhouse.events=true"])
def clickhouse_hangs(run):
    run.write()


@case(settings=["lake.url=s3://bucket/a", 'lake.tables=["default.events"]', *SMALL_TIERS])
def store_hangs(run):
    run.fill(300_000), time.sleep(8)


@case(settings=["lake.url=s3://bucket/a", *SMALL_TIERS])
def audit_hangs(run):
    run.fill(300_000), time.sleep(8), run.command("audit", wait_s=1)


@case()
def backup_hangs(run):
    run.write(), run.command("backup", "s3://bucket/b", wait_s=1)


@case(settings=["alerts.every=1s", "alerts.private_targets=true"])
def webhook_hangs(run):
    run.request("PUT", "/v1/channels/ops", {"kind": "webhook", "url": HOLE_URL})
    run.request("PUT", "/v1/alerts/disk", {"fleet": "disk_free < 100%", "to": "ops"}), time.sleep(3)


@case(nodes=3)
def fleet_one(run):
    run.write()
    return [0]


@case(nodes=3)
def fleet_idle(run):
    pass


@case(nodes=3)
def fleet_busy(run):
    run.write()


@case(nodes=3)
def fleet_in_turn(run):
    run.write()
    for process in run.nodes.processes[1:]:
        process.terminate(), process.wait()
    return [0]


@case(nodes=3)
def peers_dead(run):
    run.write()
    return run.signal_others(signal.SIGKILL)


@case(nodes=3)
def peers_frozen(run):
    run.write()
    return run.signal_others(signal.SIGSTOP)


@case(nodes=3)
def peers_dead_queries(run):
    run.write(), run.command("sql", "SELECT count(*) FROM events"), run.signal_others(signal.SIGKILL)
    for words in ["query", "-m", "stop"], ["events", "-m", "stop"], ["funnel", "stop", "stop"], ["sql", "SELECT count(*) FROM events"]:
        run.command(*words, wait_s=0.2)
    return [0]


def measure(name, args, directory):
    count, settings, prepare = CASES[name]
    nodes = fleet.Fleet(args.binary, count, count, directory)

    def start():
        for n, command in enumerate(nodes.commands):
            command = command + [f"--set={setting}" for setting in [*settings, f"logs.level={args.level}"]]
            nodes.processes[n] = subprocess.Popen(command, stdout=args.log, stderr=args.log, env={**os.environ, **S3})
            run.callback(nodes.processes[n].wait), run.callback(nodes.processes[n].kill)
        for port, process in zip(nodes.http, nodes.processes):
            fleet.wait_until_ready(port, process)

    with Run(args.binary, nodes) as run:
        start()
        if count > 1:
            nodes.wait_until_whole()
        stopped = [nodes.processes[n] for n in prepare(run) or range(count)]
        began = time.monotonic()
        for process in stopped:
            process.terminate()
        while time.monotonic() < began + GIVE_UP_S and any(process.poll() is None for process in stopped):
            time.sleep(0.02)
        run.is_over = True
        print(f"{name:20} {time.monotonic() - began:5.1f} s  {[process.poll() for process in stopped]}", flush=True)
        for n in range(count):
            nodes.kill(n)
        if run.acked:
            start()
            counted = run.request("GET", "/v1/query?metric=stop&agg=count&range=1h&partial=fail")["data"][0]["values"]["count"]
            if counted < sum(run.acked):
                raise SystemExit(f"{sum(run.acked)} events were acknowledged, but only {counted} are counted")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"by default, all: {', '.join(CASES)}")
    parser.add_argument("--log", type=argparse.FileType("a"), default=subprocess.DEVNULL, help="where the nodes log")
    parser.add_argument("--level", default="info", help="their logs.level")
    args = parser.parse_args()
    for name in args.cases or CASES:
        with tempfile.TemporaryDirectory() as directory:
            measure(name, args, pathlib.Path(directory))


if __name__ == "__main__":
    main()
