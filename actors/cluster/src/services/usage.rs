//! Counts ingested events for tenants with a rate limit. A limit applies to the whole cluster, yet
//! accepting an event needs no communication: each node adds its own count to those that the others
//! report with every heartbeat. So a tenant may briefly exceed its limit; the excess counts against
//! its later events.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tallymesh_protocol::tenant::Tenant;

/// Number of events per tenant since the node started.
pub type IngestCounts = BTreeMap<Tenant, u64>;

#[derive(Default)]
pub struct Usage {
    mine: Mutex<IngestCounts>,
    others: Mutex<Others>,
}

#[derive(Default)]
struct Others {
    said: BTreeMap<u64, IngestCounts>,
    /// Events ingested by all other nodes since this node started.
    sum: IngestCounts,
}

impl Usage {
    pub fn mine(&self) -> IngestCounts {
        self.mine.lock().clone()
    }

    pub fn heard(&self, member: u64, taken: IngestCounts) {
        if taken.is_empty() {
            return;
        }
        let Others { said, sum } = &mut *self.others.lock();
        if let Some(before) = said.get(&member) {
            for (tenant, events) in &taken {
                let before = before.get(tenant).copied().unwrap_or(0);
                // A smaller count means that the node has restarted.
                let new = events.checked_sub(before).unwrap_or(*events);
                *sum.entry(tenant.clone()).or_default() += new;
            }
        }
        said.insert(member, taken);
    }

    /// Records events that this node ingested.
    pub fn record(&self, tenant: &Tenant, events: u64) {
        let mut mine = self.mine.lock();
        match mine.get_mut(tenant) {
            Some(taken) => *taken += events,
            None => drop(mine.insert(tenant.clone(), events)),
        }
    }

    /// Returns the number of events that the other nodes have ingested since this one started.
    pub fn elsewhere(&self, tenant: &Tenant) -> u64 {
        self.others.lock().sum.get(tenant).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_other_nodes_count_from_their_first_report() {
        let (usage, tenant) = (Usage::default(), Tenant::new("a"));
        let hear = |member, events| {
            usage.heard(member, [(tenant.clone(), events)].into());
            usage.others.lock().sum.get(&tenant).copied().unwrap_or(0)
        };
        assert_eq!(
            [hear(1, 500), hear(1, 510), hear(2, 9), hear(2, 10), hear(1, 510)],
            [0, 10, 10, 11, 11]
        );
        assert_eq!(hear(1, 3), 14, "it began anew");
    }
}
