//! Decides which event properties get columns of their own in files of raw events. The nodes agree
//! on a column before any file has it. Each tenant's list of columns is a document in the metadata,
//! and only grows.

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::documents::{COLUMNS, CONFLICT, DocumentChange};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_lake::events::columns::{Known, PropertyColumns, Typing, Wanted};
use tallymesh_protocol::definition::{FieldRef, MetricDefinition};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::tenant::Tenant;

/// Name of the document.
const NAME: &str = "events";
/// Maximum number of attempts to update the document, which other nodes may change concurrently.
/// After that, the property stays in the JSON column for now.
const ATTEMPTS_MAX: usize = 3;

/// Reads the document and its version. `None` if a newer build wrote it.
fn read(state: &MetaState, tenant: &str) -> Option<(u64, PropertyColumns)> {
    let Some(document) = state.documents.get(tenant, COLUMNS, NAME) else {
        return Some((0, PropertyColumns::default()));
    };
    Some((document.newest.version, serde_json::from_str(&document.newest.body).ok()?))
}

/// The columns for properties of a tenant's events.
pub fn of(state: &MetaState, tenant: &str) -> PropertyColumns {
    read(state, tenant).map(|(_, columns)| columns).unwrap_or_default()
}

/// Properties that metric definitions use.
fn defined(definitions: &[MetricDefinition]) -> impl Iterator<Item = String> {
    let fields = definitions.iter().flat_map(|definition| {
        let filters = definition
            .filter
            .iter()
            .filter_map(|text| Filter::parse(text).ok())
            .map(|filter| filter.dimension);
        definition.dimensions.iter().cloned().chain(filters).chain([definition.value.clone()])
    });
    fields.filter_map(|name| match FieldRef::parse(&name) {
        FieldRef::Property(name) | FieldRef::Profile(name) => Some(name),
        _ => None,
    })
}

/// Returns the property columns of one tenant, or of all tenants. Empty as long as any node is
/// unable to read files with such columns.
pub fn typing(router: &ShardRouter, tenant: Option<&Tenant>) -> Typing {
    let agreed = router.agreed();
    let state = agreed.state();
    if !router.knows_columns() {
        return Typing::default();
    }
    let known = |name: &Tenant| {
        let (columns, defined) =
            (of(state, name.as_str()), defined(state.definitions_of(name.as_str())).collect());
        (name.to_string(), Known { columns, defined })
    };
    let known = match tenant {
        Some(tenant) => [known(tenant)].into(),
        None => state.tenants.keys().map(known).collect(),
    };
    Typing { known, wanted: Wanted::new() }
}

/// Makes the cluster agree on new columns. Returns whether there are more than before.
pub async fn agree(router: &ShardRouter, wanted: &Wanted) -> bool {
    let mut has_more = false;
    if router.knows_columns() {
        for (tenant, properties) in wanted {
            let add = |columns: &mut PropertyColumns| {
                properties.iter().for_each(|(name, kind)| _ = columns.add(name, *kind))
            };
            has_more |= agree_for(router, &Tenant::new(tenant), add).await;
        }
    }
    has_more
}

async fn agree_for(
    router: &ShardRouter,
    tenant: &Tenant,
    add: impl Fn(&mut PropertyColumns),
) -> bool {
    for _ in 0..ATTEMPTS_MAX {
        let agreed = router.agreed();
        let Some((version, before)) = read(agreed.state(), tenant.as_str()) else { return false };
        let mut columns = before.clone();
        add(&mut columns);
        if columns == before {
            // Another node has already added the columns.
            return true;
        }
        // Each file would hold its writer until the proposal times out.
        if !router.reaches_metadata_majority() {
            return false;
        }
        let Ok(body) = serde_json::to_string(&columns) else { return false };
        let (kind, name, at_ms) = (COLUMNS.to_owned(), NAME.to_owned(), router.clock().wall_ms());
        let change = DocumentChange {
            tenant: tenant.clone(),
            kind,
            name,
            from: version,
            body: Some(body.into()),
            by: None,
            at_ms,
        };
        let decided = router.decide(MetaCommand::Document(change)).await;
        if let Err(why) = &decided {
            tracing::debug!(%tenant, why, "cannot add columns for properties yet");
            // Only conflicts are worth a retry, because files are waiting to be written.
            if !why.contains(CONFLICT) {
                return false;
            }
        }
        router
            .has_heard(|state| {
                read(state, tenant.as_str()).is_none_or(|(newer, _)| newer > version)
            })
            .await;
        if decided.is_ok() {
            return true;
        }
    }
    false
}
