//! Tells when a tenant's replay requests last changed, for code that only needs to know that counts
//! may have changed. Also names the kind of document in which these requests are stored.

use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::tenant::Tenant;

/// The document kind under which replays are stored.
pub(crate) const KIND: &str = "replays";

/// Returns when a replay request of a tenant last changed, in UTC milliseconds. Older cached
/// answers may contain events that have been deleted since.
pub fn changed_ms(state: &MetaState, tenant: &Tenant) -> Option<i64> {
    state.documents.of(tenant.as_str(), KIND).map(|(_, document)| document.newest.at_ms).max()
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
