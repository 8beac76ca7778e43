"""What the events of `model.py` are made of, and how plain lists of them are counted."""

import json
from collections import defaultdict
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
NAMES, LABELS, USERS = ["view", "buy", "quit"], ["i0", "i1", "i2"], [f"u{n}" for n in range(14)]
ZONES = ["UTC", "UTC", "Europe/Berlin", "America/Santiago", "Asia/Kathmandu", "Australia/Lord_Howe"]
FIELDS = {
    "source": ["web", "app", ""],
    "country_code": ["DE", "US"],
    "user_id": USERS[:10],
    "anonymous_id": USERS[10:],
    "value": [0, 1, -3, 2.5, 7, 1e9, 0.125],
    "weight": [1, 1, 1, 0.5, 1.5, 10],
}
PROPERTIES = {
    "plan": ["free", "pro", 'é"x'],
    "amount": [1, 20, -0.5, 4.0, "8", "n/a"],
    "odd": [1, 1.0, "1", True, "true", "", None, [1], {"a": 1}, 2**53 + 1, "null"],
}
DIMENSIONS = ["source", "country_code", "plan", "odd", "import_label"]
FILTERS = [
    "plan:pro",
    "!plan:free",
    "plan:",
    "source:web",
    "!country_code:DE",
    "odd:1|true",
    "odd:",
]


def same(what, got, want):
    wrong = [
        (key, got.get(key), want.get(key))
        for key in {**got, **want}
        if got.get(key) != want.get(key)
    ]
    assert not wrong, f"{what}: {len(wrong)} of {len(want)} differ; (key, got, want): {wrong[:4]}"


def millis(date):
    return round(datetime.fromisoformat(date).replace(tzinfo=timezone.utc).timestamp() * 1000)


def text(event, field):
    """A field or property as filters and groups see it."""
    value = event.get(field, event["properties"].get(field.removeprefix("properties.")))
    if value is None or isinstance(value, (list, dict)):
        return None
    return value if isinstance(value, str) else json.dumps(value)


def matches(event, names, filters):
    def holds(condition):
        field, values = condition.lstrip("!").split(":")
        return (
            text(event, field) in [v or None for v in values.split("|")]
        ) != condition.startswith("!")

    return event["event"] in names and all(map(holds, filters))


def is_of(user, event):
    return user in (event.get("user_id"), event.get("anonymous_id"))


def bucket(ms, step, zone):
    if step == "none":
        return None
    local = datetime.fromtimestamp(ms // MINUTE * 60, ZoneInfo(zone))
    if step in ("1m", "15m", "1h"):
        return (ms // MINUTE - local.minute % {"1m": 1, "15m": 15, "1h": 60}[step]) * MINUTE
    local -= timedelta(days={"1d": 0, "1w": local.weekday(), "1mo": local.day - 1}[step])
    return round(local.replace(hour=0, minute=0, fold=0).timestamp() * 1000)


def aggregate(events, key, aggs, field, weight=lambda event: event.get("weight", 1)):
    groups, rows = defaultdict(list), {}
    for event in sorted(events, key=lambda e: e["timestamp"]):
        groups[key(event)].append(event)
    for group, members in groups.items():
        valued = [e for e in members if text(e, field) not in (None, "n/a")]
        values = [float(text(e, field)) for e in valued]
        row = {
            "count": sum(map(weight, members)),
            "users": len({e.get("user_id", e.get("anonymous_id")) for e in members} - {None}),
        }
        if values:
            total = sum(value * weight(e) for value, e in zip(values, valued))
            row.update(sum=total, min=min(values), max=max(values), last=values[-1])
        rows[group] = [row.get(agg) for agg in aggs]
    return rows
