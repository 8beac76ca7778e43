"""The questions that `model.py` asks after each step."""

import urllib.parse
from collections import Counter

from model_events import (
    DAY,
    DIMENSIONS,
    FILTERS,
    NAMES,
    ZONES,
    aggregate,
    bucket,
    matches,
    millis,
    same,
    text,
)


class Checks:
    """A base of `Model`. Each method compares a random answer with the model's events."""

    def check_query(self):
        metric, step = (
            self.rng.choice(list(self.metrics)),
            self.rng.choice("none 1m 15m 1h 1d 1w 1mo".split()),
        )
        of, zone = self.metrics[metric], self.rng.choice(ZONES[:-1] if step == "1h" else ZONES)
        by = self.some(self.rng.choice([of.get("dimensions", DIMENSIONS[:2]), DIMENSIONS]), 2)
        aggs = self.rng.choice(
            [["count", "users"], ["count", "users", "sum", "min", "max", "last"]]
        )
        query = {
            "metric": metric,
            "agg": ",".join(aggs),
            "step": step,
            "tz": zone,
            "fill": "none",
            "limit": 10000,
            "group_by": ",".join(by) or [],
            "filter": self.some(FILTERS, self.rng.randrange(2)),
            **self.period({"1m": DAY, "15m": 3 * DAY, "1h": 30 * DAY}.get(step)),
            **self.rng.choice([{}, {}, {"limit": 25}, {"exact": int(len(aggs) == 2)}]),
        }
        rows, receipt = self.cluster.pages("query", query)
        if not receipt:  # no event of that time has the property
            return
        self.seen.update(receipt["sources"] + ["complete" if receipt["complete"] else "incomplete"])
        times = range(
            *(
                millis(receipt[end]) if receipt.get("rounded") else int(query[end])
                for end in ("from", "to")
            )
        )

        def answer(events):
            events = [
                e
                for e in events.values()
                if e["timestamp"] in times and matches(e, of["event"], query["filter"])
            ]
            return aggregate(
                events,
                lambda e: (bucket(e["timestamp"], step, zone), *(text(e, d) for d in by)),
                aggs,
                of["value"],
            )

        got = {
            (
                None if step == "none" else bucket(millis(row["time"]), step, zone),
                *(row["group"][d] for d in by),
            ): [row["values"][agg] for agg in aggs]
            for row in rows
            if row["values"]["count"]
        }
        stored = self.matching(metric, self.stored)
        want = (
            stored
            if "raw" in receipt["sources"]
            else self.counted[metric] | (stored if receipt["complete"] else {})
        )
        # A defined metric may answer in place of raw events, and still has the forgotten ones.
        stand_ins = [
            stored
            | {
                key: e
                for key, e in self.matching(metric, self.counted[name]).items()
                if key in self.forgotten
            }
            for name in self.defined()
            if set(self.metrics[name]["event"]) == set(of["event"])
            and "raw" not in receipt["sources"]
        ]
        if got != answer(want) and got not in map(answer, stand_ins):
            same(f"{query} {receipt}", got, answer(want))

    def check_events(self):
        query = {
            "metric": "*",
            "filter": ["!event:ballast", *self.some(FILTERS, 1)],
            **self.period(),
        }
        rows, _ = self.cluster.pages("events", {**query, "limit": self.rng.choice([37, 500])})
        got = [
            {
                "properties": {},
                "weight": 1,
                **row,
                "timestamp": millis(row["timestamp"]),
                "received": None,
            }
            for row in rows
        ]
        want = [
            {"weight": 1, **e, "received": None}
            for e in sorted(self.stored.values(), key=lambda e: -e["timestamp"])
            if int(query["from"]) <= e["timestamp"] < int(query["to"])
            and matches(e, NAMES, query["filter"])
        ]
        same(f"events {query}", dict(enumerate(got)), dict(enumerate(want)))

    def check_funnel(self, period=None):
        """Journey rows travel between shards. Each event of a person must have exactly one."""
        by, query = self.rng.choice(["event", "plan"]), period or self.period(40 * DAY)
        query |= {"steps": "|".join(NAMES) + ",buy", "count": "entries", "group_by": by}
        if answer := self.cluster.call(f"funnel?{urllib.parse.urlencode(query)}"):
            got = Counter({row["group"][by]: row["steps"][0]["people"] for row in answer["data"]})
            want = Counter(
                text(e, by)
                for e in self.stored.values()
                if int(query["from"]) <= e["timestamp"] < int(query["to"])
                and e.keys() & {"user_id", "anonymous_id"}
            )
            same(f"funnel {query} {answer['receipt']}", +got, want)
            self.seen["funnel"] += 1

    def check_sql(self):
        def check(statement, events, field, **options):
            body = {
                "query": statement + " group by 1",
                "settings": {"metric_engine": self.rng.random() < 0.5},
            }
            rows = self.cluster.call("sql", body)["rows"]
            want = aggregate(events.values(), lambda e: text(e, by), aggs, field, **options)
            same(body, {row[0]: row[1:] for row in rows}, want)
            self.seen["sql"] += 1

        by, aggs = (
            self.rng.choice(["event", "source", "plan", "import_label"]),
            ["count", "users", "sum", "min", "max"],
        )
        columns = ["count(*)", 'count(distinct "user")', "sum(value)", "min(value)", "max(value)"]
        aggs, group = (
            aggs[: self.rng.choice([1, 5])],
            by if by in ("event", "source") else f"properties['{by}']",
        )
        check(
            f"select {group}, {', '.join(columns[: len(aggs)])} from events where event <> 'ballast'",
            self.stored,
            "value",
            weight=lambda event: 1,
        )
        metric, table = (
            self.rng.choice(list(self.metrics)),
            self.rng.choice(["rollups_1m", "rollups_1h", "rollups_1d"]),
        )
        columns = ["sum(count)", "users(users)", "sum(sum)", "min(min)", "max(max)"]
        for by in self.metrics[metric].get("dimensions", DIMENSIONS)[:1]:
            check(
                f"select {by}, {', '.join(columns[: len(aggs)])} from {table} where metric = '{metric}'",
                self.counted[metric],
                self.metrics[metric]["value"],
            )
