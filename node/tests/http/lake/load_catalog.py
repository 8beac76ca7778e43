# Reads a node's tables with PyIceberg: load_catalog.py URL QUANTILE... Prints JSON.
import json, sys

from pyarrow.compute import coalesce, field
from pyiceberg.catalog import load_catalog
from tallymesh_lake import distinct, quantile


def plain(rows):
    """Count, min, max and avg, by the formulas in ops/lake/README.md."""
    def either(rows, *names):
        return coalesce(*(rows[name].cast("double") for name in names)).to_pylist()

    count, valued = sum(either(rows, "count", "events")), rows.filter(field("value_count") > 0)
    if not len(valued):
        return [count, None, None, None]
    least, most = (either(valued, name, "value_sum") for name in ("value_min", "value_max"))
    mean = sum(either(valued, "value_sum")) / sum(either(valued, "value_weight", "value_count"))
    return [count, min(least), max(most), mean]


url, *quantiles = sys.argv[1:]
catalog = load_catalog("tallymesh", type="rest", uri=f"{url}/iceberg")
minutes = catalog.load_table("default.rollups_1m").scan().to_arrow()
rollups = []
for country in minutes["country_code"].unique().to_pylist():
    rows = minutes.filter(field("country_code") == country)
    counts = [sum(rows["events"].to_pylist()), distinct(rows)]
    rollups.append([country, *counts, *(quantile(rows, float(q)) for q in quantiles), *plain(rows)])
# With a filter, PyIceberg skips files by the bounds and partitions that the manifests give.
later = "event = 'page_view' AND time >= '2026-01-02T00:00:00+00:00'"
events = catalog.load_table("default.events")
page_views = events.scan(later).to_arrow()
assert len(events.inspect.entries()) == len(events.inspect.files()) > 0
print(json.dumps({"rollups": rollups, "page_views": len(page_views)}))
