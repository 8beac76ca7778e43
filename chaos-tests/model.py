#!/usr/bin/env python3
"""Runs random steps against real nodes, and compares their answers with plain lists of events.

A seed fixes the steps; event times are relative to the start. Exits with 1 after a fault, and then
keeps the nodes' directory. SQL is checked if `tallymesh-sql` lies beside the binary.
"""

import argparse
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path

from model_checks import Checks
from model_cluster import Cluster, wait_for
from model_events import (
    DAY,
    DIMENSIONS,
    FIELDS,
    FILTERS,
    HOUR,
    LABELS,
    MINUTE,
    NAMES,
    PROPERTIES,
    USERS,
    is_of,
    matches,
    millis,
    same,
)

STEPS = {
    "send": 8,
    "resend": 3,
    "define": 3,
    "remove": 2,
    "replay": 3,
    "delete": 4,
    "forget": 1,
    "restart": 3,
    "kill": 2,
    "backup": 2,
    "restore": 1,
    "forget_and_restore": 1,
    "crowd": 2,
}
FLEET_STEPS = {
    "move": 3,
    "lose": 2,
    "replace": 1,
    "freeze": 2,
    "blackout": 1,
    "interrupt": 3,
    "recover": 2,
}


class Model(Checks):
    """What the cluster should have. Each step is a method that changes both."""

    def __init__(self, cluster, rng):
        self.cluster, self.rng = cluster, rng
        self.now, self.seen = int(time.time() * 1000), Counter()
        self.fleet_steps = FLEET_STEPS if cluster.is_fleet else {}
        # All that was ever sent, by time. Times are unique, so that `last` has no ties.
        self.sent = {}
        self.stored = {}  # raw events, by id
        self.forgotten = set()  # ids that stay duplicates
        # What each metric has counted, by id. Forgotten events stay in it until a recount.
        self.counted = defaultdict(dict)
        self.metrics = {name: {"event": [name], "filter": [], "value": "value"} for name in NAMES}
        self.removed = {}
        self.ages = [0, 0, HOUR, DAY] + [rng.randrange(days * DAY) for days in (6, 35, 120, 400)]

    def some(self, items, most):
        return self.rng.sample(items, self.rng.randint(0, min(most, len(items))))

    def defined(self):
        return [name for name in self.metrics if name not in NAMES]

    def matching(self, metric, events):
        of = self.metrics[metric]
        return {key: e for key, e in events.items() if matches(e, of["event"], of["filter"])}

    def recount(self, metric, days):
        kept = {
            key: e for key, e in self.counted[metric].items() if e["timestamp"] // DAY not in days
        }
        again = {key: e for key, e in self.stored.items() if e["timestamp"] // DAY in days}
        self.counted[metric] = kept | self.matching(metric, again)

    def new_event(self, age):
        def pick(choices):
            return {
                key: self.rng.choice(values)
                for key, values in choices.items()
                if self.rng.random() < 0.8
            }

        ms = self.now - age - self.rng.randrange(self.rng.choice([MINUTE, HOUR, DAY]))
        ms -= ms % self.rng.choice([1, 1, 1, HOUR, DAY])
        while ms in self.sent:
            ms -= 1
        self.sent[ms] = {
            "event": self.rng.choice(NAMES),
            "event_id": f"e{len(self.sent)}",
            "timestamp": ms,
            **pick(FIELDS),
            "properties": pick(PROPERTIES),
        }
        return self.sent[ms]

    def post(self, events, label=None, avoid=lambda event: False, may_be_known=False):
        def labelled(event):
            return (
                {**event, "properties": {**event["properties"], "import_label": label}}
                if label
                else event
            )

        # A running request to forget somebody may or may not take their new events.
        if not (events := [e for e in events if not avoid(labelled(e))]):
            return
        known = self.stored.keys() | self.forgotten
        new = {e["event_id"]: labelled(e) for e in events if e["event_id"] not in known}
        answer = self.cluster.call(
            "events", events, headers={"Import-Label": label} if label else {}
        )
        # An attempt that failed may have stored some.
        least = 0 if may_be_known or self.cluster.has_retried else len(new)
        assert least <= answer["count"] <= len(new), f"{len(new)} events are new: {answer}"
        self.stored |= new
        for metric in self.metrics:
            self.counted[metric] |= self.matching(metric, new)

    def send(self, **options):
        ages = self.rng.sample(self.ages, self.rng.randint(1, 3))
        events = [
            self.new_event(self.rng.choice(ages)) for _ in range(self.rng.choice([1, 5, 30, 120]))
        ]
        self.post(events + self.some(events, 3), self.rng.choice([None, None] + LABELS), **options)

    def resend(self):
        self.post(self.some(list(self.sent.values()), 400), self.rng.choice([None] + LABELS))

    def define(self):
        if (name := f"m{self.rng.randrange(4)}") in self.metrics:
            return
        self.metrics[name] = self.removed.get(name) or {
            "name": name,
            "event": self.some(NAMES, 3) or ["buy"],
            "dimensions": self.some(DIMENSIONS, 4),
            "filter": self.some(FILTERS, 1),
            "value": self.rng.choice(["value", "properties.amount"]),
        }
        print("  ", self.metrics[name])
        self.cluster.call("definitions", self.metrics[name])
        if self.rng.random() < 0.6:
            self.replay(name)

    def remove(self):
        for name in self.rng.sample(self.defined(), min(1, len(self.defined()))):
            print("  ", name)
            self.cluster.call(f"definitions/{name}", method="DELETE")
            self.removed[name] = self.metrics.pop(name)

    def job(self, path, body, listing, avoid=lambda event: False):
        """Starts a job, disturbs it, and waits for its end. Returns its plan, or None if it is refused."""
        print("  ", body)
        if not (plan := self.cluster.call(path, body, may_refuse=path != "events/forget")):
            return None

        def ended():
            jobs = self.cluster.call(listing)["data"]
            if all(job["ended"] for job in jobs):
                return [job for job in jobs if job["began"] == plan["began"]]

        steps = ["send", "send", "send", "kill", "kill", "restart", "backup", "restore"]
        for step in self.some(steps + list(self.fleet_steps), 0 if self.cluster.away else 3):
            time.sleep(self.rng.random() * 0.4)
            self.seen["disturbed"] += not ended()
            print("   meanwhile", step)
            getattr(self, step)(**({"avoid": avoid} if step in ("send", "interrupt") else {}))
        ends = wait_for(f"{path} to end", ended)
        assert [job["state"] for job in ends] == ["done"] and not plan.get("left_out"), (
            f"{plan} ended as {ends}"
        )
        self.seen[path] += 1
        return plan

    def replay(self, name=None):
        if not self.defined():
            return
        body = {"metric": name or self.rng.choice(self.defined())}
        if self.rng.random() < 0.3:
            body |= self.period()
        for days in (self.job("replays", body, "replays") or {}).get("days", []):
            self.recount(
                body["metric"], range(millis(days["first"]) // DAY, millis(days["last"]) // DAY + 1)
            )

    def period(self, length=None):
        length = length or self.rng.choice([2 * HOUR, 2 * DAY, 40 * DAY, 420 * DAY, 420 * DAY])
        end = self.now - (self.rng.choice(self.ages) if length < 400 * DAY else 0)
        end += -end % self.rng.choice([MINUTE, HOUR, DAY])
        return {"from": str(end - length), "to": str(end)}

    def delete(self):
        body = self.rng.choice(
            [
                {"import": self.rng.choice(LABELS)},
                {"filter": [f"user_id:{self.rng.choice(USERS[:10])}"], **self.period()},
                {"event": self.rng.choice(NAMES), "filter": self.some(FILTERS, 1), **self.period()},
            ]
        )
        filters = [f"import_label:{body['import']}"] if "import" in body else body["filter"]

        def is_meant(event):
            return matches(event, [body["event"]] if "event" in body else NAMES, filters) and int(
                body.get("from", 0)
            ) <= event["timestamp"] < int(body.get("to", 2**62))

        gone = {key: e for key, e in self.stored.items() if is_meant(e)}
        plan = self.job("events/delete", body, "events/deletions")
        same("planned", {"events": plan["events"] if plan else 0}, {"events": len(gone)})
        self.stored = {key: e for key, e in self.stored.items() if key not in gone}
        for metric, of in self.metrics.items():
            if (
                any(e["event"] in of["event"] for e in gone.values())
                and metric not in plan["stays"]
            ):
                self.recount(metric, {e["timestamp"] // DAY for e in gone.values()})
        # What a removed metric keeps counts once more if it is sent again.
        for events in self.counted.values():
            events |= {object(): events.pop(key) for key in gone if key in events}

    def forget(self):
        user = self.rng.choice(USERS)
        self.job("events/forget", {"users": [user]}, "events/deletions", partial(is_of, user))
        self.drop_events_of(user)
        return user

    def drop_events_of(self, user):
        self.forgotten |= {key for key, e in self.stored.items() if is_of(user, e)}
        self.stored = {key: e for key, e in self.stored.items() if not is_of(user, e)}

    def victim(self):
        """Picks a node after starting all, so that a fleet keeps its majority without it."""
        self.cluster.start()
        node = self.rng.choice(self.cluster.nodes)
        print("  ", node.name)
        return node

    def restart(self, how=signal.SIGTERM):
        node = self.victim()
        node.stop(how)
        node.settings |= {
            key: self.rng.choice(["1MiB", "1MiB", "1GiB"]) for key in ("lake.hot", "lake.raw")
        }
        self.cluster.start()

    def kill(self):
        self.restart(signal.SIGKILL)

    def lose(self):
        """The node misses the next steps."""
        self.victim().stop()

    def interrupt(self, **options):
        """Loses a node while events are on their way."""
        killer = threading.Timer(self.rng.random() * 0.03, self.victim().stop)
        killer.start()
        for _ in range(3):
            self.send(**options)
        killer.join()

    def replace(self):
        """A node comes back with an empty disk."""
        self.cluster.heal()
        node = self.victim()
        node.stop()
        shutil.rmtree(node.data)
        self.cluster.heal()

    def freeze(self):
        """Like `lose`, but the node wakes up believing that it still leads."""
        self.cluster.frozen = self.victim()
        self.cluster.frozen.process.send_signal(signal.SIGSTOP)

    def blackout(self):
        self.cluster.stop()
        self.cluster.start()

    def recover(self):
        """Two nodes are lost for good, with nothing that the others lack."""
        self.cluster.heal()
        self.cluster.recover(self.rng.sample(self.cluster.nodes, 2))
        self.dismiss_losses()

    def recover_from_behind(self):
        """Like `recover`, but a survivor has missed some steps. Its lost events are sent again."""
        self.cluster.heal()
        self.backup()  # without one, no requests are on record
        behind, *lost = self.rng.sample(self.cluster.nodes, 3)
        print("  ", behind.name)
        behind.stop()
        self.cluster.away, before, users = [behind], self.contents(), []
        for step in self.some(["forget", "forget", "delete", "replay"], 3):
            print("   meanwhile", step)
            recorded = self.recorded_requests()
            if (user := getattr(self, step)()) and step == "forget":
                wait_for("its record", lambda: self.recorded_requests() - recorded)
                users.append(user)
        after = self.contents()
        for step in ["send", *self.some(["send", "crowd"], 2)]:
            print("   meanwhile", step)
            getattr(self, step)()
        time.sleep(self.rng.choice([0, 3]))  # journey rows move to other shards after a while
        missed = [e for key, e in self.stored.items() if key not in after[0]]
        self.cluster.recover(lost)
        # With other survivors, the metadata says what the shards have to repeat.
        kept = before if len(self.cluster.nodes) == 3 else after
        self.stored, self.forgotten, self.counted = kept
        for user in users:
            self.drop_events_of(user)
        self.wait_for_jobs()
        self.post(missed, may_be_known=True)
        self.dismiss_losses()
        # Sending events again does not bring back their journey rows.
        for day in {e["timestamp"] // DAY for e in missed}:
            self.check_funnel({"from": str(day * DAY), "to": str((day + 1) * DAY)})

    def contents(self):
        counted = defaultdict(dict, {name: dict(of) for name, of in self.counted.items()})
        return dict(self.stored), set(self.forgotten), counted

    def dismiss_losses(self):
        for loss in self.cluster.call("cluster/losses")["data"]:
            self.cluster.call(f"cluster/losses/{loss['id']}", method="DELETE")
            self.seen["losses"] += 1

    def wait_for_jobs(self):
        def jobs():
            lists = map(self.cluster.call, ["events/deletions", "replays"])
            return [job for listed in lists for job in listed["data"]]

        wait_for("the repeats", lambda: all(job["ended"] for job in jobs()))
        assert not (failed := [job for job in jobs() if job["state"] != "done"]), failed

    def move(self):
        to, shard = self.victim().name, str(self.rng.randrange(self.cluster.shards))
        self.cluster.command(
            "cluster", "move", shard, to, "--wait=10", "--url", self.cluster.any().url
        )

    def crowd(self):
        """Uses up `lake.raw` and a budget of keys, so that history moves to files."""
        ballast = {"event": "ballast", "timestamp": self.now - self.rng.choice(self.ages)}
        self.cluster.call(
            "events",
            [
                {**ballast, "source": f"s{n}", "pad": self.rng.randbytes(2000).hex()}
                for n in range(600)
            ],
        )
        self.backup()  # writes snapshots, without which no raw event moves
        time.sleep(self.rng.uniform(0, 1.5))  # history moves to files once a second
        for step in self.some(["kill", *self.fleet_steps], 0 if self.cluster.away else 1):
            print("   meanwhile", step)
            getattr(self, step)()
        time.sleep(1)

    def backup(self):
        self.cluster.command(
            "backup", self.cluster.home / "backup", "--url", self.cluster.any().url
        )

    def restore(self):
        self.backup()
        self.start_from_backup()

    def forget_and_restore(self):
        """Restores a backup from before a request to forget somebody, which must change nothing."""
        self.cluster.heal()
        self.backup()
        user, before = self.rng.choice(USERS), self.recorded_requests()
        self.cluster.call("events/forget", {"users": [user]})
        wait_for("the request beside the backup", lambda: self.recorded_requests() - before)
        self.start_from_backup()
        self.wait_for_jobs()
        self.drop_events_of(user)

    def recorded_requests(self):
        # A file has `#` in its name until it is complete.
        return {
            path for path in self.cluster.home.glob("backup/erasures/*/*") if "#" not in path.name
        }

    def start_from_backup(self):
        self.cluster.stop()
        home, nodes = self.cluster.home, self.cluster.nodes
        for folder in [home / "store", *(node.data for node in nodes)]:
            shutil.rmtree(folder, ignore_errors=True)
        self.cluster.command("restore", home / "backup", *nodes[0].options())
        shutil.rmtree(home / "backup")
        self.cluster.heal()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    for option, default in {"--seed": 1, "--steps": 50, "--nodes": 1}.items():
        parser.add_argument(option, type=int, default=default)
    parser.add_argument(
        "--often", nargs="+", default=[], metavar="STEP", help="ten times as likely"
    )
    args = parser.parse_args()
    rng, home = (
        random.Random(args.seed),
        Path(tempfile.mkdtemp(prefix=f"tallymesh-model-{args.seed}-")),
    )
    cluster = Cluster(
        args.binary.resolve(),
        home,
        args.nodes,
        {
            "cluster.shards": rng.choice([1, 2, 4]),
            "windows.lateness": rng.choice(["100ms", "100ms", "2s", "2m"]),
            "windows.tick": "200ms",
            **({"backup.url": home / "backup"} if args.nodes > 1 else {}),
            "lake.hot": "1MiB",
            "lake.raw": "1MiB",
            "cardinality.metrics": "{ballast=100}",
            **rng.choice([{}, {"lake.url": home / "store"}]),
        },
    )
    model = Model(cluster, rng)
    steps = STEPS | model.fleet_steps | ({"recover_from_behind": 2} if cluster.is_fleet else {})
    steps |= {step: 10 * steps[step] for step in args.often}
    checks = [model.check_query] * 8 + [model.check_events, model.check_funnel]
    checks += [model.check_sql] * args.binary.with_name("tallymesh-sql").exists()
    try:
        cluster.heal()
        model.post([model.new_event(0) for _ in range(40)])  # so that every name is known
        if rng.random() < 0.7:
            model.crowd()
        for number, step in enumerate(rng.choices(list(steps), list(steps.values()), k=args.steps)):
            print(number, step, flush=True)
            rng.seed(f"{args.seed}/{number}")
            getattr(model, step)()
            if rng.random() < 0.3:
                cluster.start()  # so that a node is asked as soon as it is back
            for check in checks:
                check()
        cluster.heal()
        wait_for("a complete audit", cluster.audit)
    except AssertionError as fault:
        asked = cluster.asked and cluster.asked.name
        sys.exit(f"FAULT seed {args.seed}, see {home}, last asked {asked}: {fault}")
    finally:
        cluster.stop()
    shutil.rmtree(home)
    print(f"PASS seed {args.seed}, {args.steps} steps, {dict(model.seen)}")


if __name__ == "__main__":
    main()
