//! How much past data a rule needs before it can be judged.

use super::{Against, Condition, Seen};
use crate::alert::Terms;

impl Terms {
    /// Returns how much history is needed to evaluate the rule, in milliseconds before the end of
    /// the minute; 0 if none is needed. A change is compared with what is usual at that time, which
    /// is not known at first.
    pub fn history_ms(&self) -> i64 {
        let Condition::Change { against, .. } = self.condition else { return 0 };
        against.usual().iter().min().copied().unwrap_or_default() + 2 * against.ms()
    }

    /// The required history as readable text.
    pub fn history(&self) -> &'static str {
        match self.condition {
            Condition::Change { against: Against::Hour, .. } => "a day",
            Condition::Change { against: Against::Day, .. } => "nine days",
            Condition::Change { .. } => "two weeks",
            _ => "nothing",
        }
    }

    /// Whether the data of a group goes back far enough. For each earlier period, the last range in
    /// `seen` shows whether there were events before that period.
    pub(in crate::alert) fn has_history(&self, seen: &[Seen]) -> bool {
        let Condition::Change { against, .. } = self.condition else { return true };
        let rest = seen.get(2..).unwrap_or_default();
        let is_there = |older: Option<&Seen>| older.is_some_and(|older| older.number > 0.0);
        match against.usual().len() {
            0 => is_there(rest.first()),
            times => rest.as_chunks::<3>().0.iter().take(times).any(|same| is_there(same.last())),
        }
    }
}
