//! Evaluates funnels that count every entry (an event that matches the first step), instead of
//! every person. From each entry it goes on to the earliest event of the next step, and so on. A
//! later entry never reaches a step sooner than an earlier entry, so one pass per step is enough
//! for all entries.

use super::{End, Found, Funnel};
use crate::Row;

#[derive(Debug, Default)]
pub(super) struct Entries {
    /// By step: the row that was read last.
    next: Vec<usize>,
    way: Vec<u32>,
}

impl Entries {
    pub fn each(
        &mut self,
        funnel: &Funnel,
        rows: &[Row],
        is_repeated: bool,
        see: &mut dyn FnMut(Found, &[u32]),
    ) {
        self.next.clear();
        self.next.resize(funnel.steps, 0);
        for (entry, first) in rows
            .iter()
            .enumerate()
            .filter(|(_, row)| row.has(0) && funnel.entries.contains(&row.time_ms))
        {
            self.way.clear();
            self.way.push(entry as u32);
            let mut last = entry;
            for step in 1..funnel.steps {
                // An event can only count for one step. If some events match two steps, the order
                // of the rows decides.
                let follows = |at: usize| {
                    if is_repeated {
                        at > last
                    } else {
                        rows[at].time_ms.saturating_add(funnel.grace_ms) >= rows[last].time_ms
                    }
                };
                let next = &mut self.next[step];
                while *next < rows.len() && !(rows[*next].has(step) && follows(*next)) {
                    *next += 1;
                }
                if rows.get(*next).is_none_or(|row| row.time_ms - first.time_ms > funnel.window_ms)
                {
                    break;
                }
                last = *next;
                self.way.push(last as u32);
            }
            let end = if self.way.len() == funnel.steps {
                End::Converted
            } else if first.time_ms.saturating_add(funnel.window_ms) >= funnel.settled_ms {
                End::Open
            } else {
                End::Dropped
            };
            see(Found { reached: self.way.len(), entry_ms: first.time_ms, end }, &self.way);
        }
    }
}
