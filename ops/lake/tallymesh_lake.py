"""Distinct users and quantiles of any rows of the open tables, in Python.

    pip install 'pyiceberg[pyarrow]'

    from pyiceberg.catalog import load_catalog
    from tallymesh_lake import distinct, quantile

    catalog = load_catalog('tallymesh', type='rest', uri='http://127.0.0.1:7070/iceberg')
    rows = catalog.load_table('default.rollups_1h').scan("metric = 'page_view' AND defined = false").to_arrow()
    distinct(rows), distinct(rows, 'sessions'), quantile(rows, 0.95)

`rows` is a table of PyArrow. For a group, filter it: `rows.filter(field('country_code') == 'GB')`,
with `field` from `pyarrow.compute`.
"""
import collections
import itertools
import math

REGISTERS = 8192
# Weights are added up in millionths, as the nodes do, so that both round alike.
WEIGHT_ONE = 1_000_000


def _cells(rows, *columns):
    return zip(*(rows[column].to_pylist() for column in columns))


def distinct(rows, of="users"):
    """Users or sessions: exact where no window has over 1 024 of them, else mostly within 2 %."""
    coupons, registers = set(), None
    for listed, sketch in _cells(rows, of, f"{of}_hll"):
        coupons.update(listed or ())
        if sketch:
            registers = list(map(max, registers or sketch, sketch))
    if registers is None:
        return len(coupons)
    for coupon in coupons:
        slot = coupon % REGISTERS
        registers[slot] = max(registers[slot], (coupon >> 26) & 63)
    estimate = 0.7212 * REGISTERS**2 / sum(2.0**-register for register in registers)
    empty = registers.count(0)
    if empty and estimate <= 2.5 * REGISTERS:
        estimate = REGISTERS * math.log(REGISTERS / empty)
    return round(estimate)


def value(bin):
    """The value that a bin stands for, within 1 % of every value in it."""
    return math.copysign((1.01 / 0.99) ** (abs(bin) - 1 - 1037) * 1.01, bin) if bin else 0.0


def quantile(rows, q):
    """The quantile `q`, from 0 to 1, as the API has it. None if there are no values.

    It is the mean of the sorted values over the one rank that begins at q * (ranks - 1). Without
    weights, that is linear between the closest ranks. The first and the last rank are exact. An
    event that stands for ten has ten ranks; where events stand for less than one on average, a rank
    is as wide as that.
    """
    if not 0 <= q <= 1:
        raise ValueError(f"a quantile is between 0 and 1, not {q}")
    weights = collections.Counter()
    for columns in (("bins", "bin_counts"), ("weighted_bins", "bin_weights")):
        for bins, amounts in _cells(rows, *columns):
            for bin, amount in zip(bins or (), amounts or ()):
                weights[bin] += round(amount * WEIGHT_ONE)
    if not weights:
        return None
    values, least, most = 0, math.inf, -math.inf
    for count, total, low, high in _cells(
        rows, "value_count", "value_sum", "value_min", "value_max"
    ):
        if count:
            # A row of one value has it in the sum alone.
            values += count
            least = min(least, total if low is None else low)
            most = max(most, total if high is None else high)
    if q in (0, 1):
        return most if q else least
    bins = sorted(weights)
    width = min(max(sum(weights.values()) // values, 1), WEIGHT_ONE)
    ends = [seen / width for seen in itertools.accumulate(weights[bin] for bin in bins)]
    start = q * (ends[-1] - 1)
    # Each value with the rank up to which it reaches.
    parts = [(min(max(value(bin), least), most), end) for bin, end in zip(bins, ends)]
    parts = [(least, min(ends[0], 1)), *parts[:-1], (parts[-1][0], ends[-1] - 1), (most, ends[-1])]
    mean, covered = 0, 0
    for number, end in parts:
        before, covered = covered, min(max(end - start, covered), 1)
        mean += number * (covered - before)
    return min(max(mean, least), most)
