//! Evaluates alert rules about the cluster itself. Each node checks the conditions that concern it,
//! such as its free disk space. Conditions about the whole cluster, such as nodes that are down,
//! are checked by the one node that is assigned to the rule.

use std::collections::HashMap;

use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::alert::{Fact, FleetTerms, Group, Standing};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::SECOND_MS;

use crate::App;

/// For each rule and version that this node evaluated in the last round, what it has found since when.
pub type Streaks = HashMap<((Tenant, String), u64), Streak>;

/// An unbroken time in which a condition was true, or was false.
#[derive(Clone, Copy)]
pub struct Streak {
    holds: bool,
    since_ms: i64,
}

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
        Fact::Certificate => {
            let for_peers = cluster.and_then(|cluster| cluster.peers().certificate_ends());
            let for_clients = *app.metrics.certificate_ends_s.lock();
            let ends_s = for_peers.into_iter().chain(for_clients).min()?;
            Some(ends_s as f64 - app.now_ms() as f64 / SECOND_MS as f64)
        }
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
    before: Option<Streak>,
) -> Streak {
    let now_ms = app.now_ms();
    let found = value(app, terms.fact).filter(|value| terms.holds(*value));
    let holds = found.is_some();
    let streak = before.filter(|streak| streak.holds == holds);
    let streak = streak.unwrap_or(Streak { holds, since_ms: now_ms });
    let own = group(app, terms.fact);
    // After a restart or failover, a streak has to last for the full time again. The state stays as
    // it is meanwhile.
    if now_ms - streak.since_ms >= if holds { terms.lasts_ms } else { terms.keep_ms } {
        standing.follow(&own, found.map(|value| (streak.since_ms, value)), now_ms);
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
    streak
}
