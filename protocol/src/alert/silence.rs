//! Silences: times at which nobody wants to be notified.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::{Time, Weekday};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Group;
use crate::error::{ErrorCode, Problem};
use crate::query::request::Zone;

/// Stands for every rule.
pub const EVERY_RULE: &str = "*";
const DAYS: [(&str, Weekday); 7] = [
    ("mon", Weekday::Monday),
    ("tue", Weekday::Tuesday),
    ("wed", Weekday::Wednesday),
    ("thu", Weekday::Thursday),
    ("fri", Weekday::Friday),
    ("sat", Weekday::Saturday),
    ("sun", Weekday::Sunday),
];

/// Suppresses the notifications for some incidents. They are still judged and listed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Silence {
    /// A rule, or `*` for all of them.
    pub rule: String,
    /// The silence only applies to groups with these values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// End of the silence, UTC milliseconds. `None` if it lasts until somebody lifts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<i64>,
    /// If set, the silence only applies during these hours of the week.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weekly: Option<Weekly>,
    /// The reason for the silence, as free text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}

/// A recurring weekly time window in a given time zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = WeeklySilence)]
pub struct Weekly {
    /// The days on which the silence begins, `mon` to `sun`. An empty list means every day.
    #[serde(default)]
    #[schema(required = false, example = json!(["sat", "sun"]))]
    pub days: Vec<String>,
    /// Start, in local time, such as `22:00`.
    #[schema(example = "22:00")]
    pub from: String,
    /// End, in local time, such as `06:00`. If it is earlier than `from`, the silence ends on the
    /// next day; if it is the same, it lasts for 24 hours.
    #[schema(example = "06:00")]
    pub to: String,
    /// IANA time zone of `from` and `to`.
    #[serde(default = "utc")]
    #[schema(default = "UTC", example = "Europe/Berlin")]
    pub tz: String,
}

fn utc() -> String {
    "UTC".to_owned()
}

impl Silence {
    pub fn covers(&self, rule: &str, group: &Group, at_ms: i64) -> bool {
        let is_meant = self.rule == EVERY_RULE || self.rule == rule;
        let has = |(name, value): (&String, &String)| {
            group.get(name).is_some_and(|of| of.as_deref().unwrap_or_default() == value)
        };
        is_meant
            && !self.is_over(at_ms)
            && self.labels.iter().all(has)
            && self.weekly.as_ref().is_none_or(|weekly| weekly.is_at(at_ms))
    }

    pub fn is_over(&self, at_ms: i64) -> bool {
        self.until_ms.is_some_and(|until_ms| until_ms <= at_ms)
    }
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

fn time(text: &str) -> Option<Time> {
    let (hour, minute) = text.split_once(':')?;
    Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
}

impl Weekly {
    /// Checks days, times and zone.
    ///
    /// # Errors
    /// 422 naming what is invalid.
    pub fn check(&self) -> Result<(), Problem> {
        if let Some(day) = self.days.iter().find(|day| !DAYS.iter().any(|(name, _)| name == day)) {
            return Err(bad(
                "days",
                format!("`{day}` is not a day; use mon, tue, wed, thu, fri, sat or sun"),
            ));
        }
        for (name, text) in [("from", &self.from), ("to", &self.to)] {
            time(text).ok_or_else(|| {
                bad(name, format!("`{text}` is not a time of day; write for example 22:00"))
            })?;
        }
        Zone::parse(&self.tz).map(drop)
    }

    fn is_at(&self, at_ms: i64) -> bool {
        // These were checked when the silence was created.
        let (Some(from), Some(to), Ok(zone), Ok(now)) = (
            time(&self.from),
            time(&self.to),
            Zone::parse(&self.tz),
            Timestamp::from_millisecond(at_ms),
        ) else {
            return false;
        };
        let now = now.to_zoned_datetime(zone.rules);
        let begins_on = |day: Weekday| {
            self.days.is_empty()
                || DAYS
                    .iter()
                    .any(|(name, of)| *of == day && self.days.iter().any(|day| day == name))
        };
        let (today, time) = (now.date().weekday(), now.time());
        if from < to {
            return begins_on(today) && (from..to).contains(&time);
        }
        // The time range includes midnight.
        (begins_on(today) && time >= from) || (begins_on(today.previous()) && time < to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(text: &str) -> i64 {
        text.parse::<Timestamp>().expect(text).as_millisecond()
    }

    #[test]
    fn weekly_silences_follow_the_local_clock() {
        let weekly = Weekly {
            days: vec!["sat".to_owned()],
            from: "22:00".to_owned(),
            to: "06:00".to_owned(),
            tz: "Europe/Berlin".to_owned(),
        };
        weekly.check().expect("right");
        // The clocks go forward in the night to Sunday, 29 March 2026.
        for (at, is_silent) in [
            ("2026-03-28T20:59:00Z", false),
            ("2026-03-28T21:00:00Z", true),
            ("2026-03-29T03:59:00Z", true),
            ("2026-03-29T04:00:00Z", false),
            ("2026-03-29T21:00:00Z", false),
        ] {
            assert_eq!(weekly.is_at(ms(at)), is_silent, "{at}");
        }
        let whole_day =
            Weekly { from: "00:00".to_owned(), to: "00:00".to_owned(), ..weekly.clone() };
        assert!(
            whole_day.is_at(ms("2026-03-28T12:00:00Z"))
                && !whole_day.is_at(ms("2026-03-29T12:00:00Z"))
        );
        for bad in [
            Weekly { from: "24:00".to_owned(), ..weekly.clone() },
            Weekly { days: vec!["Sat".to_owned()], ..weekly.clone() },
            Weekly { tz: "Berlin".to_owned(), ..weekly },
        ] {
            assert!(bad.check().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_silence_covers_the_groups_that_it_names_until_it_ends() {
        let silence = Silence {
            rule: "errors".to_owned(),
            labels: [("country".to_owned(), "DE".to_owned())].into(),
            until_ms: Some(100),
            ..Silence::default()
        };
        let group = |country: &str| Group::from([("country".to_owned(), Some(country.to_owned()))]);
        assert!(silence.covers("errors", &group("DE"), 99));
        assert!(
            !silence.covers("errors", &group("DE"), 100)
                && !silence.covers("errors", &group("FR"), 99)
                && !silence.covers("other", &group("DE"), 99)
        );
        assert!(Silence { rule: EVERY_RULE.to_owned(), ..Silence::default() }.covers(
            "other",
            &Group::new(),
            i64::MAX
        ));
    }
}
