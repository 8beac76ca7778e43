-- Distinct users and quantiles of any rows of the open tables, in ClickHouse 25.8 and later. Once: clickhouse-client --queries-file ops/lake/clickhouse.sql
--
--   SELECT country_code, sum(events), tm_distinct(users, users_hll) AS users, tm_quantile(bins, bin_counts, 0.95) AS p95
--   FROM tallymesh.`default.rollups_1h` WHERE metric = 'page_view' AND NOT defined AND time >= '2026-01-01' GROUP BY country_code;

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

-- The API's count, min, max and avg of rows of rollups: tm_count(count), tm_min(value_min),
-- tm_max(value_max), tm_avg(value_sum). To save space, a row has no `count` and no `value_weight`
-- without weights, and no `value_min` and `value_max` if it has only one value. They also read
-- events, value_count, value_sum and value_weight, so no alias may hide these.
CREATE OR REPLACE FUNCTION tm_count AS own -> sum(coalesce(own, toFloat64(events)));
CREATE OR REPLACE FUNCTION tm_min AS own -> minIf(coalesce(own, value_sum), value_count > 0);
CREATE OR REPLACE FUNCTION tm_max AS own -> maxIf(coalesce(own, value_sum), value_count > 0);
CREATE OR REPLACE FUNCTION tm_avg AS own ->
  sum(own) / nullIf(sum(coalesce(value_weight, toFloat64(value_count))), 0);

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

-- Percentiles as the API has them: the mean of the sorted values over the one rank that begins at
-- q * (ranks - 1). Without weights, that is linear between the closest ranks. The first and the last
-- rank are exact. An event that stands for ten has ten ranks; where events stand for less than one
-- on average, a rank is as wide as that. Weights are added up in millionths, as the nodes do.
-- tm_quantile also reads weighted_bins, bin_weights, value_count, value_sum, value_min and
-- value_max: a subquery has to pass them on, and no alias may hide them.
CREATE OR REPLACE FUNCTION tm_weights AS (counts, weights) -> arrayConcat(
  arrayMap(c -> toUInt64(c) * 1000000, counts),
  arrayMap(w -> toUInt64(round(w * 1000000)), weights));
-- How much of that rank lies between the ranks a and b.
CREATE OR REPLACE FUNCTION tm_share AS (start, a, b) ->
  greatest(0, least(1, b - start) - greatest(0, a - start));
-- The ranks of a bin are `low` up to x, and `high` from y on.
CREATE OR REPLACE FUNCTION tm_mean AS (sketch, low, high, width, ranks, start) -> arraySum(arrayMap(
  (tm_bin, tm_a, tm_b, tm_x, tm_y, tm_start) -> low * tm_share(tm_start, tm_a, least(tm_b, tm_x))
    + least(high, greatest(low, tm_value(tm_bin))) * tm_share(tm_start, greatest(tm_a, tm_x), least(tm_b, tm_y))
    + high * tm_share(tm_start, greatest(tm_a, tm_x, tm_y), tm_b),
  sketch.1,
  arrayMap(seen -> seen / width, arrayShiftRight(arrayCumSum(sketch.2), 1)),
  arrayMap(seen -> seen / width, arrayCumSum(sketch.2)),
  arrayResize([1], length(sketch.1), 0),
  arrayResize([ranks - 1], -length(sketch.1), ranks),
  arrayWithConstant(length(sketch.1), start)));
-- arrayMap over one element gives names to the aggregates, which would be repeated many times.
CREATE OR REPLACE FUNCTION tm_ranked AS (merged, known, smallest, largest, q) -> arrayMap(
  (s, l, h, w) -> multiIf(empty(s.1), NULL, q = 0, l, q = 1, h, least(h, greatest(l,
    tm_mean(s, l, h, w, arraySum(s.2) / w, q * (arraySum(s.2) / w - 1))))),
  [merged], [ifNull(smallest, 0)], [ifNull(largest, 0)],
  [least(1000000, greatest(1, intDiv(arraySum(merged.2), greatest(1, ifNull(known, 0)))))])[1];
CREATE OR REPLACE FUNCTION tm_quantile AS (bins, counts, q) -> tm_ranked(
  sumMap(arrayConcat(bins, weighted_bins), tm_weights(counts, bin_weights)), sum(value_count),
  tm_min(value_min), tm_max(value_max), q);
