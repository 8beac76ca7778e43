#!/usr/bin/env python3
"""How long `lake repair` takes to rebuild journey rows, and whether all answers are as before.

    ops/bench/lost_rows.py target/release/tallymesh --events 3000000
    ops/bench/lost_rows.py target/release/tallymesh --nodes 3 --shards 4 --lose 0

People visit on ten days, and some log in. Once their rows are in files, the nodes are stopped, and
the files of the shards in --lose are deleted on all of them. During the repair, late events of the
same days keep arriving.
"""

import argparse
import json
import pathlib
import random
import re
import subprocess
import tempfile
import threading
import time
import urllib.request

import fleet

DAY_MS = 86_400_000
BATCH = 5_000
WAIT_S = 300
QUESTIONS = [
    "/v1/funnel?steps=view,login,buy&window=1d&group_by=country_code",
    "/v1/retention?start=login&return=buy&period=day",
    "/v1/query?metric=view&agg=people&step=1d",
]


def request(port, path, events=None):
    body = events and "\n".join(map(json.dumps, events)).encode()
    headers = {"content-type": "application/x-ndjson"}
    asked = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, headers)
    with urllib.request.urlopen(asked, timeout=60) as answer:
        return answer.read().decode()


def metric(port, name):
    found = re.findall(rf"^tallymesh_{name}(?:{{.*}})? (\S+)$", request(port, "/metrics"), re.M)
    return sum(map(float, found))


def until(what, holds):
    deadline = time.monotonic() + WAIT_S
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"not within {WAIT_S} s: {what}")
        time.sleep(0.2)


def visit(number, count, from_ms):
    person, name = random.randrange(count // 10), random.choice(["view"] * 7 + ["login", "buy"])
    event = {"event": name, "event_id": str(number), "anonymous_id": f"d{person}"}
    event |= {"timestamp": from_ms + number * 10 * DAY_MS // count, "page": f"/{number % 97}"}
    event |= {"country_code": ["US", "DE", "BR"][person % 3], "source": f"s{number % 20}"}
    return event | ({"user_id": f"u{person}"} if name != "view" else {})


def answers(port, times):
    """The data of each question, and whether all were complete without raw events."""
    got = [json.loads(request(port, f"{question}&{times}&timeout_ms=60000")) for question in QUESTIONS]
    is_whole = all(one["receipt"]["complete"] and one["receipt"]["sources"] == ["rows"] for one in got)
    return [one["data"] for one in got], is_whole


def peak_mib(process):
    status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10


def measure(args, nodes):
    port, from_ms = nodes.http[0], (int(time.time() * 1000) // DAY_MS - 11) * DAY_MS
    times = f"from={from_ms}&to={from_ms + 10 * DAY_MS}"
    for first in range(0, args.events, BATCH):
        numbers = range(first, min(first + BATCH, args.events))
        request(port, "/v1/events", [visit(number, args.events, from_ms) for number in numbers])
    has_rows = lambda rows: all(metric(of, "shard_journey_rows") == rows for of in nodes.http)
    until("rows have arrived", lambda: has_rows(args.events))
    shards = args.lose or range(args.shards)
    files = lambda: [list(nodes.directory.glob(f"n*/shards/{n}/journeys-*")) for n in shards]
    until("rows are in files", lambda: all(len(own) >= args.nodes for own in files()))
    before, _ = answers(port, times)
    nodes.stop()
    lost = sum(files(), [])
    for path in lost:
        path.unlink()
    nodes.start()
    nodes.wait_until_whole(lag_max=100)
    kept, memory = metric(port, "shard_journey_rows"), max(map(peak_mib, nodes.processes))

    is_over, waits = threading.Event(), []

    def send_late():
        while not is_over.wait(0.02):
            late = lambda: {"event": "late", "timestamp": from_ms + random.randrange(10 * DAY_MS)}
            began = time.monotonic()
            request(port, "/v1/events", [late() for _ in range(20)])
            waits.append(time.monotonic() - began)

    sender = threading.Thread(target=send_late)
    sender.start()
    began = time.monotonic()
    command = [args.binary, "lake", "repair", "--url", f"http://127.0.0.1:{port}", "-o", "json"]
    repair = subprocess.run(command, stdout=subprocess.PIPE)
    took = time.monotonic() - began
    is_over.set()
    sender.join()
    outcomes = sorted({file["outcome"] for file in json.loads(repair.stdout)["data"]})
    print(f"{len(lost)} files deleted; {outcomes} in {took:.1f} s, exit code {repair.returncode}")
    print(f"{20 * len(waits)} late events meanwhile, the slowest acknowledged after {max(waits, default=0):.2f} s")
    print(f"peak memory of a node: {memory} MiB before, {max(map(peak_mib, nodes.processes))} MiB after")
    if repair.returncode == 0:
        until("each replica has each row once", lambda: has_rows(kept + 20 * len(waits)))
    after, is_whole = answers(port, times)
    print(f"answers are as before: {after == before}; complete, from rows alone: {is_whole}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--events", type=int, default=3_000_000)
    parser.add_argument("--nodes", type=int, choices=[1, 3], default=1)
    parser.add_argument("--shards", type=int, default=16)
    parser.add_argument("--lose", type=int, nargs="+", help="shards (default: all)")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        nodes = fleet.Fleet(args.binary, args.nodes, args.nodes, pathlib.Path(directory))
        settings = [f"cluster.shards={args.shards}", "windows.lateness=1s", *args.set]
        for command in nodes.commands:
            command += [word for setting in settings for word in ("--set", setting)]
        try:
            nodes.start()
            measure(args, nodes)
        finally:
            nodes.stop()


if __name__ == "__main__":
    main()
