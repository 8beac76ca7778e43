//! Where replay orders are stored, for those who only need to know that counts may have changed.

use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::tenant::Tenant;

/// Kind of the documents.
pub(crate) const KIND: &str = "replays";
/// When an order of a tenant last changed, UTC milliseconds. Older cached answers may contain
/// events that were deleted since.
pub fn changed_ms(state: &MetaState, tenant: &Tenant) -> Option<i64> {
    state.documents.of(tenant.as_str(), KIND).map(|(_, document)| document.newest.at_ms).max()
}
