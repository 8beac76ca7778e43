-- title: Sign-ups by hour
-- about: How many began, how many were completed, and their share; null in an hour without any
-- cache: 30s
-- parameter last: interval = 24h
select time as hour,
  coalesce(sum(events) filter (where metric = 'signup_started'), 0) as started,
  coalesce(sum(events) filter (where metric = 'signup_completed'), 0) as completed,
  round(100.0 * coalesce(sum(events) filter (where metric = 'signup_completed'), 0)
    / sum(events) filter (where metric = 'signup_started'), 1) as percent
from rollups_1h
where metric in ('signup_started', 'signup_completed') and not defined and time > now() - $last
group by time
order by time
