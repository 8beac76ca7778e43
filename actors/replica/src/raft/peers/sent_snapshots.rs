//! Records which snapshot each follower is fetching, which openraft does not tell.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentSnapshot {
    /// Its last entry.
    pub index: u64,
    pub is_installed: bool,
}

/// The last snapshot for each member, unless it failed. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct SentSnapshots(Arc<Mutex<BTreeMap<u64, SentSnapshot>>>);

impl SentSnapshots {
    pub fn to(&self, member: u64) -> Option<SentSnapshot> {
        self.0.lock().get(&member).copied()
    }

    pub(super) fn begin(&self, member: u64, index: u64) -> Sending<'_> {
        let snapshot = SentSnapshot { index, is_installed: false };
        self.0.lock().insert(member, snapshot);
        Sending { all: self, member, snapshot }
    }
}

/// A snapshot on its way. Dropping it means that it failed.
pub(super) struct Sending<'a> {
    all: &'a SentSnapshots,
    member: u64,
    snapshot: SentSnapshot,
}

impl Sending<'_> {
    /// Keeps the record, because openraft reports the follower's progress only a moment later.
    pub fn installed(self) {
        self.all.0.lock().insert(self.member, SentSnapshot { is_installed: true, ..self.snapshot });
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.all.0.lock().retain(|member, sent| (*member, *sent) != (self.member, self.snapshot));
    }
}
