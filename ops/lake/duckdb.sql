-- Distinct users and quantiles of any rows of the open tables, in DuckDB 1.5.2 and later. Read it once a session: .read ops/lake/duckdb.sql
--
--   SELECT country_code, sum(events), tm_distinct(users, users_hll) AS users, tm_quantile(bins, bin_counts, 0.95) AS p95
--   FROM tallymesh.default.rollups_1h WHERE metric = 'page_view' AND NOT defined AND time >= '2026-01-01' GROUP BY 1;

-- A property of raw events as the API has it, from the JSON or else from its column:
-- tm_text(page, properties, 'page'). If it has no column, pass NULL for that.
-- The JSON comes first, because it has the exact text of numbers that a column rounds. Its numbers
-- are put in quotes so that they are not parsed. Of equal names, the last one counts.
CREATE OR REPLACE MACRO tm_scalar(value) AS
  CASE WHEN json_type(value) IN ('VARCHAR', 'BOOLEAN') THEN value->>'$' END;
CREATE OR REPLACE MACRO tm_sent(properties, name) AS CASE
  WHEN contains(properties, '"' || name || '"') OR contains(properties, '\') THEN list_transform(
    [regexp_replace(properties, '"((?:[^"\\]|\\.)*)"|(-?\d[\d.eE+-]*)', '"\1\2"', 'g')],
    lambda tm_json: tm_scalar(list_reverse(json_extract(tm_json, '$.*'))[
      list_position(list_reverse(json_keys(tm_json)), name)]))[1] END;
-- A number that is only in its column was sent without an exponent and without zeros at the end.
CREATE OR REPLACE MACRO tm_text(own, properties, name) AS coalesce(tm_sent(properties, name), CASE
  WHEN typeof(own) <> 'DOUBLE' THEN own::VARCHAR
  ELSE rtrim(rtrim(CASE WHEN contains(own::VARCHAR, 'e')
    THEN try_cast(own::VARCHAR AS DECIMAL(38, 15))::VARCHAR ELSE own::VARCHAR END, '0'), '.') END);
-- Only finite numbers count, with or without quotes: not "NaN", "1_000" or true.
CREATE OR REPLACE MACRO tm_finite(number) AS CASE WHEN isfinite(number) THEN number END;
CREATE OR REPLACE MACRO tm_number(own, properties, name) AS tm_finite(coalesce(
  CASE WHEN typeof(own) = 'DOUBLE' THEN try_cast(own AS DOUBLE) END,
  try_cast(regexp_extract(coalesce(own::VARCHAR, tm_sent(properties, name)),
    '^\s*([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)\s*$', 1) AS DOUBLE)));

-- The API's count, min, max and avg of rows of rollups: tm_count(count), tm_min(value_min),
-- tm_max(value_max), tm_avg(value_sum). To save space, a row has no `count` and no `value_weight`
-- without weights, and no `value_min` and `value_max` if it has only one value. They also read
-- events, value_count, value_sum and value_weight, so no alias may hide these.
-- With coalesce, DuckDB would look for those columns when it creates the macro.
CREATE OR REPLACE MACRO tm_count(own) AS sum(CASE WHEN own IS NULL THEN events ELSE own END);
CREATE OR REPLACE MACRO tm_or_sum(own) AS
  CASE WHEN own IS NOT NULL THEN own WHEN value_count > 0 THEN value_sum END;
CREATE OR REPLACE MACRO tm_min(own) AS min(tm_or_sum(own));
CREATE OR REPLACE MACRO tm_max(own) AS max(tm_or_sum(own));
CREATE OR REPLACE MACRO tm_avg(own) AS sum(own) / nullif(sum(coalesce(value_weight, value_count)), 0);

-- The value that a bin stands for, within 1 % of every value in it.
CREATE OR REPLACE MACRO tm_value(bin) AS sign(bin) * pow(1.01 / 0.99, abs(bin) - 1 - 1037) * 1.01;

-- Of (slot * 64 + value), from the largest on, the first of each slot: the registers of a HyperLogLog sketch that are not empty.
CREATE OR REPLACE MACRO tm_registers(marks) AS list_transform(
  list_filter(list_zip(marks, list_prepend(-1, marks)), lambda pair: pair[1] // 64 <> pair[2] // 64), lambda pair: pair[1]);
CREATE OR REPLACE MACRO tm_estimate(registers) AS (
  WITH sums AS (SELECT 8192 - len(registers) + len(list_filter(registers, lambda r: r % 64 = 0)) AS empty,
                       8192 - len(registers) + list_sum(list_transform(registers, lambda r: pow(2.0, -(r % 64)))) AS harmonic)
  SELECT round(CASE WHEN empty > 0 AND 0.7212 * 8192 * 8192 / harmonic <= 2.5 * 8192 THEN 8192 * ln(8192 / empty) ELSE 0.7212 * 8192 * 8192 / harmonic END) FROM sums);

-- Users or sessions: exact where no window has more than 1 024 of them, else mostly within 2 %.
CREATE OR REPLACE MACRO tm_distinct(listed, registers) AS CASE
  WHEN count(registers) = 0 THEN coalesce(len(list_distinct(flatten(list(listed) FILTER (listed IS NOT NULL)))), 0)
  ELSE tm_estimate(tm_registers(list_reverse_sort(list_distinct(flatten(list(list_concat(
    list_transform(listed, lambda c: (c & 8191) * 64 + ((c >> 26) & 63)),
    list_transform(registers, lambda value, i: (i - 1) * 64 + value))))))))
END;

-- Percentiles as the API has them: the mean of the sorted values over the one rank that begins at
-- q * (ranks - 1). Without weights, that is linear between the closest ranks. The first and the last
-- rank are exact. An event that stands for ten has ten ranks; where events stand for less than one
-- on average, a rank is as wide as that. Weights are added up in millionths, as the nodes do.
-- tm_quantile also reads weighted_bins, bin_weights, value_count, value_sum, value_min and
-- value_max: a subquery has to pass them on.
CREATE OR REPLACE MACRO tm_weight(amount) AS round(amount::DOUBLE * 1000000)::BIGINT;
CREATE OR REPLACE MACRO tm_pairs(bins, counts) AS
  flatten(list(list_transform(bins, lambda bin, i: {'bin': bin, 'n': tm_weight(counts[i])})));
CREATE OR REPLACE MACRO tm_total(counts) AS
  coalesce(sum(list_sum(list_transform(counts, lambda amount: tm_weight(amount)))), 0);
CREATE OR REPLACE MACRO tm_clamp(number, low, high) AS least(high, greatest(low, number));
-- How much of that rank lies between the ranks a and b.
CREATE OR REPLACE MACRO tm_share(start, a, b) AS
  greatest(0, tm_clamp(b - start, 0, 1) - tm_clamp(a - start, 0, 1));
-- What the ranks from a to b add. They are `low` up to x, and `high` from y on.
CREATE OR REPLACE MACRO tm_part(s, bin, a, b, x, y) AS CASE WHEN tm_share((s).start, a, b) = 0 THEN 0
  ELSE (s).low * tm_share((s).start, a, least(b, x))
    + tm_clamp(tm_value(bin), (s).low, (s).high) * tm_share((s).start, greatest(a, x), least(b, y))
    + (s).high * tm_share((s).start, greatest(a, x, y), b) END;
CREATE OR REPLACE MACRO tm_add(s, seen, mean, bin, n) AS {
  'bin': bin, 'n': seen + n, 'whole': s,
  'mean': mean + tm_part(s, bin, seen / (s).width, (seen + n) / (s).width,
    (bin = (s).first)::INT, (s).ranks - (bin = (s).last)::INT)};
-- The lambda uses only its arguments: with a struct from outside, DuckDB 1.5 gives wrong results if
-- there are several groups.
CREATE OR REPLACE MACRO tm_mean(pairs, whole) AS list_reduce(pairs,
  lambda tm_sum, tm_pair: tm_add(tm_sum.whole, tm_sum.n, tm_sum.mean, tm_pair.bin, tm_pair.n),
  {'bin': 0, 'n': 0::BIGINT, 'whole': whole, 'mean': 0::DOUBLE}).mean;
CREATE OR REPLACE MACRO tm_ranked(pairs, low, high, total, width, q) AS CASE
  WHEN total = 0 THEN NULL WHEN q = 0 THEN low WHEN q = 1 THEN high
  ELSE tm_clamp(tm_mean(list_sort(pairs), {
    'low': low, 'high': high, 'first': list_min(pairs).bin, 'last': list_max(pairs).bin,
    'width': width::DOUBLE, 'ranks': total / width, 'start': q::DOUBLE * (total / width - 1)
  }), low, high) END;
CREATE OR REPLACE MACRO tm_quantile(bins, counts, q) AS tm_ranked(
  list_concat(tm_pairs(bins, counts), tm_pairs(weighted_bins, bin_weights)),
  tm_min(value_min), tm_max(value_max),
  tm_total(counts) + tm_total(bin_weights),
  least(1000000, greatest(1, (tm_total(counts) + tm_total(bin_weights)) // sum(value_count))), q);
