use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

fn descriptor(number: u64, name: &str) -> NodeDescriptor {
    NodeDescriptor {
        node: NodeId::from_member(number, 0),
        name: name.to_owned(),
        address: format!("127.0.0.1:{number}"),
        reads: 0,
    }
}

fn settings() -> ShardSettings {
    ShardSettings { definitions_version: 1, ..tallymesh_storage::shard::initial_settings() }
}

fn bootstrapped(nodes: u64, replication: u8, shards: u16) -> MetaState {
    let mut state = MetaState::default();
    let members = (1..=nodes).map(|n| descriptor(n, &format!("n{n}"))).collect();
    let asked_copies = Copies::Fixed(replication);
    let command = MetaCommand::Bootstrap {
        cluster_id: "x".to_owned(),
        shards,
        replication,
        asked_copies,
        settings: settings(),
        intake: Default::default(),
        tenants: Default::default(),
        members,
    };
    state.apply(command).expect("bootstrapped");
    state
}

#[test]
fn bootstrap_spreads_leaders_and_replicas_evenly_and_happens_once() {
    for (nodes, replication, shards) in
        [(1, 1, 16), (3, 1, 16), (3, 3, 16), (5, 3, 16), (4, 3, 7), (2, 2, 4), (3, 5, 8)]
    {
        let mut state = bootstrapped(nodes, replication, shards);
        let count = |of: &dyn Fn(&Placement) -> Vec<u64>| {
            let all: Vec<u64> = state.placement.iter().flat_map(of).collect();
            (1..=nodes).map(|n| all.iter().filter(|m| **m == n).count()).collect::<Vec<_>>()
        };
        let leads = count(&|p| vec![p.replicas[0]]);
        assert!(
            leads.iter().max().unwrap() - leads.iter().min().unwrap() <= 1,
            "{nodes} nodes: {leads:?}"
        );
        let holds = count(&|p| p.replicas.clone());
        assert!(
            holds.iter().max().unwrap() - holds.iter().min().unwrap() <= 3,
            "{nodes} nodes: {holds:?}"
        );
        for placement in &state.placement {
            let distinct: std::collections::BTreeSet<_> = placement.replicas.iter().collect();
            assert_eq!(distinct.len(), placement.replicas.len());
            assert_eq!(distinct.len(), usize::from(replication).min(nodes as usize));
        }
        let before = state.clone();
        let asked_copies = Copies::Auto;
        let again = MetaCommand::Bootstrap {
            cluster_id: "y".to_owned(),
            shards: 1,
            replication: 1,
            asked_copies,
            settings: settings(),
            intake: Default::default(),
            tenants: Default::default(),
            members: Vec::new(),
        };
        state.apply(again).expect("is no fault");
        assert_eq!(state, before);
    }
    // The shards of a lost node must not all get the same new leader.
    let state = bootstrapped(3, 3, 16);
    let successors: std::collections::BTreeSet<u64> =
        state.placement.iter().filter(|p| p.replicas[0] == 1).map(|p| p.replicas[1]).collect();
    assert_eq!(successors.len(), 2);
}

#[test]
fn replacement_takes_over_the_placements_of_a_dead_node_for_good() {
    let mut state = bootstrapped(3, 3, 4);
    let replacement = descriptor(9, "n2");
    let alive = state.apply(MetaCommand::Admit { joining: replacement.clone(), dead: Vec::new() });
    assert!(
        alive.is_err_and(|reason| reason.contains("another running node")),
        "while its namesake lives"
    );
    state
        .apply(MetaCommand::Admit {
            joining: replacement.clone(),
            dead: vec![NodeId::from_member(2, 0)],
        })
        .expect("let in");
    assert!(
        state
            .placement
            .iter()
            .all(|p| !p.replicas.contains(&2) && p.replicas.contains(&9) && p.generation == 1)
    );
    assert!(
        state.apply(MetaCommand::Admit { joining: descriptor(2, "n2"), dead: Vec::new() }).is_err()
    );
    assert!(state.apply(MetaCommand::UpdateMember { member: descriptor(2, "other") }).is_err());
    let before = state.clone();
    state.apply(MetaCommand::Admit { joining: replacement, dead: Vec::new() }).expect("asks again");
    assert_eq!(state, before);
}

#[test]
fn change_planned_on_an_outdated_state_is_refused() {
    let mut state = bootstrapped(4, 3, 2);
    let place = |from_generation, replicas: &[u64]| MetaCommand::Place {
        shard: 0,
        from_generation,
        replicas: replicas.to_vec(),
    };
    state.apply(place(0, &[4, 2, 3])).expect("placed");
    assert!(state.apply(place(0, &[1, 2, 3])).is_err());
    assert!(state.apply(place(1, &[1, 1, 3])).is_err());
    assert!(state.apply(place(1, &[])).is_err());
    assert!(state.apply(place(1, &[7, 2, 3])).is_err());
    assert_eq!(
        (state.placement[0].replicas.as_slice(), state.placement[0].generation),
        ([4, 2, 3].as_slice(), 1)
    );
    let define = |from_version| MetaCommand::Define { from_version, definitions: Vec::new() };
    state.apply(define(1)).expect("defined");
    assert!(state.apply(define(1)).is_err());
    assert_eq!(state.settings.as_ref().map(|s| s.definitions_version), Some(2));
}

#[test]
fn name_belongs_to_one_node_at_a_time() {
    let mut state = bootstrapped(2, 1, 1);
    assert!(state.apply(MetaCommand::UpdateMember { member: descriptor(1, "n2") }).is_err());
    state.apply(MetaCommand::UpdateMember { member: descriptor(1, "other") }).expect("renamed");
    state
        .apply(MetaCommand::Admit { joining: descriptor(3, "n1"), dead: Vec::new() })
        .expect("the name is free");
    assert_eq!(state.present().count(), 3);
}

#[test]
fn entries_are_written_in_a_format_that_every_member_reads() {
    let reads =
        |number: u64, name: &str, reads: u16| NodeDescriptor { reads, ..descriptor(number, name) };
    let mut state = bootstrapped(3, 3, 1);
    assert_eq!(state.format(), 0, "nobody has said anything");
    for number in 1..=3 {
        assert_eq!(state.format(), 0);
        state
            .apply(MetaCommand::UpdateMember { member: reads(number, &format!("n{number}"), 3) })
            .expect("a member");
    }
    assert_eq!(state.format(), 3);
    let older = state.apply(MetaCommand::Admit { joining: reads(4, "n4", 2), dead: Vec::new() });
    assert!(
        older.is_err_and(|reason| reason.contains("log format 3")),
        "it could not read the log"
    );
    state
        .apply(MetaCommand::Admit { joining: reads(4, "n4", 4), dead: Vec::new() })
        .expect("a newer one can");
    assert_eq!(state.format(), 3);
    // A member was downgraded: new entries use the format that it reads.
    state.apply(MetaCommand::UpdateMember { member: reads(2, "n2", 2) }).expect("a member");
    assert_eq!(state.format(), 2);
    state
        .apply(MetaCommand::SetMemberState { member: 2, state: MemberState::Removed })
        .expect("a member");
    assert_eq!(state.format(), 3, "who is gone reads nothing");
}

#[test]
fn a_removed_member_is_shown_by_name_and_marked() {
    let mut state = bootstrapped(3, 3, 1);
    state
        .apply(MetaCommand::SetMemberState { member: 2, state: MemberState::Removed })
        .expect("a member");
    assert_eq!([state.label_of(1), state.label_of(2)], ["n1", "n2 (removed)"]);
}

#[test]
fn members_and_commands_of_older_builds_are_readable() {
    let old = r#"{"describe":{"member":{"node":"NODE","name":"n1","address":"127.0.0.1:1"}}}"#;
    let node = serde_json::to_string(&NodeId::from_member(1, 0)).expect("json");
    let command: MetaCommand =
        serde_json::from_str(&old.replace("\"NODE\"", &node)).expect("as an older build writes it");
    let mut state = bootstrapped(1, 1, 1);
    state.apply(command).expect("a member");
    assert_eq!(state.members[&1].reads, 0);
}

#[test]
fn state_of_an_older_build_gets_automatic_copies() {
    let mut state = bootstrapped(3, 1, 4);
    let mut json = serde_json::to_value(&state).expect("json");
    json.as_object_mut().expect("an object").remove("asked_copies");
    let old: MetaState = serde_json::from_value(json).expect("reads");
    assert_eq!((state.copies(), old.copies()), (1, 3));
    state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Auto))).expect("set");
    assert_eq!((state.replication, state.copies()), (3, 3), "older builds are told too");
}

#[test]
fn recovery_keeps_every_surviving_copy() {
    let mut state = bootstrapped(5, 3, 10);
    let lost = vec![1, 2, 3];
    let survives =
        |placement: &Placement| placement.replicas.iter().any(|member| !lost.contains(member));
    let abandoned: Vec<u16> =
        (0..10).filter(|shard| !survives(&state.placement[usize::from(*shard)])).collect();
    assert!(!abandoned.is_empty());
    let recover = |survivor| MetaCommand::Recover {
        survivor,
        lost: lost.clone(),
        abandoned: abandoned.clone(),
        ended_keys: [].into(),
    };
    assert!(state.apply(recover(1)).is_err());
    let before = state.clone();
    state.apply(recover(4)).expect("goes on");
    assert_eq!(state.epoch, 1);
    assert_eq!(state.present().map(|(number, _)| number).collect::<Vec<_>>(), [4, 5]);
    for (shard, (now, was)) in state.placement.iter().zip(&before.placement).enumerate() {
        let left: Vec<u64> =
            was.replicas.iter().copied().filter(|member| !lost.contains(member)).collect();
        assert_eq!(now.replicas, if left.is_empty() { vec![4] } else { left }, "shard {shard}");
        assert!(now.generation > 0, "no group is made as if it had never been");
    }
}

#[test]
fn settings_change_atomically_and_record_dropped_data() {
    const HOUR: u64 = 3_600_000;
    let mut state = bootstrapped(1, 1, 2);
    let before = ShardSettings { retention_minute_ms: Some(HOUR), ..settings() };
    state
        .apply(MetaCommand::Set(SettingsChange {
            shards: Some(before.clone()),
            ..SettingsChange::default()
        }))
        .expect("set");
    state.apply(MetaCommand::Define { from_version: 1, definitions: Vec::new() }).expect("defined");
    assert_eq!(
        (state.settings_version, state.whole_since),
        (2, WholeSince::ALWAYS),
        "what is kept for less is still whole"
    );
    let raised = ShardSettings { retention_minute_ms: None, definitions_version: 0, ..before };
    let intake = IntakeSettings { future_tolerance_ms: 7, ..IntakeSettings::default() };
    let change = SettingsChange {
        at_ms: 9 * HOUR as i64,
        shards: Some(raised),
        intake: Some(intake),
        ..SettingsChange::default()
    };
    let stale =
        state.apply(MetaCommand::Set(SettingsChange { from_version: Some(1), ..change.clone() }));
    assert!(stale.is_err_and(|why| why.contains("version 2, not 1")));
    state.apply(MetaCommand::Set(SettingsChange { from_version: Some(2), ..change })).expect("set");
    assert_eq!(state.whole_since.minute_ms, Some(8 * HOUR as i64));
    assert_eq!((state.intake.future_tolerance_ms, state.asked_copies), (7, Copies::Fixed(1)));
    assert_eq!(
        state.settings.as_ref().map(|settings| settings.definitions_version),
        Some(2),
        "definitions have their own version"
    );
    // A refused change is refused as a whole.
    let unchanged = state.clone();
    let too_many =
        SettingsChange { shards: Some(settings()), ..SettingsChange::copies(Copies::Fixed(3)) };
    assert!(state.apply(MetaCommand::Set(too_many)).is_err());
    assert_eq!(state, unchanged);
}

#[test]
fn tenant_added_twice_keeps_its_secret() {
    let mut state = bootstrapped(1, 1, 2);
    let record = |seed| TenantRecord::new(&mut StdRng::seed_from_u64(seed));
    for seed in [1, 2] {
        state
            .apply(MetaCommand::AddTenant { tenant: Tenant::new("a"), record: record(seed) })
            .expect("added");
    }
    assert_eq!(state.tenants["a"], record(1));
}

#[test]
fn evicted_data_is_complete_only_from_then_on() {
    let mut state = bootstrapped(1, 1, 1);
    for before_ms in [5_000, 3_000] {
        state
            .apply(MetaCommand::EvictWindows { grain: Grain::Minute, before_ms })
            .expect("applies");
    }
    let minutes = WholeSince { minute_ms: Some(5_000), ..WholeSince::default() };
    assert_eq!(
        (state.evicted, state.whole_since),
        (minutes, minutes),
        "what went does not come back"
    );
}

#[test]
fn a_loss_is_only_adjusted_once_all_members_would_keep_its_dates() {
    use tallymesh_protocol::log_format::FORMAT_RECOVERY;

    let (mut state, by) = (bootstrapped(2, 1, 1), audit::Author::default());
    let record = TenantRecord::new(&mut StdRng::seed_from_u64(1));
    state.apply(MetaCommand::AddTenant { tenant: Tenant::default(), record }).expect("added");
    let loss = losses::Loss::new(5, [(0, Some(1))].into());
    state.members.values_mut().for_each(|member| member.reads = FORMAT_RECOVERY - 1);
    let check = |state: &MetaState, command| audit::with_audit_entry(state, command, &by, 0);
    state.apply(check(&state, loss.record(1, &by)).expect("is allowed")).expect("applies");
    assert!(check(&state, losses::Loss::dismiss(&state, 1, &by, 0)).is_ok());
    let refused = check(&state, loss.replace(&state, 1, &by, 0));
    assert!(refused.is_err_and(|why| why.contains("upgrade it first")));
    state.members.values_mut().for_each(|member| member.reads = FORMAT_RECOVERY);
    assert!(check(&state, loss.replace(&state, 1, &by, 0)).is_ok());
}
