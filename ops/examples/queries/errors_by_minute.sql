-- title: Errors by minute
-- about: How many there were, and in percent of all events
-- cache: 5s
-- parameter last: interval = 1h
select time as minute,
  coalesce(sum(events) filter (where metric = 'error_occurred'), 0) as errors,
  sum(events) as events,
  round(100.0 * coalesce(sum(events) filter (where metric = 'error_occurred'), 0) / sum(events), 2) as percent
from rollups_1m
where not defined and time > now() - $last
group by time
order by time
