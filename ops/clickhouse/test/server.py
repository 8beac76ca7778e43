#!/usr/bin/env python3
"""Runs an older ClickHouse server for the tests.

Some of ClickHouse's `chdb` wheels contain the whole server: 3.0.1 has 24.8, and 3.7.2 has 25.8.
This program takes the arguments of storage/clickhouse/src/test_server.rs and starts that server.
Without --http_port it is `clickhouse local`.

CHDB_DIR is the absolute path of the unpacked wheel; `make clickhouse-cluster` sets it.
CHDB_SETTINGS changes the default profile, for instance `compatibility=24.1,max_threads=2`. The
server logs to server.log beside its data.
"""

import argparse
import ctypes
import os
import sys
from pathlib import Path
from xml.etree import ElementTree

# The C++ functions `int mainEntryClickHouse...(int, char **)`.
ENTRIES = {
    "server": "_Z25mainEntryClickHouseServeriPPc",
    "local": "_Z24mainEntryClickHouseLocaliPPc",
}
USERS = """<clickhouse><profiles><default/></profiles><quotas><default/></quotas><users><default>
<password/><networks><ip>::/0</ip></networks><access_management>1</access_management>
</default></users></clickhouse>"""


def write_xml(file, text, values):
    """Writes the XML in `text` to a file, with these values set at paths like `logger/level`."""
    root = ElementTree.fromstring(text)
    for path, value in values.items():
        element = root
        for name in path.split("/"):
            child = element.find(name)
            element = ElementTree.SubElement(element, name) if child is None else child
        element.text = str(value)
    ElementTree.ElementTree(root).write(file)
    return file


def configure(args):
    """Adds what a server needs to the test's configuration, and returns the new file."""
    data = args.path.resolve()
    data.mkdir(parents=True, exist_ok=True)
    config = args.config_file.read_text() if args.config_file else "<clickhouse/>"
    users_file = ElementTree.fromstring(config).findtext("users_config")
    users = Path(users_file).read_text() if users_file else USERS
    settings = (pair.split("=") for pair in os.getenv("CHDB_SETTINGS", "").split(",") if pair)
    profile = {f"profiles/default/{name}": value for name, value in settings}
    values = {
        "path": f"{data}/",
        "listen_host": args.listen_host,
        "http_port": args.http_port,
        "users_config": write_xml(data / "server-users.xml", users, profile),
        "access_control_path": data / "access",
        "logger/log": data / "server.log",
        "logger/level": "warning",
        "mlock_executable": "false",
    }
    return write_xml(data / "server.xml", config, values)


def run(program, arguments):
    """Runs one of ClickHouse's programs in this process, and exits with its status."""
    library = next(Path(os.getenv("CHDB_DIR", ".")).glob("chdb/_chdb*.so"), None)
    entry = library and getattr(ctypes.CDLL(str(library)), ENTRIES[program], None)
    if not entry:
        sys.exit(f"CHDB_DIR must name a chdb installation that contains `clickhouse {program}`")
    words = [os.fsencode(word) for word in [f"clickhouse-{program}", *arguments]]
    os._exit(entry(len(words), (ctypes.c_char_p * (len(words) + 1))(*words)))


def main():
    if "--http_port" not in sys.argv:
        run("local", sys.argv[1:])
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--path", type=Path, required=True)
    parser.add_argument("--listen_host", default="127.0.0.1")
    parser.add_argument("--http_port", type=int, required=True)
    parser.add_argument("--config-file", type=Path)
    parser.add_argument("--query", help="ignored: a server needs no query to keep running")
    # The watchdog would fork, and the tests kill only the process that they started.
    os.environ["CLICKHOUSE_WATCHDOG_ENABLE"] = "0"
    run("server", ["--config-file", configure(parser.parse_args())])


if __name__ == "__main__":
    main()
