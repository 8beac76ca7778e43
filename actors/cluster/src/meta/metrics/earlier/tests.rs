use serde_json::json;
use tallymesh_peer::NodeId;
use tallymesh_storage::shard::initial_settings;

use super::*;
use crate::bootstrap::NodeDescriptor;
use crate::meta::MetaCommand;
use crate::meta::audit::{Author, with_audit_entry};

fn metric(name: &str, event: &str) -> MetricDefinition {
    serde_json::from_value(json!({"name": name, "event": [event]})).expect("a definition")
}

fn cluster() -> MetaState {
    MetaState { settings: Some(initial_settings()), ..MetaState::default() }
}

fn define(state: &mut MetaState, at_ms: i64, definitions: &[MetricDefinition]) {
    let (from_version, definitions) = (state.definitions_version(), definitions.to_vec());
    let command = MetaCommand::Define { from_version, definitions };
    let audited = with_audit_entry(state, command, &Author::default(), at_ms).expect("allowed");
    state.apply(audited).expect("defined");
}

/// Until when a metric counted an event.
fn counted_until(state: &MetaState, name: &str, event: &str) -> Option<i64> {
    state.past_of(&Tenant::default(), name).replaced_ms(|earlier| earlier.event == [event])
}

#[test]
fn each_definition_is_remembered_once_with_its_last_end() {
    let mut state = cluster();
    for (at_ms, event) in (0..).zip(["a", "b", "a", "c"]) {
        define(&mut state, at_ms, &[metric("m", event)]);
    }
    define(&mut state, 9, &[MetricDefinition { description: "new".into(), ..metric("m", "c") }]);
    state.audit = AuditLog::default();
    let state: MetaState = serde_json::from_value(json!(state)).expect("a snapshot");
    let ends = ["a", "b", "c"].map(|event| counted_until(&state, "m", event));
    assert_eq!(ends, [Some(3), Some(2), None]);
    let past = state.past_of(&Tenant::default(), "m");
    assert_eq!((past.definitions.len(), past.returned_ms), (2, None));
    assert_eq!(state.past_of(&Tenant::new("shop"), "m"), Past::default());
}

#[test]
fn a_definition_outlasts_the_removal_of_its_metric() {
    let mut state = cluster();
    define(&mut state, 1, &[metric("m", "a")]);
    define(&mut state, 2, &[]);
    define(&mut state, 3, &[metric("m", "b")]);
    assert_eq!(counted_until(&state, "m", "a"), Some(3));
    assert_eq!(state.past_of(&Tenant::default(), "m").returned_ms, Some(3));
}

#[test]
fn the_built_in_metric_has_a_past_too() {
    let mut state = cluster();
    define(&mut state, 1, &[metric("feature_usage", "click")]);
    assert_eq!(counted_until(&state, "feature_usage", "feature_used"), Some(1));
}

#[test]
fn an_upgrade_takes_over_what_the_audit_log_has() {
    let member = |reads| {
        let (node, name) = (NodeId::from_member(1, 0), "n1".to_owned());
        NodeDescriptor { node, name, address: String::new(), reads }.into()
    };
    let mut state = cluster();
    state.members.insert(1, member(FORMAT_EARLIER - 1));
    define(&mut state, 1, &[metric("m", "a")]);
    // The audit log has only the size of so many.
    let others = (0..100).map(|nth| metric(&format!("other_{nth}"), "e"));
    define(&mut state, 1, &Vec::from_iter(others.chain([metric("m", "a")])));
    define(&mut state, 2, &[metric("m", "b")]);
    assert_eq!((&state.earlier, counted_until(&state, "m", "a")), (&None, Some(2)));
    state.members.insert(1, member(FORMAT_EARLIER));
    define(&mut state, 3, &[metric("m", "c")]);
    state.audit = AuditLog::default();
    assert_eq!(["a", "b"].map(|event| counted_until(&state, "m", event)), [Some(2), Some(3)]);
}

#[test]
fn beyond_the_limits_a_defined_metric_still_knows_that_it_was_different() {
    let mut state = cluster();
    define(&mut state, 0, &[metric("m", "a")]);
    for round in 1..=45 {
        let others = (0..100).map(|nth| metric(&format!("m_{round}_{nth}"), "e"));
        define(&mut state, round, &Vec::from_iter(others.chain([metric("m", "b")])));
    }
    assert_eq!(counted_until(&state, "m", "anything"), Some(1));
    let ends = ["m_1_0", "m_44_0"].map(|name| counted_until(&state, name, "e"));
    assert_eq!(ends, [None, Some(45)]);
    assert_eq!(counted_until(&state, "m_44_0", "anything"), None);
    assert_eq!(state.earlier_definitions().0[&Tenant::default()].len(), NAMES_MAX);
}
