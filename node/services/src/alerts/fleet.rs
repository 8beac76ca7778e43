//! Evaluates alert rules about the cluster itself. Each node checks the conditions that concern it,
//! such as its free disk space. Conditions about the whole cluster, such as nodes that are down,
//! are checked by the one node that is assigned to the rule.

use std::collections::HashMap;

use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::alert::{Fact, FleetTerms, Group, Standing};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::SECOND_MS;

use crate::App;

/// For each rule, the time since which its condition has been true on this node.
pub type HeldSince = HashMap<(Tenant, String), i64>;

/// Returns the group of a fact. For a fact about a node, the group is the node's name.
fn group(app: &App, fact: Fact) -> Group {
    if fact.is_of_node() {
        Group::from([("node".to_owned(), Some(app.node_name()))])
    } else {
        Group::new()
    }
}

/// Measures a fact. Returns `None` if there is nothing to measure, such as certificates on a node
/// without TLS.
fn value(app: &App, fact: Fact) -> Option<f64> {
    let cluster = app.router.cluster();
    match fact {
        Fact::DiskFree => {
            let space = app.space.space();
            (space.total_bytes > 0).then(|| space.free_bytes as f64 / space.total_bytes as f64)
        }
        Fact::ClockOff => {
            Some(cluster?.clock_offset().ms().unsigned_abs() as f64 / SECOND_MS as f64)
        }
        Fact::Lag => app
            .router
            .status()
            .iter()
            .filter(|shard| shard.is_open)
            .map(|shard| shard.committed_index.saturating_sub(shard.applied_index) as f64)
            .reduce(f64::max),
        Fact::Certificate => Some(
            cluster?.peers().certificate_ends()? as f64 - app.now_ms() as f64 / SECOND_MS as f64,
        ),
        Fact::NodesDown => Some(cluster.map_or(0, |cluster| cluster.unreached().len()) as f64),
        Fact::ShardsWithoutMajority => Some(app.router.without_leader().len() as f64),
    }
}

/// Whether this node has to evaluate the rule.
pub fn is_responsible(app: &App, fact: Fact, work: &str) -> bool {
    fact.is_of_node() || app.router.is_on_duty(work)
}

pub fn judge(
    app: &App,
    state: &MetaState,
    terms: &FleetTerms,
    standing: &mut Standing,
    held: &mut HeldSince,
    key: &(Tenant, String),
) {
    let now_ms = app.now_ms();
    let found = value(app, terms.fact).filter(|value| terms.holds(*value));
    let since_ms = match found {
        Some(_) => Some(*held.entry(key.clone()).or_insert(now_ms)),
        None => {
            held.remove(key);
            None
        }
    };
    let holds = since_ms.zip(found).filter(|(since_ms, _)| now_ms - since_ms >= terms.lasts_ms);
    let own = group(app, terms.fact);
    // After a restart, the condition has to hold for the full time again. An open incident
    // continues meanwhile.
    let is_pending = since_ms.is_some() && holds.is_none();
    if !is_pending {
        standing.follow(&own, holds, now_ms);
    }
    // Closes incidents of nodes that were removed.
    let names: Vec<String> = state.present().map(|(_, member)| member.name.clone()).collect();
    let listed = standing
        .open
        .iter()
        .flat_map(|incident| incident.groups.iter().map(|affected| affected.group.clone()));
    let is_gone = |group: &Group| {
        // The rule may previously have monitored a different condition.
        let node = group.get("node").and_then(Option::as_ref);
        group.len() != own.len() || node.is_some_and(|node| !names.contains(node))
    };
    for group in listed.filter(is_gone).filter(|group| *group != own).collect::<Vec<_>>() {
        standing.follow(&group, None, now_ms);
    }
}
