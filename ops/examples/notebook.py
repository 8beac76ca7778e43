"""Numbers of a Tallymesh node as a data frame, in a notebook or a script: `pip install polars`.

    TALLYMESH_URL=http://127.0.0.1:7070 TALLYMESH_KEY=tm_q_... python3 notebook.py
"""

import json
import os
import urllib.error
import urllib.parse
import urllib.request
import warnings

import polars as pl

URL = os.environ.get("TALLYMESH_URL", "http://127.0.0.1:7070")


def ask(metric: str, **question: str) -> pl.DataFrame:
    """Runs a /v1/query query with these parameters. The answer comes as Arrow, so no text is parsed
    and times keep their type."""
    parameters = urllib.parse.urlencode({"metric": metric, **question, "format": "arrow"})
    request = urllib.request.Request(f"{URL}/v1/query?{parameters}")
    if key := os.environ.get("TALLYMESH_KEY"):
        request.add_header("Authorization", f"Bearer {key}")
    try:
        with urllib.request.urlopen(request) as answer:
            # The table itself does not show that data is missing.
            receipt = json.loads(answer.headers["Tallymesh-Receipt"])
            if not receipt["complete"]:
                warnings.warn(f"the result is incomplete: {receipt}", stacklevel=2)
            return pl.read_ipc_stream(answer.read())
    except urllib.error.HTTPError as refusal:
        # The response says what is wrong, and often what to do.
        raise SystemExit(json.load(refusal)["detail"]) from None


if __name__ == "__main__":
    views = ask("page_view", agg="count,users", range="24h", step="1h", group_by="country_code")
    # With pandas: `views.to_pandas()`, for which `pip install pandas pyarrow`.
    best = views.group_by("country_code").agg(pl.col("count").sum(), busiest=pl.col("time").get(pl.col("count").arg_max()))
    print(best.sort("count", descending=True).head(5))
