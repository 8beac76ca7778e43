//! Finds out which lines are new when a file is sent again. The user should be told, because a
//! changed line counts as new while its old version stays counted. The node reports only how many
//! events of a request are new, not which; therefore the first requests are small
//! ([`lines_at_once`]).

use crate::client::sender::Totals;
use crate::output::grouped;

/// Maximum number of line ranges that are listed.
const PLACES_MAX: usize = 3;
/// A request may contain one line for every 16 lines already sent. So the first 32 lines are sent
/// one by one, and a file of any size takes about 150 additional requests.
const PART_OF_LINES: u64 = 16;

/// Returns the number of lines for the next request, at most `events_max`.
pub fn lines_at_once(sent: u64, events_max: u64) -> u64 {
    (sent / PART_OF_LINES).clamp(1, events_max)
}

#[derive(Debug, Default)]
pub struct ResentLines {
    /// The first and last line numbers of the first few requests that contained new lines, and the
    /// total number of such requests.
    places: Vec<(u64, u64)>,
    with_new: usize,
    /// The last line of the first request with new lines.
    new_by: Option<u64>,
    /// The first line number of the last request that contained already counted lines.
    known_from: u64,
    /// Whether a retry may have found lines that an earlier attempt had counted.
    is_unsure: bool,
}

impl ResentLines {
    /// Records the result of the request that carried lines `first` to `last`.
    pub fn note(&mut self, (first, last): (u64, u64), sent: &Totals) {
        self.is_unsure |= sent.retries > 0 && sent.duplicates > 0;
        if sent.duplicates > 0 {
            self.known_from = self.known_from.max(first);
        }
        if sent.accepted > 0 {
            self.new_by = Some(self.new_by.map_or(last, |before| before.min(last)));
            self.with_new += 1;
            self.places.push((first, last));
            self.places.sort_unstable();
            self.places.truncate(PLACES_MAX);
        }
    }

    /// Returns the first and last line numbers of the first few requests that contained new lines.
    pub fn places(&self) -> &[(u64, u64)] {
        &self.places
    }

    /// Summarises a file whose lines are all identified by their text.
    pub fn summary(&self, totals: &Totals) -> Option<String> {
        if totals.duplicates == 0 || self.is_unsure {
            return None;
        }
        let number = |n: u64| grouped(&n.to_string());
        let known = if totals.duplicates == 1 {
            "1 line had".to_owned()
        } else {
            format!("{} lines had", number(totals.duplicates))
        };
        let Some(new_by) = self.new_by else {
            return Some(format!("{known} been counted before, and none are new"));
        };
        let place = |&(first, last): &(u64, u64)| {
            if first == last {
                format!("line {}", number(first))
            } else {
                format!("lines {} to {}", number(first), number(last))
            }
        };
        let places = self.places.iter().map(place).collect::<Vec<_>>().join(", ");
        let more = if self.with_new > PLACES_MAX { " and later" } else { "" };
        let new = if totals.accepted == 1 {
            "1 is new".to_owned()
        } else {
            format!("{} are new", number(totals.accepted))
        };
        let mut summary = format!("{known} been counted before, {new}: in {places}{more}");
        if new_by < self.known_from {
            summary.push_str(
                "\n  A new line among old ones may have been changed, and then its old version \
                 still counts, too. With `--id-field`, lines\n  are identified by a field that \
                 does not change, and only their first version counts\n  (unless the event's \
                 name, source, device or country has changed)",
            );
        }
        Some(summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the summary for a file described by one character per line: `n` for a new line,
    /// anything else for a duplicate.
    fn summary(lines: &str) -> Option<String> {
        let (mut again, mut totals, mut at) = (ResentLines::default(), Totals::default(), 0);
        while at < lines.len() {
            let end = lines.len().min(at + lines_at_once(at as u64, 100) as usize);
            let accepted = lines[at..end].matches('n').count() as u64;
            let part = Totals {
                sent: (end - at) as u64,
                accepted,
                duplicates: (end - at) as u64 - accepted,
                ..Totals::default()
            };
            again.note((at as u64 + 1, end as u64), &part);
            totals.add(part);
            at = end;
        }
        again.summary(&totals)
    }

    #[test]
    fn a_line_that_was_changed_is_named_and_lines_that_were_added_are_no_fault() {
        let changed = summary(&format!("...n{}", ".".repeat(6))).expect("sent before");
        assert!(
            changed.starts_with("9 lines had been counted before, 1 is new: in line 4\n")
                && changed.contains("--id-field"),
            "{changed}"
        );
        let far =
            summary(&format!("{}n{}", ".".repeat(1_000), ".".repeat(1_000))).expect("sent before");
        let place = far
            .split(": in lines ")
            .nth(1)
            .and_then(|place| place.split('\n').next())
            .expect("a place");
        let (first, last) = place
            .replace(',', "")
            .split_once(" to ")
            .map(|(a, b)| (a.parse::<u64>(), b.parse::<u64>()))
            .expect("two lines");
        let (first, last) = (first.expect("a number"), last.expect("a number"));
        assert!((first..=last).contains(&1_001) && last - first < 70, "{far}");

        let grown = summary(&format!("{}nn", ".".repeat(10)));
        assert_eq!(
            grown.as_deref(),
            Some("10 lines had been counted before, 2 are new: in line 11, line 12")
        );
        assert_eq!(
            summary("..").as_deref(),
            Some("2 lines had been counted before, and none are new")
        );
        assert_eq!(summary("nnn"), None, "the first time there is nothing to say");
    }
}
