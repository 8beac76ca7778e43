//! `tallymesh user --follow`: prints a user's events as they come.
//!
//! It searches the last minutes again and again. The stream of `tallymesh tail` would not do: it
//! may skip events, and has none of those that came while the connection was lost.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::Duration;

use tallymesh_protocol::query::events::{EVENTS_MAX, EventRecord, EventsPage};
use tallymesh_protocol::time::rfc3339;
use tokio::time::Instant;

use super::{Which, as_line, event_text, params};
use crate::client::{CliError, Client};
use crate::interrupted;
use crate::output::{Format, reader_gone};

/// How far back each search reaches, in minutes: ten for late events, and one because a range ends
/// with the current minute.
const LOOK_BACK_MINUTES: i64 = 11;
/// Minimum pause between two searches.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause is this many times as long as the search, so that following costs a busy node little.
const PAUSE_PER_SEARCH: u32 = 4;
/// A node that takes longer for one page counts as unreachable.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of events that one search for new ones holds in memory.
const SEARCH_EVENTS_MAX: u64 = 100_000;

pub(super) async fn run(which: &Which, user: String) -> Result<(), CliError> {
    let client = Client::new(&which.server)?;
    tokio::select! {
        // The signal handlers must be installed before anything is printed.
        biased;
        stopped = interrupted() => stopped.map_err(
            |e| CliError::Failed(format!("cannot listen for signals: {e}"))
        ),
        () = reader_gone() => Ok(()),
        result = follow(&client, which, user) => result,
    }
}

async fn follow(client: &Client, which: &Which, user: String) -> Result<(), CliError> {
    let asked = params(which, Some(("user", user)));
    let with_time = |name: &str, time: String| {
        let others = asked.iter().filter(|(name, _)| name != "range" && name != "from");
        others.cloned().chain([(name.to_owned(), time)]).collect::<Vec<_>>()
    };
    // Recent events that --limit leaves out must not be taken for new ones later. They are read
    // first, so that an event that arrives between the two searches is printed.
    let recent = with_time("range", format!("{LOOK_BACK_MINUTES}m"));
    let recent = search(client, &recent, SEARCH_EVENTS_MAX).await?;
    let latest = search(client, &asked, which.limit).await?;
    let mut seen = Seen { from_ms: recent.from_ms, ..Seen::default() };
    seen.keep_new(recent.events)?;
    seen.keep_new(latest.events.clone())?;

    let format = which.output.format;
    let header = if format == Format::Csv { event_text::csv_header() } else { String::new() };
    if !print(header, &latest.events, format)? {
        return Ok(());
    }
    if std::io::stderr().is_terminal() {
        eprintln!("Waiting for new events; press Ctrl-C to stop.");
    }
    let (mut pause, mut last_warning) = (PAUSE_MIN, None);
    loop {
        tokio::time::sleep(pause).await;
        let (began, since) = (Instant::now(), with_time("from", rfc3339(seen.from_ms)));
        let warning = match search(client, &since, SEARCH_EVENTS_MAX).await {
            Ok(found) => {
                pause = PAUSE_MIN.max(began.elapsed() * PAUSE_PER_SEARCH);
                if !print(String::new(), &seen.keep_new(found.events)?, format)? {
                    return Ok(());
                }
                // Only a complete search moves the start, so an outage of any length leaves no gap.
                if found.is_complete {
                    seen.forget_before(found.to_ms - LOOK_BACK_MINUTES * 60_000);
                    found.is_cut.then(|| {
                        format!("over {SEARCH_EVENTS_MAX} recent events; skipping the older ones")
                    })
                } else {
                    Some("some shards do not answer; their events will follow".to_owned())
                }
            }
            Err(CliError::Unreachable { detail, .. }) => Some(format!("{detail}; reconnecting")),
            Err(error) if error.is_retryable() => Some(format!("{error}; trying again")),
            Err(error) => return Err(error),
        };
        if let (Some(warning), None) = (&warning, &last_warning) {
            eprintln!("{warning}");
        }
        last_warning = warning;
    }
}

/// Prints the events after `text`, the oldest first. Returns whether anybody still reads them.
fn print(mut text: String, newest_first: &[EventRecord], format: Format) -> Result<bool, CliError> {
    let mut out = std::io::stdout().lock();
    let with_colour = out.is_terminal();
    for event in newest_first.iter().rev() {
        text.push_str(&as_line(event, format, with_colour)?);
    }
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(CliError::Failed(format!("cannot print: {e}"))),
    }
}

/// All pages of one search.
struct Found {
    /// Newest first.
    events: Vec<EventRecord>,
    /// The range, by the node's clock.
    from_ms: i64,
    to_ms: i64,
    /// Whether every shard answered for every page.
    is_complete: bool,
    /// Whether the limit ended the search.
    is_cut: bool,
}

async fn search(
    client: &Client,
    params: &[(String, String)],
    limit: u64,
) -> Result<Found, CliError> {
    let (mut events, mut is_complete, mut cursor) = (Vec::new(), true, None);
    loop {
        let left = limit - events.len() as u64;
        let mut asked = params.to_vec();
        asked.push(("limit".to_owned(), left.min(EVENTS_MAX as u64).to_string()));
        asked.extend(cursor.map(|cursor| ("cursor".to_owned(), cursor)));
        let page = tokio::time::timeout(PAGE_TIMEOUT, client.get_json("/v1/events", &asked));
        let page: EventsPage = page.await.map_err(|_| CliError::Unreachable {
            url: client.base().to_owned(),
            detail: "it did not answer in time".to_owned(),
        })??;
        events.extend(page.data);
        is_complete &= page.receipt.complete;
        cursor = page.cursor;
        if cursor.is_none() || events.len() as u64 >= limit {
            let (from_ms, to_ms) = (ms_of(&page.receipt.from)?, ms_of(&page.receipt.to)?);
            return Ok(Found { events, from_ms, to_ms, is_complete, is_cut: cursor.is_some() });
        }
    }
}

fn ms_of(time: &str) -> Result<i64, CliError> {
    time.parse::<jiff::Timestamp>()
        .map(jiff::Timestamp::as_millisecond)
        .map_err(|e| CliError::Failed(format!("the node sent the time `{time}`: {e}")))
}

/// Time, arrival, name and id of an event.
type Identity = (i64, String, String, Option<String>);

/// The events from `from_ms` on that are not new any more.
#[derive(Default)]
struct Seen {
    from_ms: i64,
    /// Events need no id, so several can look the same.
    counts: BTreeMap<Identity, usize>,
}

impl Seen {
    /// Returns the events of a search that no earlier search has found.
    fn keep_new(&mut self, events: Vec<EventRecord>) -> Result<Vec<EventRecord>, CliError> {
        let (mut counts, mut new) = (BTreeMap::<Identity, usize>::new(), Vec::new());
        for event in events {
            let time_ms = ms_of(&event.timestamp)?;
            if time_ms < self.from_ms {
                continue;
            }
            let identity =
                (time_ms, event.received.clone(), event.event.clone(), event.event_id.clone());
            let count = counts.entry(identity.clone()).or_default();
            *count += 1;
            let known = self.counts.entry(identity).or_default();
            if *count > *known {
                *known = *count;
                new.push(event);
            }
        }
        Ok(new)
    }

    /// The start never moves back, even if the node's clock does: events would be printed again.
    fn forget_before(&mut self, time_ms: i64) {
        let from_ms = self.from_ms.max(time_ms);
        self.counts.retain(|(time_ms, ..), _| *time_ms >= from_ms);
        self.from_ms = from_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_is_new_once_even_if_it_is_late_or_looks_like_another() {
        let new = |seen: &mut Seen, seconds: &[i64]| {
            let events = seconds.iter().map(|second| {
                let time = rfc3339(second * 1_000);
                let json = format!(r#"{{"event":"a","timestamp":"{time}","received":"{time}"}}"#);
                serde_json::from_str(&json).expect("an event")
            });
            let new = seen.keep_new(events.collect()).expect("times");
            new.iter().map(|e| ms_of(&e.timestamp).expect("a time") / 1_000).collect::<Vec<_>>()
        };
        let mut seen = Seen::default();
        assert_eq!(new(&mut seen, &[5, 5, 2]), [5, 5, 2]);
        // A shard is missing from this search, and back in the next.
        assert_eq!(new(&mut seen, &[6, 2]), [6]);
        assert_eq!(new(&mut seen, &[6, 5, 5, 5, 3, 2]), [5, 3]);
        seen.forget_before(5_000);
        seen.forget_before(0);
        assert_eq!(seen.counts.len(), 2);
        assert_eq!(new(&mut seen, &[7, 6, 5, 5, 5, 3, 2]), [7]);
    }
}
