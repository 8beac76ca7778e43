#!/usr/bin/env python3
"""What a running node answers when its disk goes bad. Needs root, libfuse2 and `pip install fusepy`.

    ops/bench/bad_disk.py target/release/tallymesh blocks sector
    ops/bench/bad_disk.py target/release/tallymesh history flip --nodes 3

The leader of the only shard has its data on ext4, on a loop device that this script serves. Once
every query has been answered, the largest file of the chosen kind is damaged and dropped from the
page cache. After --wait seconds the queries are asked again, and once more after a restart.
A single node is killed before its log is damaged, and then salvaged.

sector: the middle half of the file gives I/O errors. flip: one bit in each page of it is wrong.
truncate: another program cuts the file in half.
"""

import argparse
import contextlib
import ctypes
import errno
import json
import multiprocessing
import os
import pathlib
import re
import subprocess
import tempfile
import time
import urllib.error
import urllib.request

import fleet
import fuse

DISK_BYTES = 8 << 30
PAGE = 4096
EVENTS = 200_000
DAY_MS = 86_400_000
PROCESS_MADVISE, MADV_PAGEOUT = 440, 21
# The files of each kind, and the settings with which the events end up in them.
KINDS = {
    "blocks": ("shards/0/blocks-*", []),
    "journeys": ("shards/0/journeys-*", []),
    "events": ("shards/0/events-*", []),
    "log": ("log/*.wal", []),
    "history": ("shards/0/rollups-*", ["lake.hot=1MiB", "lake.raw=1MiB"]),
}
READERS = {
    "audit": ["audit"],
    "backup": ["backup", "./backup"],
    "sql": ["sql", "SELECT (SELECT count(DISTINCT user_id) FROM events), count(*) FROM rollups_1m"],
}
QUERIES = {
    "sums": "/v1/query?metric=view&{}&agg=events,users,sum&group_by=country_code&step=1h&partial=fail",
    "minutes": "/v1/query?metric=view&{}&agg=events,users,sum&group_by=country_code&step=15m&partial=fail",
    "raw": "/v1/query?metric=view&{}&agg=events,sum&group_by=properties.plan&partial=fail",
    "funnel": "/v1/funnel?steps=view,view&{}&window=1h",
}


class Image(fuse.Operations):
    """A file system with one file, of which some pages are bad until they are written again."""

    use_ns = True

    def __init__(self, path, orders):
        self.file, self.orders, self.bad = os.open(path, os.O_RDWR | os.O_CREAT), orders, {}
        os.ftruncate(self.file, DISK_BYTES)

    def getattr(self, path, fh=None):
        return {"st_mode": 0o40700} if path == "/" else {"st_mode": 0o100600, "st_size": DISK_BYTES}

    def pages(self, offset, size):
        while self.orders.poll():
            self.bad.update(self.orders.recv())
        return range(offset // PAGE, (offset + size) // PAGE)

    def read(self, path, size, offset, fh):
        data = bytearray(os.pread(self.file, size, offset))
        for page in self.pages(offset, size):
            if self.bad.get(page) == "sector":
                raise fuse.FuseOSError(errno.EIO)
            if page in self.bad:
                data[page * PAGE - offset + 6] ^= 4
        return bytes(data)

    def write(self, path, data, offset, fh):
        for page in self.pages(offset, len(data)):
            self.bad.pop(page, None)
        return os.pwrite(self.file, data, offset)


@contextlib.contextmanager
def bad_disk(directory, mount):
    """Mounts a new disk. Yields a function that takes bad pages, each with its fault."""
    served, (orders, order) = directory / "served", multiprocessing.Pipe(duplex=False)
    served.mkdir(), mount.mkdir()
    image = Image(directory / "image", orders)
    subprocess.run(["mkfs.ext4", "-q", "-b", str(PAGE), directory / "image"], check=True)
    options = {"foreground": True, "nothreads": True, "direct_io": True, "big_writes": True}
    server = multiprocessing.Process(target=fuse.FUSE, args=(image, str(served)), kwargs=options)
    server.start()
    try:
        while server.is_alive() and not served.is_mount():
            time.sleep(0.05)
        subprocess.run(["mount", "-o", "loop,noinit_itable", served / "disk", mount], check=True)
        yield order.send
    finally:
        subprocess.run(["umount", mount])
        subprocess.run(["umount", "--lazy", served])
        server.join(10)


def pages_on_disk(path):
    extents = subprocess.run(["filefrag", "-sv", path], capture_output=True, text=True).stdout
    found = re.findall(r"^ *\d+: *\d+\.\. *\d+: *(\d+)\.\. *(\d+):", extents, re.M)
    return [page for first, last in found for page in range(int(first), int(last) + 1)]


def evict(pid, path):
    """Drops a file from the page cache, as the system does when it needs memory."""
    process = os.pidfd_open(pid)
    for line in pathlib.Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith(str(path)):
            start, end = (int(address, 16) for address in line.split()[0].split("-"))
            span = (ctypes.c_size_t * 2)(start, end - start)
            ctypes.CDLL(None).syscall(PROCESS_MADVISE, process, span, 1, MADV_PAGEOUT, 0)
    os.close(process)
    uncache(path)


def uncache(path):
    with open(path) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def request(port, path, body=None):
    asked = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"content-type": "application/x-ndjson"})
    try:
        with urllib.request.urlopen(asked, timeout=60) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)
    except OSError:
        return None, {}


def send_events(port, from_ms, name):
    def event(n):
        said = {"event": name, "event_id": f"{name}{n}", "user_id": f"u{n % 90_001}", "timestamp": from_ms + n * 800}
        return json.dumps({**said, "country_code": "DE FR US".split()[n % 3], "value": n % 977, "plan": f"p{n % 7}"})

    for first in range(0, EVENTS, 5_000):
        status, answer = request(port, "/v1/events", "\n".join(map(event, range(first, first + 5_000))).encode())
        if status != 200:
            return print(f"events are refused: {answer.get('code', 'no answer')}")


def run(args, nodes, damage):
    def start(*which):
        for n in which:
            nodes.processes[n] = subprocess.Popen(nodes.commands[n], stdout=subprocess.DEVNULL, stderr=args.log)
        for n in which:
            with contextlib.suppress(SystemExit):
                fleet.wait_until_ready(nodes.http[n], nodes.processes[n])

    def restart(n):
        # A node that stops cleanly writes a snapshot, and no longer needs its log.
        process = nodes.processes[n]
        process.kill() if args.kind == "log" else process.terminate()
        process.wait(), start(n)

    def ask():
        return {name: request(nodes.http[-1], path.format(times)) for name, path in QUERIES.items()}

    def report(when):
        def outcome(name, status, answer):
            if status != 200:
                return answer.get("code", "no answer")
            is_right = answer["data"] == right[name][1]["data"]
            return "incomplete" if not answer["receipt"]["complete"] else "right" if is_right else "WRONG"

        outcomes = ", ".join(f"{name}: {outcome(name, *answer)}" for name, answer in ask().items())
        time.sleep(1)
        ended = nodes.processes[0].poll()
        print(f"{when}: {outcomes}; the node {'runs' if ended is None else f'has ended with {ended}'}", flush=True)

    from_ms = int(time.time() * 1000) // DAY_MS * DAY_MS - 3 * DAY_MS
    times = f"from={from_ms}&to={from_ms + 2 * DAY_MS}"
    start(*range(args.nodes))
    send_events(nodes.http[0], from_ms, "view")
    # A snapshot would make the log unnecessary.
    is_salvaged = args.kind == "log" and args.nodes == 1
    time.sleep(0 if is_salvaged else args.settle)
    # Leadership moves on with each restart.
    for turn in range(0 if is_salvaged else 20):
        leader = request(nodes.http[-1], "/v1/cluster")[1]["shards"][0]["leader"]
        if turn > 0 and (args.nodes == 1 or leader == "n1"):
            break
        restart(int(leader[1:]) - 1 if turn else 0), time.sleep(3)
    right = ask()
    for status, answer in right.values():
        assert status == 200, answer

    if is_salvaged:
        nodes.kill(0)
    path = max(nodes.data_dir(0).glob(KINDS[args.kind][0]), key=lambda path: path.stat().st_size)
    print(f"{args.fault} in {path.name}, {path.stat().st_size} bytes")
    if args.fault == "truncate":
        os.truncate(path, path.stat().st_size // 2)
    else:
        pages = pages_on_disk(path)
        damage(dict.fromkeys(pages[len(pages) // 4 : None if args.to_end else len(pages) * 3 // 4], args.fault))
    if is_salvaged:
        uncache(path), start(0), report("after a restart"), nodes.kill(0)
        subprocess.run([args.binary, "salvage", "--yes", "--data-dir", nodes.data_dir(0)])
        return start(0), report("after a salvage")
    time.sleep(args.wait)
    if nodes.processes[0].poll() is None and path.exists():
        evict(nodes.processes[0].pid, path)
    if args.first == "events":
        send_events(nodes.http[-1], from_ms, "late")
        time.sleep(args.settle)
    elif args.first:
        command = [args.binary, *READERS[args.first], "--url", f"http://127.0.0.1:{nodes.http[-1]}"]
        done = subprocess.run(command, cwd=nodes.directory, capture_output=True, text=True)
        print(f"{args.first} ends with {done.returncode}: {done.stderr.strip()[-300:]}")
    report("at first")
    time.sleep(10)
    report("10 s later")
    restart(0)
    report("after a restart")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("fault", choices=["sector", "flip", "truncate"])
    parser.add_argument("--nodes", type=int, default=1, choices=[1, 3])
    parser.add_argument("--to-end", action="store_true", help="the last quarter of the file goes bad, too")
    parser.add_argument("--first", choices=["events", *READERS], help="what meets the damage before the queries do")
    parser.add_argument("--settle", type=int, default=20, help="seconds for the events to reach their files")
    parser.add_argument("--wait", type=int, default=60, help="seconds between the damage and the queries")
    parser.add_argument("--log", type=argparse.FileType("a"), default=subprocess.DEVNULL, help="where the nodes log")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        directory = pathlib.Path(directory)
        nodes = fleet.Fleet(args.binary, args.nodes, args.nodes, directory)
        settings = ["cluster.shards=1", "windows.lateness=1s", "windows.tick=1s", "logs.level=info", *KINDS[args.kind][1]]
        for command in nodes.commands:
            command += [word for setting in settings for word in ("--set", setting)]
        with bad_disk(directory, nodes.data_dir(0)) as damage:
            try:
                run(args, nodes, damage)
            finally:
                for n in range(args.nodes):
                    nodes.processes[n] and nodes.kill(n)


if __name__ == "__main__":
    main()
