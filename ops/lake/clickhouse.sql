-- Distinct users and quantiles of any rows of the open tables, in ClickHouse 25 and later. Once: clickhouse-client --queries-file ops/lake/clickhouse.sql
--
--   SELECT country_code, sum(events), tm_distinct(users, users_hll) AS users, tm_quantile(bins, bin_counts, 0.95) AS p95
--   FROM tallymesh.`default.rollups_1h` WHERE metric = 'page_view' AND time >= '2026-01-01' GROUP BY country_code;

-- A property of raw events, from its column or from the JSON: tm_text(page, properties, 'page').
CREATE OR REPLACE FUNCTION tm_text AS (own, properties, name) -> coalesce(toString(own), if(JSONHas(ifNull(properties, ''), name),
  if(JSONType(ifNull(properties, ''), name) = 'String', JSONExtractString(ifNull(properties, ''), name), JSONExtractRaw(ifNull(properties, ''), name)), NULL));
CREATE OR REPLACE FUNCTION tm_number AS (own, properties, name) -> coalesce(toFloat64OrNull(toString(own)), toFloat64OrNull(trim(BOTH '"' FROM JSONExtractRaw(ifNull(properties, ''), name))));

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
