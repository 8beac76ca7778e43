//! Explains typical differences between two counts of the same events.

use std::collections::{BTreeMap, BTreeSet};

use jiff::civil::Date;
use tallymesh_protocol::error::nearest;

use super::{Pair, Pairs};

/// If some days have more events and others have fewer, and the smaller group is at least one in
/// this many differing days, the two sides probably start their days at different hours.
const SHIFTED_ONE_OF: usize = 4;
/// Maximum number of event names that a hint lists.
const NAMED_MAX: usize = 5;

const SHIFTED: &str = "Some days have more and some have fewer: your days begin at another hour, \
                       or use the time of arrival. Set the time zone of your SELECT (--tz \
                       Europe/Berlin), and use the event's own time there.";
const MORE_THERE: &str = "Your table has more events: usually duplicates, from requests that were \
                          retried after a timeout. Count ids (uniqExact(event_id) AS count), or \
                          read with FINAL. Events that were never sent to Tallymesh look the same.";
const MORE_HERE: &str = "Tallymesh has more events: usually some are missing in your table. Look \
                         for a filter (bots, test users, one country), for events that came after \
                         a daily job had run, and for inserts that failed.";
const LAST_DAY: &str = "Only the last day differs: one side was probably still incomplete.";
const ONE_DAY: &str = "A single day does not show the reason: your days may begin at another hour \
                       (--tz), and your table may have duplicates, or miss some events. Compare \
                       two weeks.";

pub fn hints(pairs: &Pairs) -> Vec<String> {
    let (theirs, ours) = (names(pairs, |pair| pair.theirs), names(pairs, |pair| pair.ours));
    let mut hints = Vec::new();
    hints.extend(missing(&theirs, &ours, "only in your table", "Tallymesh"));
    hints.extend(missing(&ours, &theirs, "only in Tallymesh", "your table"));
    // Names that only one side has say nothing about how events are counted.
    let both: Vec<(Date, i64)> = pairs
        .iter()
        .filter(|((_, name), _)| theirs.contains(name.as_str()) && ours.contains(name.as_str()))
        .map(|((day, _), pair)| (*day, pair.difference()))
        .collect();
    let mut days: BTreeMap<Date, i64> = BTreeMap::new();
    both.iter().for_each(|(day, difference)| *days.entry(*day).or_default() += difference);
    let differing: Vec<(Date, i64)> = days
        .iter()
        .filter(|(_, difference)| **difference != 0)
        .map(|(day, difference)| (*day, *difference))
        .collect();
    let more_here = differing.iter().filter(|(_, difference)| *difference > 0).count();
    let fewest = more_here.min(differing.len() - more_here);
    let why = match (differing.as_slice(), days.keys().next_back()) {
        ([], _) => return hints,
        _ if days.len() == 1 => ONE_DAY,
        ([(one, _)], Some(last)) if one == last => LAST_DAY,
        _ if fewest * SHIFTED_ONE_OF >= differing.len() => SHIFTED,
        _ if more_here == fewest => MORE_THERE,
        _ => MORE_HERE,
    };
    hints.push(why.to_owned());
    hints
}

fn names(pairs: &Pairs, side: fn(&Pair) -> Option<u64>) -> BTreeSet<&str> {
    pairs
        .iter()
        .filter(|(_, pair)| side(pair).is_some_and(|events| events > 0))
        .map(|((_, name), _)| name.as_str())
        .collect()
}

fn missing(
    has: &BTreeSet<&str>,
    lacks: &BTreeSet<&str>,
    only: &str,
    other: &str,
) -> Option<String> {
    let missing: Vec<&&str> = has.difference(lacks).collect();
    let named = missing.iter().take(NAMED_MAX).map(|name| {
        let plain = |name: &str| {
            name.chars()
                .filter(char::is_ascii_alphanumeric)
                .collect::<String>()
                .to_ascii_lowercase()
        };
        let same =
            lacks.iter().find(|other| plain(other) == plain(name)).map(|name| (*name).to_owned());
        let guess = same.or_else(|| nearest(name, lacks.iter().copied()));
        guess.map_or_else(
            || format!("`{name}`"),
            |guess| format!("`{name}` (is it `{guess}` in {other}?)"),
        )
    });
    let named = named.collect::<Vec<_>>().join(", ");
    let more = if missing.len() > NAMED_MAX {
        format!(" and {} more", missing.len() - NAMED_MAX)
    } else {
        String::new()
    };
    (!missing.is_empty())
        .then(|| format!("Events that are {only}: {named}{more}. Names must match exactly."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(days: &[(&str, u64, u64)]) -> Vec<String> {
        let pair = |(at, (name, theirs, ours)): (usize, &(&str, u64, u64))| {
            let day = jiff::civil::date(2026, 1, 1 + at as i8);
            (
                (day, (*name).to_owned()),
                Pair {
                    theirs: (*theirs > 0).then_some(*theirs),
                    ours: (*ours > 0).then_some(*ours),
                },
            )
        };
        hints(&days.iter().enumerate().map(pair).collect())
    }

    #[test]
    fn the_usual_reasons_are_told_apart() {
        let buy = |theirs, ours| ("buy", theirs, ours);
        assert_eq!(of(&[buy(100, 100), buy(90, 90)]), Vec::<String>::new());
        assert_eq!(of(&[buy(100, 120), buy(130, 100), buy(90, 101)]), [SHIFTED]);
        assert_eq!(of(&[buy(110, 100), buy(105, 100), buy(90, 90)]), [MORE_THERE]);
        assert_eq!(of(&[buy(90, 100), buy(95, 100), buy(90, 90)]), [MORE_HERE]);
        assert_eq!(of(&[buy(100, 100), buy(90, 90), buy(50, 80)]), [LAST_DAY]);
        assert_eq!(of(&[buy(100, 90)]), [ONE_DAY]);
    }

    #[test]
    fn a_name_that_is_written_otherwise_is_guessed() {
        let told = of(&[("PageView", 100, 0), ("page_view", 0, 100), ("buy", 5, 5)]);
        assert!(
            told.len() == 2 && told[0].contains("`PageView` (is it `page_view` in Tallymesh?)"),
            "{told:?}"
        );
    }
}
