#!/usr/bin/env python3
"""Python's data frames read the open tables, and must find what the files have. Not part of CI.

    pip install 'pyiceberg[pyarrow]' polars polars_iceberg daft
    ops/lake/frames.py target/release/tallymesh

Polars and Daft have Parquet readers of their own, and skip files and pages by our statistics. So
besides every value of every row, this compares filters on each column with a plain count.
"""
import datetime
import logging
import operator
import os
import pathlib
import sys
import tempfile

# Daft would report its use.
os.environ["DO_NOT_TRACK"] = "true"

import daft
import polars
import pyarrow.parquet
import pyiceberg.catalog
from flights import ROOT, Lake, Node, until
from jvm import TABLES, add_snapshots, check, check_rows, counted, failures, fill
from pyiceberg import expressions

COMPARISONS = {
    operator.eq: expressions.EqualTo,
    operator.ne: expressions.NotEqualTo,
    operator.le: expressions.LessThanOrEqual,
    operator.ge: expressions.GreaterThanOrEqual,
}
SCALARS = (str, int, float, bool, datetime.datetime)


class Polars:
    def __init__(self, table):
        self.frame = polars.scan_iceberg(table)

    def rows(self):
        return self.frame.collect().to_arrow().to_pylist()

    def count(self, column, compare, value):
        field = polars.col(column)
        which = compare(field, value) if compare else field.is_null() == value
        return self.frame.filter(which).select(polars.len()).collect().item()

    def bounds(self, column):
        field = polars.col(column)
        return list(self.frame.select(field.min().alias("min"), field.max()).collect().row(0))


class Daft:
    def __init__(self, table):
        self.frame = daft.read_iceberg(table)

    def rows(self):
        return self.frame.to_arrow().to_pylist()

    def count(self, column, compare, value):
        field = daft.col(column)
        if not compare:
            which = field.is_null() if value else field.not_null()
        elif isinstance(value, bool):
            # Without `fill_null` it fails on a file that lacks the column.
            which = field.not_null() & compare(field.fill_null(False), value)
        else:
            which = compare(field, value)
        return self.frame.where(which).count_rows()

    def bounds(self, column):
        field = daft.col(column)
        return list(self.frame.agg(field.min().alias("min"), field.max()).to_pylist()[0].values())


class PyIceberg:
    def __init__(self, table):
        self.table = table

    def rows(self):
        return self.table.scan().to_arrow().to_pylist()

    def count(self, column, compare, value):
        is_null = expressions.IsNull if value else expressions.NotNull
        which = COMPARISONS[compare](column, value) if compare else is_null(column)
        if compare is operator.ne:
            # Otherwise it takes all rows of a file that lacks the column.
            which &= expressions.NotNull(column)
        return self.table.scan(which, selected_fields=("time",)).to_arrow().num_rows

    def bounds(self, column):
        values = self.table.scan(selected_fields=(column,)).to_arrow()[0].drop_null().to_pylist()
        return [min(values), max(values)]


def attempt(read):
    """A reader's failure is a wrong answer, and the other checks go on. Rust's panics are too."""
    try:
        return read()
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        return error


def check_column(what, reader, column, cells):
    values = sorted(value for value in cells if value is not None)
    cases = [(None, True, len(cells) - len(values)), (None, False, len(values))]
    if values and isinstance(values[0], SCALARS):
        bounds = [values[0], values[-1]]
        check(f"{what}: bounds", attempt(lambda: reader.bounds(column)), bounds)
        for value in {*bounds, values[len(values) // 2]}:
            cases += [(by, value, sum(by(one, value) for one in values)) for by in COMPARISONS]
    for by, value, right in cases:
        found = attempt(lambda: reader.count(column, by, value))
        check(f"{what} {by.__name__ if by else 'is null:'} {value!r}", found, right)
    return len(cases)


def check_table(name, table):
    paths = [task.file.file_path.removeprefix("file://") for task in table.scan().plan_files()]
    rows = [row for path in paths for row in pyarrow.parquet.ParquetFile(path).read().to_pylist()]
    for kind in (Polars, Daft, PyIceberg):
        reader, what, filters = kind(table), f"{name} in {kind.__name__}", 0
        found = attempt(reader.rows)
        if isinstance(found, BaseException):
            check(what, found, "rows")
            continue
        check_rows(what, found, counted(rows))
        for column in table.schema().column_names:
            # PyIceberg cannot filter by lists and maps.
            is_nested = not table.schema().find_type(column).is_primitive
            if "." not in column and not (is_nested and kind is PyIceberg):
                cells = [row.get(column) for row in rows]
                filters += check_column(f"{what}, {column}", reader, column, cells)
        print(f"{what}: {len(rows)} rows in {len(paths)} files, {filters} filters", flush=True)


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    # Daft warns of every scan without a range of time.
    logging.getLogger("daft").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory(prefix="tallymesh-frames-") as directory:
        directory, program = pathlib.Path(directory), pathlib.Path(sys.argv[1]).resolve()
        lake = Lake("directory", directory)
        node = Node(program, directory, lake, "--config", ROOT / "ops/examples/flights.toml")
        with fill(node):
            until("history is in the store", node.has_left)
            add_snapshots(node)
            uri = f"{node.url}/iceberg"
            catalog = pyiceberg.catalog.load_catalog("tallymesh", type="rest", uri=uri)
            for name in TABLES:
                check_table(name, catalog.load_table(f"default.{name}"))
    sys.exit(f"{len(failures)} checks failed" if failures else 0)


if __name__ == "__main__":
    main()
