# Runs SQL in DuckDB with a node attached as `tm`: URL, keys to the bucket as SQL, macros, SQL. Prints rows as JSON.
import glob, importlib.util, json, os, sys

import duckdb

url, secret, macros, sql = sys.argv[1:]
connection = duckdb.connect(config={"threads": 1})
# Among the rows it would be no JSON.
connection.execute("SET enable_progress_bar = false")
# Out of packages, so that nothing is fetched.
for name in ("avro", "httpfs", "iceberg"):
    folder = os.path.dirname(importlib.util.find_spec(f"duckdb_extension_{name}").origin)
    (extension,) = glob.glob(f"{folder}/extensions/*/{name}.duckdb_extension")
    connection.execute(f"LOAD '{extension}'")
connection.execute(macros)
connection.execute(secret)
connection.execute(f"ATTACH 'tallymesh' AS tm (TYPE iceberg, ENDPOINT '{url}/iceberg', AUTHORIZATION_TYPE 'none')")
print(json.dumps(connection.execute(sql).fetchall()))
