//! Cache of which node leads which shard, filled from heartbeats. It is only a hint: a node that
//! receives a request checks for itself whether it leads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::RwLock;

use tallymesh_protocol::hash::ShardId;

use crate::messages::{GroupLeadership, Heartbeat};
use crate::meta::MetaState;
use crate::meta::group::META;
use crate::services::Exports;
use crate::services::room::Room;
use crate::services::store_access::StoreReport;

/// A heartbeat older than this is no longer relied on.
pub const HEARTBEAT_VALID_FOR: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownLeader {
    pub leader: u64,
    pub lead: GroupLeadership,
    /// When the request that this heartbeat answers was sent, in monotonic time.
    pub at: Duration,
}

#[derive(Default)]
struct Known {
    shards: BTreeMap<u16, KnownLeader>,
    /// The last known leader of each shard. The entry is kept after the leader is lost, because its
    /// event count shows how many events may be missing.
    last: BTreeMap<u16, KnownLeader>,
    heartbeats: BTreeMap<u64, (Heartbeat, Duration)>,
}

#[derive(Default)]
pub struct Leaders(RwLock<Known>);

impl Leaders {
    /// Records the heartbeat of a member, which was requested at `asked_at`.
    pub fn heard(&self, member: u64, heartbeat: Heartbeat, asked_at: Duration) {
        let mut known = self.0.write();
        // The member no longer leads shards that are missing from its heartbeat.
        known.shards.retain(|shard, heard| {
            heard.leader != member || heartbeat.leads.iter().any(|lead| lead.shard == *shard)
        });
        for lead in &heartbeat.leads {
            let newer = known
                .shards
                .get(&lead.shard)
                .is_none_or(|heard| (lead.term, asked_at) >= (heard.lead.term, heard.at));
            if newer {
                let heard = KnownLeader { leader: member, lead: lead.clone(), at: asked_at };
                let last = known.last.entry(lead.shard).or_insert_with(|| heard.clone());
                // A busy leader sends no event count, so the previous count is kept.
                let events = lead.events.or(last.lead.events);
                let size = lead.size.or(last.lead.size);
                *last = KnownLeader {
                    lead: GroupLeadership { events, size, ..lead.clone() },
                    ..heard.clone()
                };
                known.shards.insert(lead.shard, heard);
            }
        }
        known.heartbeats.insert(member, (heartbeat, asked_at));
    }

    /// The current leader, if it was heard recently.
    pub fn of(&self, shard: u16, now: Duration) -> Option<KnownLeader> {
        let known = self.0.read();
        known
            .shards
            .get(&shard)
            .filter(|heard| now.saturating_sub(heard.at) <= HEARTBEAT_VALID_FOR)
            .cloned()
    }

    /// Returns the last known leader of a shard, no matter how long ago it was heard from.
    pub fn last_of(&self, shard: u16) -> Option<KnownLeader> {
        self.0.read().last.get(&shard).cloned()
    }

    /// Returns the time of this member's last heartbeat.
    pub fn last_heartbeat(&self, member: u64) -> Option<Duration> {
        self.0.read().heartbeats.get(&member).map(|(_, at)| *at)
    }

    /// When this member's last heartbeat was requested, and its [`Heartbeat::metadata_index`].
    pub fn metadata_index_of(&self, member: u64) -> Option<(Duration, Option<u64>)> {
        self.0.read().heartbeats.get(&member).map(|(heartbeat, at)| (*at, heartbeat.metadata_index))
    }

    /// The last sizes and capacities that other members have reported.
    pub fn room(&self) -> Room {
        let known = self.0.read();
        let shards = known.last.iter().filter_map(|(shard, it)| Some((*shard, it.lead.size?)));
        let nodes = known.heartbeats.iter().filter_map(|(of, (it, _))| Some((*of, it.capacity?)));
        Room { shards: shards.collect(), nodes: nodes.collect() }
    }

    /// The [`Heartbeat::shard_bytes_max`] that this member has last reported.
    pub fn shard_bytes_max_of(&self, member: u64) -> Option<u64> {
        self.0.read().heartbeats.get(&member).and_then(|(heartbeat, _)| heartbeat.shard_bytes_max)
    }

    /// What this member exports according to its last heartbeat, however old that is.
    pub fn exports_of(&self, member: u64) -> Option<Exports> {
        self.0.read().heartbeats.get(&member).and_then(|(heartbeat, _)| heartbeat.exports)
    }

    /// What this member's last heartbeat said about the store, and when it was requested.
    pub fn store_report_of(&self, member: u64) -> Option<(StoreReport, Duration)> {
        let known = self.0.read();
        let (heartbeat, at) = known.heartbeats.get(&member)?;
        Some((heartbeat.store.clone()?, *at))
    }

    /// Whether this member has recently claimed to lead the group.
    pub fn claims_leadership(&self, member: u64, group: ShardId, now: Duration) -> bool {
        let known = self.0.read();
        let Some((heartbeat, at)) = known.heartbeats.get(&member) else { return false };
        let leads = if group == META {
            heartbeat.leads_metadata
        } else {
            heartbeat.leads.iter().any(|lead| lead.shard == group.0)
        };
        leads && now.saturating_sub(*at) <= HEARTBEAT_VALID_FOR
    }

    /// Whether another member has recently reported newer settings or definitions than those in
    /// `state`.
    pub fn has_newer_settings(&self, state: &MetaState, now: Duration) -> bool {
        let known = self.0.read();
        let is_later = |(heartbeat, at): &(Heartbeat, Duration)| {
            let is_later = heartbeat.settings_version > state.settings_version
                || heartbeat.definitions_version > state.definitions_version();
            is_later && now.saturating_sub(*at) <= HEARTBEAT_VALID_FOR
        };
        state.present().any(|(member, _)| known.heartbeats.get(&member).is_some_and(is_later))
    }

    /// The members that have recently answered.
    pub fn heard_lately(&self, now: Duration) -> BTreeSet<u64> {
        let is_recent = |at: Duration| now.saturating_sub(at) <= HEARTBEAT_VALID_FOR;
        let known = self.0.read();
        known.heartbeats.iter().filter(|(_, (_, at))| is_recent(*at)).map(|(of, _)| *of).collect()
    }

    /// Whether this member is alive and may become a leader.
    pub fn accepts_leadership(&self, member: u64, now: Duration) -> bool {
        let known = self.0.read();
        known.heartbeats.get(&member).is_some_and(|(heartbeat, at)| {
            !heartbeat.leaving && now.saturating_sub(*at) <= HEARTBEAT_VALID_FOR
        })
    }

    /// Whether this member has recently reported that its disk hangs, and so leads nothing.
    pub fn has_stalled_disk(&self, member: u64, now: Duration) -> bool {
        let known = self.0.read();
        known.heartbeats.get(&member).is_some_and(|(heartbeat, at)| {
            heartbeat.disk_hangs && now.saturating_sub(*at) <= HEARTBEAT_VALID_FOR
        })
    }

    /// How long a write of this member's log took at its last heartbeat. Zero if there was none.
    pub fn sync_time_of(&self, member: u64) -> Duration {
        let known = self.0.read();
        Duration::from_millis(known.heartbeats.get(&member).map_or(0, |(it, _)| it.sync_ms))
    }

    /// Forgets a leader that has denied its leadership.
    pub fn forget(&self, shard: u16, member: u64) {
        let mut known = self.0.write();
        if known.shards.get(&shard).is_some_and(|heard| heard.leader == member) {
            known.shards.remove(&shard);
        }
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_peer::NodeId;

    use super::*;
    use crate::bootstrap::NodeDescriptor;

    fn heartbeat(leads: &[(u16, u64)]) -> Heartbeat {
        let lead = |&(shard, term): &(u16, u64)| GroupLeadership {
            shard,
            term,
            voters: vec![1, 2],
            learners: Vec::new(),
            joint: None,
            membership_committed: true,
            has_majority: true,
            events: None,
            size: None,
        };
        Heartbeat { leads: leads.iter().map(lead).collect(), ..Heartbeat::default() }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn settings_are_outdated_once_a_member_reports_newer_ones() {
        let (leaders, member) = (
            Leaders::default(),
            NodeDescriptor {
                node: NodeId::from_member(2, 7),
                name: "n2".into(),
                address: String::new(),
                reads: 1,
            },
        );
        let state = MetaState {
            settings_version: 4,
            members: [(2, member.into())].into(),
            ..MetaState::default()
        };
        let hear = |member, settings_version, definitions_version, ms| {
            leaders.heard(
                member,
                Heartbeat { settings_version, definitions_version, ..Heartbeat::default() },
                at(ms),
            );
            leaders.has_newer_settings(&state, at(ms))
        };
        assert!(
            !hear(2, 4, 0, 100) && !hear(2, 3, 0, 200) && !hear(3, 9, 9, 300),
            "the last is no member"
        );
        assert!(hear(2, 5, 0, 400) && hear(2, 4, 1, 500));
        assert!(
            !leaders.has_newer_settings(&state, at(500) + HEARTBEAT_VALID_FOR + at(1)),
            "who is away for good keeps nobody waiting"
        );
        assert_eq!(leaders.heard_lately(at(400) + HEARTBEAT_VALID_FOR), [2].into());
    }

    #[test]
    fn later_term_wins_and_old_heartbeats_expire() {
        let leaders = Leaders::default();
        leaders.heard(1, heartbeat(&[(0, 5)]), at(100));
        leaders.heard(2, heartbeat(&[(0, 4)]), at(200));
        assert_eq!(
            leaders.of(0, at(300)).map(|h| h.leader),
            Some(1),
            "a deposed leader that does not know it"
        );
        leaders.heard(2, heartbeat(&[(0, 6)]), at(300));
        assert_eq!(leaders.of(0, at(400)).map(|h| h.leader), Some(2));
        leaders.heard(1, heartbeat(&[(0, 5)]), at(500));
        assert_eq!(leaders.of(0, at(600)).map(|h| h.leader), Some(2));
        assert_eq!(leaders.of(0, at(300) + HEARTBEAT_VALID_FOR + at(1)), None);
        leaders.heard(2, heartbeat(&[]), at(700));
        assert_eq!(leaders.of(0, at(700)), None, "it says that it leads it no more");
    }
}
