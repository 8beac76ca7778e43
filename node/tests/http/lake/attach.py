# Runs SQL in DuckDB with a node attached as `tm`: attach.py URL MACROS SQL...
# Prints the rows of each statement as JSON.
import glob, importlib.util, json, os, sys

import duckdb

url, macros, *statements = sys.argv[1:]
connection = duckdb.connect()
# Among the rows it would be no JSON.
connection.execute("SET enable_progress_bar = false")
# Out of packages, so that nothing is fetched while tests run.
for name in ("avro", "httpfs", "iceberg"):
    folder = os.path.dirname(importlib.util.find_spec(f"duckdb_extension_{name}").origin)
    (extension,) = glob.glob(f"{folder}/extensions/*/{name}.duckdb_extension")
    connection.execute(f"LOAD '{extension}'")
connection.execute(open(macros).read())
connection.execute(f"ATTACH 'tallymesh' AS tm (TYPE iceberg, ENDPOINT '{url}/iceberg', AUTHORIZATION_TYPE 'none')")
print(json.dumps([connection.execute(sql).fetchall() for sql in statements]))
