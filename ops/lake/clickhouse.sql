-- Distinct users and quantiles of any rows of the open tables, in ClickHouse 25.8 and later. Once: clickhouse-client --queries-file ops/lake/clickhouse.sql
--
--   SELECT country_code, sum(events), tm_distinct(users, users_hll) AS users, tm_quantile(bins, bin_counts, 0.95) AS p95
--   FROM tallymesh.`default.rollups_1h` WHERE metric = 'page_view' AND time >= '2026-01-01' GROUP BY country_code;

-- A property of raw events as the API has it, from the JSON or else from its column:
-- tm_text(page, properties, 'page'). If it has no column, pass NULL for that.
-- The JSON comes first, because it has the exact text of numbers that a column rounds. Its numbers
-- are put in quotes so that they are not parsed. Of equal names, the last one counts.
CREATE OR REPLACE FUNCTION tm_scalar AS json -> multiIf(
  startsWith(json, '"'), JSONExtractString(json), json IN ('true', 'false'), json, NULL);
CREATE OR REPLACE FUNCTION tm_sent AS (properties, name) -> tm_scalar(
  arrayLast(member -> member.1 = name, JSONExtractKeysAndValuesRaw(replaceRegexpAll(
    ifNull(properties, ''), '"((?:[^"\\\\]|\\\\.)*)"|(-?\\d[\\d.eE+-]*)', '"\\1\\2"'))).2);
-- A number that is only in its column was sent without an exponent.
CREATE OR REPLACE FUNCTION tm_text AS (own, properties, name) -> coalesce(tm_sent(properties, name),
  if(toTypeName(own) LIKE '%Float64%' AND toString(own) LIKE '%e%',
    toString(toDecimal128OrNull(toString(own), 15)), toString(own)));
-- Only finite numbers count, with or without quotes: not "NaN", "1_000" or true.
CREATE OR REPLACE FUNCTION tm_number AS (own, properties, name) -> ifNotFinite(coalesce(
  if(toTypeName(own) LIKE '%Float64%', accurateCastOrNull(own, 'Float64'), NULL),
  toFloat64OrNull(extract(coalesce(toString(own), tm_sent(properties, name), ''),
    '^\\s*([+-]?(?:\\d+\\.?\\d*|\\.\\d+)(?:[eE][+-]?\\d+)?)\\s*$'))), NULL);

-- The value that a bin stands for, within 1 % of every value in it.
CREATE OR REPLACE FUNCTION tm_value AS bin -> sign(bin) * pow(1.01 / 0.99, abs(bin) - 1 - 1037) * 1.01;

-- Registers of a HyperLogLog sketch that are not empty, as (how many, sum of 2 to the power of less than nothing by each).
CREATE OR REPLACE FUNCTION tm_estimate AS (full, harmonic) -> round(if(full < 8192 AND 0.7212 * 8192 * 8192 / (8192 - full + harmonic) <= 2.5 * 8192,
  8192 * log(8192 / (8192 - full)), 0.7212 * 8192 * 8192 / (8192 - full + harmonic)));

-- Users or sessions: exact where no window has more than 1 024 of them, else mostly within 2 %.
CREATE OR REPLACE FUNCTION tm_distinct AS (listed, registers) -> if(sum(length(registers)) = 0, toFloat64(uniqExactArray(listed)),
  tm_estimate(
    length(arrayFilter(r -> r > 0, maxMap(
      arrayConcat(arrayMap(c -> toInt32(bitAnd(c, 8191)), listed), arrayMap(i -> toInt32(i - 1), arrayEnumerate(registers))),
      arrayConcat(arrayMap(c -> toInt32(bitAnd(bitShiftRight(c, 26), 63)), listed), registers)).2)),
    arraySum(r -> if(r > 0, exp2(-r), 0), maxMap(
      arrayConcat(arrayMap(c -> toInt32(bitAnd(c, 8191)), listed), arrayMap(i -> toInt32(i - 1), arrayEnumerate(registers))),
      arrayConcat(arrayMap(c -> toInt32(bitAnd(bitShiftRight(c, 26), 63)), listed), registers)).2)));

-- Percentiles: linear between the closest ranks, the first and the last of which are exact, as the
-- API has them. An event that stands for ten has ten ranks; where events stand for less than one on
-- average, a rank is as wide as that. Weights are added up in millionths, as the nodes do.
-- tm_quantile also reads weighted_bins, bin_weights, value_count, value_sum, value_min and
-- value_max: a subquery has to pass them on, and no alias may hide them.
CREATE OR REPLACE FUNCTION tm_weights AS (counts, weights) -> arrayConcat(
  arrayMap(c -> toUInt64(c) * 1000000, counts),
  arrayMap(w -> toUInt64(round(w * 1000000)), weights));
CREATE OR REPLACE FUNCTION tm_at AS (sketch, low, high, width, top, place) -> multiIf(
  place = 0, low, place = top, high,
  least(high, greatest(low, tm_value(sketch.1[
    arrayFirstIndex(seen -> seen > toUInt64(place) * width, arrayCumSum(sketch.2))]))));
CREATE OR REPLACE FUNCTION tm_between AS (sketch, low, high, width, top, q) ->
  tm_at(sketch, low, high, width, top, floor(q * top)) * (1 - (q * top - floor(q * top)))
  + tm_at(sketch, low, high, width, top, ceil(q * top)) * (q * top - floor(q * top));
-- arrayMap over one element gives names to the aggregates, which would be repeated many times.
CREATE OR REPLACE FUNCTION tm_ranked AS (merged, known, smallest, largest, q) -> arrayMap(
  (s, l, h, w) -> if(empty(s.1), NULL, tm_between(s, l, h, w, intDiv(arraySum(s.2) - 1, w), q)),
  [merged], [ifNull(smallest, 0)], [ifNull(largest, 0)],
  [least(1000000, greatest(1, intDiv(arraySum(merged.2), greatest(1, ifNull(known, 0)))))])[1];
CREATE OR REPLACE FUNCTION tm_quantile AS (bins, counts, q) -> tm_ranked(
  sumMap(arrayConcat(bins, weighted_bins), tm_weights(counts, bin_weights)), sum(value_count),
  minIf(coalesce(value_min, value_sum), value_count > 0),
  maxIf(coalesce(value_max, value_sum), value_count > 0), q);
