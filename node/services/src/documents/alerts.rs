//! Reads alert rules, silences and channels from the documents of the cluster.

use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::alerts::CHANNELS;
use tallymesh_cluster::meta::documents::Document;
use tallymesh_protocol::alert::{Rule, Silence, Standing};

/// Kinds of documents.
pub const RULES: &str = "alerts";
pub const SILENCES: &str = "silences";

/// Parses an alert rule from its document.
///
/// # Errors
/// A newer build wrote the rule, and this one does not know all of its fields.
pub fn rule(document: &Document) -> Result<Rule, String> {
    serde_json::from_str(&document.newest.body)
        .map_err(|e| format!("this node does not understand the rule: {e}"))
}

/// Returns a tenant's silences, sorted by name.
pub fn silences(state: &MetaState, tenant: &str) -> Vec<(String, Silence)> {
    let of_tenant = state.documents.of(tenant, SILENCES);
    of_tenant
        .filter_map(|(name, document)| {
            Some((name.to_owned(), serde_json::from_str(&document.newest.body).ok()?))
        })
        .collect()
}

/// Returns the state of a rule and its version. A rule that was never judged gets a fresh state.
pub fn standing(state: &MetaState, tenant: &str, rule: &str) -> (u64, Standing) {
    let known = state.alerts.standing(tenant, rule);
    // If this build cannot read a state written by a newer one, the rule starts with a fresh state.
    let standing =
        known.and_then(|known| serde_json::from_str(&known.body).ok()).unwrap_or_else(|| {
            // A rule that is removed and made again must not repeat the ids of its messages.
            let saved_ms = state.documents.get(tenant, RULES, rule).map_or(0, |of| of.newest.at_ms);
            Standing::new(format!("{tenant}/{rule}@{saved_ms}"))
        });
    (known.map_or(0, |known| known.version), standing)
}

/// Names of a tenant's channels.
pub fn channels<'a>(state: &'a MetaState, tenant: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    state.documents.of(tenant, CHANNELS).map(|(name, _)| name).collect::<Vec<_>>().into_iter()
}
