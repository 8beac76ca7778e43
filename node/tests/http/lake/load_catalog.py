# Reads a node's tables with PyIceberg: load_catalog.py URL QUANTILE... Prints JSON.
import json, sys

from pyarrow.compute import field
from pyiceberg.catalog import load_catalog
from tallymesh_lake import distinct, quantile

url, *quantiles = sys.argv[1:]
catalog = load_catalog("tallymesh", type="rest", uri=f"{url}/iceberg")
minutes = catalog.load_table("default.rollups_1m").scan().to_arrow()
rollups = []
for country in minutes["country_code"].unique().to_pylist():
    rows = minutes.filter(field("country_code") == country)
    counts = [sum(rows["events"].to_pylist()), distinct(rows)]
    rollups.append([country, *counts, *(quantile(rows, float(q)) for q in quantiles)])
# With a filter, PyIceberg skips files by the bounds and partitions that the manifests give.
later = "event = 'page_view' AND time >= '2026-01-02T00:00:00+00:00'"
page_views = catalog.load_table("default.events").scan(later).to_arrow()
print(json.dumps({"rollups": rollups, "page_views": len(page_views)}))
