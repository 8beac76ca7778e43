"""A real ClickHouse cluster on loopback, with ZooKeeper, and a load balancer to put before it."""

import http.client
import http.server
import itertools
import shutil
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "bench"))
from fleet import free_ports

# ClickHouse recognises itself only in loopback addresses that consist of zeros and ones.
HOSTS = ["127.0.0.1", "127.0.1.1", "127.1.0.1", "127.1.1.1"]
TIMEOUT_S = 180
CONFIG = """<clickhouse>
  <tcp_port>{tcp}</tcp_port>
  <interserver_http_host>{host}</interserver_http_host>
  <interserver_http_port>{interserver}</interserver_http_port>
  <macros><shard>{shard}</shard><replica>{host}</replica></macros>
  <remote_servers><test>{shards}</test></remote_servers>
  <distributed_ddl><path>/clickhouse/ddl</path></distributed_ddl>
  <zookeeper>
    <node><host>127.0.0.1</host><port>{keeper}</port></node>
    <session_timeout_ms>6000</session_timeout_ms>
  </zookeeper>
  <background_schedule_pool_size>16</background_schedule_pool_size>
</clickhouse>"""


def fetch(url, body=None, headers={}):
    """Returns the answer as text. An error status raises OSError with the answer in it."""
    request = urllib.request.Request(url, body and body.encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
            return answer.read().decode().strip()
    except urllib.error.HTTPError as error:
        raise OSError(error.read().decode()[:400]) from None


def until(what, read, expected=True):
    """Waits until `read()` returns what is expected."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if (found := read()) == expected:
                return
        except OSError as error:
            found = error
        time.sleep(0.5)
    raise AssertionError(f"{what}: expected {expected!r}, found {found!r}")


class Cluster:
    """The cluster `test`. `shards` lists the servers of each shard by number: [[0, 1], [2, 3]]."""

    def __init__(self, directory, shards):
        self.directory, self.shards = directory, shards
        self.http, self.interserver, self.keeper_port, *self.tcp = free_ports(3 + len(HOSTS))
        self.running, self.keeper = {}, None
        # The {shard} macros of servers, where they are not the position of the shard.
        self.macros = {}

    def url(self, server):
        return f"http://{HOSTS[server]}:{self.http}"

    def ask(self, server, sql):
        return fetch(self.url(server), sql)

    def start_keeper(self):
        config = self.directory / "zoo.cfg"
        config.write_text(
            f"dataDir={self.directory}/zookeeper\nclientPortAddress=127.0.0.1\n"
            f"clientPort={self.keeper_port}\nadmin.enableServer=false\nforceSync=no\n"
        )
        main = "org.apache.zookeeper.server.ZooKeeperServerMain"
        command = ["java", "-cp", "/usr/share/java/zookeeper.jar", main, config]
        self.keeper = subprocess.Popen(command, stderr=subprocess.DEVNULL)

    def kill_keeper(self):
        self.keeper.kill()
        self.keeper.wait()

    def config(self, server):
        def replica(n):
            return f"<replica><host>{HOSTS[n]}</host><port>{self.tcp[n]}</port></replica>"

        position = next(at for at, shard in enumerate(self.shards) if server in shard)
        return CONFIG.format(
            host=HOSTS[server],
            tcp=self.tcp[server],
            interserver=self.interserver,
            keeper=self.keeper_port,
            shard=self.macros.get(server, position),
            shards="".join(f"<shard>{''.join(map(replica, of))}</shard>" for of in self.shards),
        )

    def start(self, *servers):
        """Starts or restarts these servers, or all."""
        servers = servers or sum(self.shards, [])
        for server in servers:
            self.kill(server)
            config = self.directory / f"ch{server}.xml"
            config.write_text(self.config(server))
            command = [sys.executable, Path(__file__).with_name("server.py")]
            command += ["--path", self.directory / f"ch{server}", "--config-file", config]
            command += ["--listen_host", HOSTS[server], "--http_port", str(self.http)]
            self.running[server] = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        connected = "SELECT count() > 0 FROM system.zookeeper WHERE path = '/'"
        for server in servers:
            until(f"the start of server {server}", lambda: self.ask(server, connected), "1")

    def reshape(self, shards):
        """Restarts all servers with other shards."""
        self.shards = shards
        self.start()

    def kill(self, server):
        if process := self.running.pop(server, None):
            process.kill()
            process.wait()

    def wipe(self, server):
        self.kill(server)
        shutil.rmtree(self.directory / f"ch{server}")

    def stop(self):
        for server in list(self.running):
            self.kill(server)
        self.kill_keeper()

    def start_balancer(self):
        """Sends each request to the next running server. Returns the URL."""
        balancer = http.server.ThreadingHTTPServer(("127.0.0.9", self.http), Forwarder)
        balancer.cluster, balancer.turns = self, itertools.count()
        # A server that dies takes the client's connection with it.
        balancer.handle_error = lambda *_: None
        threading.Thread(target=balancer.serve_forever, daemon=True).start()
        return f"http://127.0.0.9:{self.http}"


class Forwarder(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def body(self):
        if "transfer-encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("content-length", 0)))
        chunks = []
        while not chunks or chunks[-1]:
            chunks.append(self.rfile.read(int(self.rfile.readline(), 16)))
            self.rfile.readline()
        return b"".join(chunks)

    def do_POST(self):
        cluster = self.server.cluster
        running = list(cluster.running)
        host = HOSTS[running[next(self.server.turns) % len(running)]]
        headers = {name: value for name, value in self.headers.items() if name.startswith("x-")}
        connection = http.client.HTTPConnection(host, cluster.http)
        connection.request(self.command, self.path, self.body(), headers)
        answer = connection.getresponse()
        body = answer.read()
        self.send_response(answer.status)
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST
