-- title: People and events by day
-- about: Of one source, by day and event; days are of UTC, the last one is in it
-- cache: 5m
-- parameter source: text = web
-- parameter start: date = 2024-01-01
-- parameter end: date = null -- today, if it is left out
select time::date as day, metric as event, users(users) as people, sum(events) as events
from rollups_1d
where source = $source and not defined
  and time >= $start and time < coalesce($end, current_date) + interval '1 day'
group by time, metric
order by time, metric
