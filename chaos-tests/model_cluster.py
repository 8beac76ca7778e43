"""The real nodes that `model.py` starts, disturbs and asks."""

import http.client
import json
import random
import shutil
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request


def wait_for(what, look, seconds=90):
    deadline = time.monotonic() + seconds
    while not (found := look()):
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}"
        time.sleep(0.1)
    return found


PORTS_GIVEN = set()


def free_port():
    """A new port. The system may offer one again as long as its node has not started."""
    while True:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        if port not in PORTS_GIVEN:
            PORTS_GIVEN.add(port)
            return port


class Node:
    def __init__(self, binary, home, name, settings):
        self.binary, self.name, self.data, self.process = binary, name, home / name, None
        self.settings = {
            "http.addr": f"127.0.0.1:{free_port()}",
            "node.name": name,
            "node.data_dir": self.data,
            **settings,
        }
        self.url = f"http://{self.settings['http.addr']}"

    def options(self):
        return [f"--set={key}={value}" for key, value in self.settings.items()]

    def start(self):
        with open(f"{self.data}.log", "a") as log:
            self.process = subprocess.Popen(
                [self.binary, "serve", *self.options()], stdout=log, stderr=log
            )

    def is_ready(self, query=""):
        assert self.process.poll() is None, f"{self.name} has ended"
        try:
            return urllib.request.urlopen(f"{self.url}/ready{query}", timeout=5).status == 200
        except OSError:
            return False

    def ask(self, path, body=None):
        """The answer, or else the error as text."""
        request = urllib.request.Request(
            f"{self.url}/v1/{path}",
            body and json.dumps(body).encode(),
            {"content-type": "application/json"},
        )
        try:
            return json.load(urllib.request.urlopen(request, timeout=90))
        except urllib.error.HTTPError as error:
            return error.read().decode()
        except OSError as error:
            return repr(error)

    def has_lost(self, nodes):
        """Whether it can reach all members but these."""
        view = self.ask("cluster")
        return isinstance(view, dict) and {node.name for node in nodes} == {
            of["name"] for of in view["nodes"] if not of["alive"]
        }

    def stop(self, how=signal.SIGKILL):
        if process := self.process:
            process.send_signal(how)
            wait_for(f"{self.name} to stop", lambda: process.poll() is not None)
            self.process = None


class Cluster:
    """One node or several. Each request goes to any of those that run."""

    def __init__(self, binary, home, size, settings):
        self.binary, self.home = binary, home
        self.asked, self.has_retried = None, False  # of the last request
        self.shards = settings["cluster.shards"]
        self.nodes = [Node(binary, home, f"n{n + 1}", settings) for n in range(size)]
        self.is_fleet, self.frozen = size > 1, None
        self.away = []  # nodes that are not started
        peers = [f"127.0.0.1:{free_port()}" for _ in self.nodes if self.is_fleet]
        for node, peer in zip(self.nodes, peers):
            node.settings |= {
                "peer.addr": peer,
                "peer.cookie": home.name * 2,
                "cluster.join": json.dumps(peers),
                "node.shutdown_grace": "0s",
            }

    def any(self):
        # Not by the seed, since the number of requests depends on timing.
        return random.choice([node for node in self.nodes if node.process and node != self.frozen])

    def start(self):
        """Starts or wakes the nodes that do not run."""
        nodes = [node for node in self.nodes if node not in self.away]
        for node in nodes:
            if not node.process:
                node.start()
            elif node == self.frozen:
                node.process.send_signal(signal.SIGCONT)
        self.frozen = None
        wait_for("the nodes to start", lambda: all(node.is_ready() for node in nodes))

    def heal(self):
        self.start()
        if self.is_fleet:
            wait_for("all copies", lambda: self.call("cluster")["may_lose"])
            wait_for(
                "copies to catch up", lambda: all(n.is_ready("?copies=all") for n in self.nodes)
            )

    def stop(self):
        for node in self.nodes:
            node.stop()

    def recover(self, lost):
        """Replaces these nodes as the runbook says."""
        for node in lost:
            node.stop()
        survivors = [node for node in self.nodes if node not in lost]
        for node in survivors:
            if not node.process:
                node.start()
        self.away = []

        def step():
            plans = [(node, node.ask("cluster/recover", {"dry_run": True})) for node in survivors]
            for node, plan in plans:
                if isinstance(plan, dict) and set(plan["lost"]) <= {of.name for of in lost}:
                    if plan["metadata"] or any(of["fate"] == "here" for of in plan["shards"]):
                        print("   recover on", node.name, [of["shard"] for of in plan["shards"]])
                        self.command("cluster", "recover", "--yes", "--url", node.url)
                        return False
            return all("nothing to recover" in plan for _, plan in plans)

        for node in survivors:
            wait_for("the loss to be noticed", lambda: node.has_lost(lost))
        wait_for("the recovery", step)
        for node in lost:
            shutil.rmtree(node.data)
        self.heal()

    def audit(self):
        """Returns False if it could not compare everything, as while leaders change."""
        try:
            self.command("audit", "--url", self.any().url)
        except AssertionError as fault:
            assert "nothing that was compared differs" in str(fault), fault
            print(fault)
            return False
        return True

    def command(self, *words):
        done = subprocess.run([self.binary, *words], capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, f"{words[0]} failed: {done.stdout}{done.stderr}"

    def call(self, path, body=None, method=None, headers=(), may_refuse=False):
        """Returns the answer, or None after a refusal that is allowed. Retries 429 and 503."""
        for attempt in range(60):
            self.asked, self.has_retried = self.any(), attempt > 0
            request = urllib.request.Request(
                f"{self.asked.url}/v1/{path}",
                body and json.dumps(body).encode(),
                {"content-type": "application/json", **dict(headers)},
                method=method,
            )
            try:
                return json.load(urllib.request.urlopen(request, timeout=90))
            except urllib.error.HTTPError as error:
                print("  refused:", problem := f"{error.code} {path} {error.read().decode()}")
            except (OSError, http.client.HTTPException) as error:
                problem = f"{path} {error!r}"
                time.sleep(1)
                assert not self.asked.process, problem  # only a killed node may hang up
                continue
            if problem.startswith("422") and (may_refuse or "unknown_dimension" in problem):
                return None
            assert problem.startswith(("429", "503")), problem
            time.sleep(1)
        raise AssertionError(problem)

    def pages(self, path, query):
        rows, cursor = [], {}
        while page := self.call(
            f"{path}?{urllib.parse.urlencode({**query, **cursor}, doseq=True)}"
        ):
            rows += page["data"]
            if not page["cursor"]:
                return rows, page["receipt"]
            cursor = {"cursor": page["cursor"]}
        return [], None
