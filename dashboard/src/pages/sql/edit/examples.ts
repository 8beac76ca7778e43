// Example queries that work with any events; the first is shown to new visitors.
export interface Example {
  title: string;
  text: string;
}

export const EXAMPLES: [Example, ...Example[]] = [
  {
    title: "Events minute by minute",
    text: `select date_trunc('minute', time) as minute, count(*) as events
from events
where time > now() - interval '1 hour'
group by 1
order by 1`,
  },
  {
    title: "What happens most, and to how many people",
    text: `select event, count(*) as events, users("user") as people
from events
where time > now() - interval '1 day'
group by event
order by events desc
limit 20`,
  },
  {
    title: "Sign-ups begun and completed, by hour",
    text: `select date_trunc('hour', time) as hour,
  count(*) filter (where event = 'signup_started') as started,
  count(*) filter (where event = 'signup_completed') as completed
from events
where event in ('signup_started', 'signup_completed') and time > now() - interval '1 day'
group by 1
order by 1`,
  },
  {
    title: "A month by country, out of what is counted",
    text: `select country_code, users(users) as people, sum(events) as events
from rollups_1d
where metric = 'page_view' and not defined and time > now() - interval '30 days'
group by country_code
order by people desc
limit 20`,
  },
  {
    title: "How fast pages are, by page",
    text: `select properties->>'page' as page, count(*) as views,
  quantile((properties->>'load_ms')::double, 0.95) as most_within_ms
from events
where event = 'page_view' and time > now() - interval '1 day'
group by 1
order by views desc
limit 20`,
  },
  {
    title: "The latest events as they came",
    text: `select time, event, "user", source, country_code, properties
from events
where time > now() - interval '1 hour'
order by time desc
limit 50`,
  },
];
