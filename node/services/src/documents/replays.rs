//! Tells when a tenant's replay requests last changed, for code that only needs to know that counts
//! may have changed.

use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::documents::REPLAYS;
use tallymesh_protocol::tenant::Tenant;

/// Returns when a replay request of a tenant last changed, in UTC milliseconds. Older cached
/// answers may contain events that have been deleted since.
pub fn changed_ms(state: &MetaState, tenant: &Tenant) -> Option<i64> {
    state.documents.of(tenant.as_str(), REPLAYS).map(|(_, document)| document.newest.at_ms).max()
}

/// Changes with every step of a replay or deletion, and never takes an earlier value again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stamp(Option<i64>, u64);

impl Stamp {
    pub fn of(state: &MetaState, tenant: &Tenant) -> Self {
        // The time goes back when somebody removes the latest request, but that is audited.
        Self(changed_ms(state, tenant), state.audit.total)
    }
}
