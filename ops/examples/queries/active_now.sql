-- title: Who is here now
-- about: Sessions and people with an event in the last minutes
-- cache: 5s
-- parameter last: interval = 5m
select count(distinct session_id) as sessions, users("user") as people
from events
where time > now() - $last
