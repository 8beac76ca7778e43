use tallymesh_peer::NodeId;
use tallymesh_storage::shard::initial_settings;

use super::super::super::meta::settings::{Copies, SettingsChange};
use super::*;
use crate::bootstrap::NodeDescriptor;
use crate::services::room::{Capacity, Size};

pub fn descriptor(number: u64) -> NodeDescriptor {
    NodeDescriptor {
        node: NodeId::from_member(number, 0),
        name: format!("n{number}"),
        address: format!("h{number}"),
        reads: 0,
    }
}

pub fn bootstrapped(nodes: u64, replication: u8) -> MetaState {
    let mut state = MetaState::default();
    let members = (1..=nodes).map(descriptor).collect();
    let asked_copies = Copies::Fixed(replication);
    let command = MetaCommand::Bootstrap {
        cluster_id: "x".to_owned(),
        shards: 16,
        replication,
        asked_copies,
        settings: initial_settings(),
        intake: Default::default(),
        tenants: Default::default(),
        members,
    };
    state.apply(command).expect("bootstrapped");
    state
}

/// A single node, as most clusters start.
fn single_node() -> MetaState {
    let mut state = bootstrapped(1, 1);
    state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Auto))).expect("set");
    state
}

fn availability(alive: impl IntoIterator<Item = u64>) -> NodeAvailability {
    NodeAvailability { alive: alive.into_iter().collect(), ..NodeAvailability::default() }
}

fn follow(state: &mut MetaState, availability: &NodeAvailability) -> Vec<Step> {
    let steps = all(state.clone(), availability, 1_000);
    assert!(steps.len() < 200, "it comes to an end");
    for step in &steps {
        let left = step.from.iter().filter(|member| !step.to.contains(member)).count();
        assert!(left <= 1, "one replica at a time");
        state.apply(step.command()).expect("applies");
    }
    steps
}

fn counts(state: &MetaState, of: impl Fn(&Placement) -> &[u64]) -> Vec<usize> {
    replica_counts(state, of).into_values().collect()
}

#[test]
fn new_clusters_are_balanced() {
    for (nodes, replication) in [(1, 1), (2, 1), (3, 1), (3, 3), (4, 3), (5, 3), (7, 3)] {
        let mut state = bootstrapped(nodes, replication);
        let steps = follow(&mut state, &availability(1..=nodes));
        assert!(steps.iter().all(|step| step.reason == Reason::Balance));
        assert!(nodes > 3 || steps.is_empty(), "{nodes} nodes, {replication} copies: {steps:?}");
    }
}

#[test]
fn new_node_gets_its_share_of_replicas_and_leaders() {
    let mut state = bootstrapped(3, 3);
    state.apply(MetaCommand::Admit { joining: descriptor(4), dead: Vec::new() }).expect("let in");
    follow(&mut state, &availability(1..=4));
    assert_eq!(counts(&state, |p| &p.replicas), [12, 12, 12, 12]);
    assert_eq!(counts(&state, |p| &p.replicas[..1]), [4, 4, 4, 4]);
}

#[test]
fn drained_node_ends_up_empty_or_without_leaders() {
    let mut state = bootstrapped(4, 3);
    state
        .apply(MetaCommand::SetMemberState { member: 2, state: MemberState::Draining })
        .expect("drains");
    follow(&mut state, &availability(1..=4));
    assert_eq!(state.shards_of(2).count(), 0);
    assert!(state.placement.iter().all(|p| p.replicas.len() == 3));

    let mut state = bootstrapped(3, 3);
    state
        .apply(MetaCommand::SetMemberState { member: 2, state: MemberState::Draining })
        .expect("drains");
    follow(&mut state, &availability(1..=3));
    assert!(state.placement.iter().all(|p| p.replicas.len() == 3 && p.replicas[0] != 2));
}

#[test]
fn dead_node_keeps_its_replicas_until_it_counts_as_lost() {
    let mut state = bootstrapped(4, 3);
    let mut seen = availability([1, 3, 4]);
    let before = state.shards_of(2).count();
    follow(&mut state, &seen);
    assert_eq!(state.shards_of(2).count(), before);
    seen.lost.insert(2);
    let steps = follow(&mut state, &seen);
    assert!(steps.iter().any(|step| step.reason == Reason::Lost));
    assert_eq!(state.shards_of(2).count(), 0);
}

#[test]
fn leader_with_fewer_shards_than_its_followers_keeps_them() {
    let mut state = bootstrapped(3, 3);
    for placement in &mut state.placement[..12] {
        placement.replicas = vec![1, 2, 3];
    }
    let seen = availability(1..=3);
    follow(&mut state, &seen);
    let leads = counts(&state, |p| &p.replicas[..1]);
    assert!(leads.iter().max().unwrap() - leads.iter().min().unwrap() <= 1, "{leads:?}");
}

#[test]
fn shard_moved_by_an_operator_stays_and_others_balance_it() {
    for (nodes, replication) in [(4, 3), (5, 3), (7, 3)] {
        let balanced = {
            let mut state = bootstrapped(nodes, replication);
            follow(&mut state, &availability(1..=nodes));
            state
        };
        for shard in 0..balanced.placement.len() as u16 {
            let mut state = balanced.clone();
            let placement = state.placement[usize::from(shard)].clone();
            let to = (1..=nodes)
                .find(|member| !placement.replicas.contains(member))
                .expect("one without a copy");
            let replicas =
                [to].into_iter().chain(placement.replicas[1..].iter().copied()).collect();
            state
                .apply(MetaCommand::Place {
                    shard,
                    from_generation: placement.generation,
                    replicas,
                })
                .expect("moved");
            follow(&mut state, &availability(1..=nodes));
            assert_eq!(
                state.placement[usize::from(shard)].replicas[0],
                to,
                "{nodes} nodes: shard {shard}"
            );
            let held = counts(&state, |p| &p.replicas);
            assert!(held.iter().max().unwrap() - held.iter().min().unwrap() <= 1, "{held:?}");
        }
    }
}

#[test]
fn automatic_copies_become_three_with_the_third_member() {
    let mut state = single_node();
    state.apply(MetaCommand::Admit { joining: descriptor(2), dead: Vec::new() }).expect("let in");
    assert_eq!(
        follow(&mut state, &availability(1..=2)),
        [],
        "no shard leaves its only copy's node to be copied from another one later"
    );
    state.apply(MetaCommand::Admit { joining: descriptor(3), dead: Vec::new() }).expect("let in");
    assert_eq!(state.copies(), 3);
    let steps = follow(&mut state, &availability(1..=3));
    let copied = steps.iter().filter(|step| step.reason == Reason::Missing);
    assert_eq!(copied.clone().count(), 16);
    assert!(
        copied.into_iter().all(|step| step.from == [1] && step.to.len() == 3),
        "all copies at once"
    );
    assert_eq!(counts(&state, |p| &p.replicas), [16, 16, 16]);
    // The third node is removed. Its replicas are moved; those of the other nodes stay.
    state
        .apply(MetaCommand::SetMemberState { member: 3, state: MemberState::Removed })
        .expect("removed");
    follow(&mut state, &availability(1..=2));
    assert!(state.placement.iter().all(|p| p.replicas.len() == 2 && !p.replicas.contains(&3)));
    state.apply(MetaCommand::Admit { joining: descriptor(4), dead: Vec::new() }).expect("let in");
    follow(&mut state, &availability([1, 2, 4]));
    assert_eq!(counts(&state, |p| &p.replicas), [16, 16, 16]);
}

#[test]
fn configured_number_of_copies_is_reached() {
    let mut state = bootstrapped(5, 3);
    for (copies, held) in [(5, 5), (1, 1), (3, 3)] {
        state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(copies)))).expect("set");
        let before = state.clone();
        follow(&mut state, &availability(1..=5));
        assert!(
            state.placement.iter().all(|p| p.replicas.len() == held),
            "{copies}: {:?}",
            state.placement
        );
        let kept = |(now, was): (&Placement, &Placement)| {
            now.replicas.iter().any(|member| was.replicas.contains(member))
        };
        assert!(
            state.placement.iter().zip(&before.placement).all(kept),
            "one copy at least stays where it was"
        );
    }
    // The replica that is kept is on an available node.
    let mut alone = state.clone();
    alone.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(1)))).expect("set");
    follow(&mut alone, &availability([1, 2, 5]));
    assert!(
        alone
            .placement
            .iter()
            .all(|p| p.replicas.len() == 1 && p.replicas != [3] && p.replicas != [4])
    );
    let too_many = state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(6))));
    assert!(too_many.is_err_and(|why| why.contains("6 nodes") && why.contains("are 5 nodes")));
    assert_eq!(state.copies(), 3);
}

#[test]
fn surplus_replicas_leave_nodes_that_are_down_and_then_those_that_are_leaving() {
    let mut state = bootstrapped(3, 3);
    state.placement[0].replicas = vec![1, 2, 3];
    state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(2)))).expect("set");
    let lost = NodeAvailability { lost: [2].into(), ..availability([1]) };
    assert_eq!(remove_extra(&state, &lost).expect("a step").to, [1, 3]);
    let drain = MetaCommand::SetMemberState { member: 2, state: MemberState::Draining };
    state.apply(drain).expect("drains");
    assert_eq!(remove_extra(&state, &availability(1..=3)).expect("a step").to, [1, 3]);
    assert_eq!(remove_extra(&state, &availability(2..=3)).expect("a step").to, [2, 3]);
}

#[test]
fn moving_shards_are_not_moved_again() {
    let mut state = bootstrapped(2, 2);
    state.apply(MetaCommand::Admit { joining: descriptor(3), dead: Vec::new() }).expect("let in");
    state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(3)))).expect("set");
    let busy = NodeAvailability { busy: (0..15).collect(), ..availability(1..=3) };
    assert_eq!(next(&state, &busy).map(|step| step.shard), Some(15));
    assert_eq!(next(&state, &NodeAvailability { busy: (0..16).collect(), ..busy }), None);
}

#[test]
fn missing_replicas_are_placed_on_a_new_node() {
    let mut state = bootstrapped(2, 3);
    assert!(state.placement.iter().all(|p| p.replicas.len() == 2));
    state.apply(MetaCommand::Admit { joining: descriptor(3), dead: Vec::new() }).expect("let in");
    follow(&mut state, &availability(1..=3));
    assert!(state.placement.iter().all(|p| p.replicas.len() == 3));
    let leads = counts(&state, |p| &p.replicas[..1]);
    assert!(leads.iter().max().unwrap() - leads.iter().min().unwrap() <= 1, "{leads:?}");
}

/// Nodes from 1 on, with these shares for history. Each of the 16 shards has 10 bytes of it.
pub fn with_shares(shares: &[u64]) -> NodeAvailability {
    let size = Size { history_bytes: 10, journeys_bytes: 1, total_bytes: 12 };
    let capacity = |bytes: &u64| Capacity {
        max: Size { history_bytes: *bytes, journeys_bytes: *bytes, total_bytes: 2 * bytes },
        is_full: false,
    };
    let shards = (0..16).map(|shard| (shard, size)).collect();
    let room = Room { shards, nodes: (1..).zip(shares.iter().map(capacity)).collect() };
    NodeAvailability { room, ..availability(1..=shares.len() as u64) }
}

fn admit(state: &mut MetaState, number: u64) {
    state
        .apply(MetaCommand::Admit { joining: descriptor(number), dead: Vec::new() })
        .expect("joins");
}

/// Follows the plan, and returns how many replicas each node has then.
fn settle(state: &mut MetaState, nodes: &NodeAvailability) -> Vec<usize> {
    follow(state, nodes);
    counts(state, |placement| &placement.replicas)
}

#[test]
fn a_small_node_takes_what_fits_and_does_not_keep_others_from_balancing() {
    let large = Size { history_bytes: 1_000, journeys_bytes: 1_000, total_bytes: 1_000 };
    for max in [
        Size { history_bytes: 50, ..large },
        Size { journeys_bytes: 5, ..large },
        Size { total_bytes: 60, ..large },
    ] {
        let (mut state, mut nodes) = (bootstrapped(3, 3), with_shares(&[1_000; 5]));
        (4..=5).for_each(|number| admit(&mut state, number));
        nodes.room.nodes.insert(4, Capacity { max, is_full: false });
        assert_eq!(settle(&mut state, &nodes), [11, 11, 11, 4, 11], "{max:?}");
        assert_eq!(blocked(&state, &nodes), None);
    }
}

#[test]
fn a_node_that_outgrows_its_share_gives_replicas_to_those_with_room() {
    let mut state = bootstrapped(4, 3);
    assert_eq!(settle(&mut state, &with_shares(&[125, 125, 125, 95])), [12; 4]);
    assert_eq!(settle(&mut state, &with_shares(&[500, 500, 500, 95])), [13, 13, 13, 9]);
    assert_eq!(settle(&mut state, &with_shares(&[500, 500, 500, 91]))[3], 8, "ahead of deletion");
}

#[test]
fn replicas_of_a_lost_node_may_exceed_the_shares_until_it_returns() {
    let (mut state, all) = (bootstrapped(4, 3), with_shares(&[121; 4]));
    let three = NodeAvailability { alive: [1, 2, 3].into(), lost: [4].into(), ..all.clone() };
    assert!(!is_provisional(&state, &all));
    assert_eq!(settle(&mut state, &three), [16, 16, 16, 0]);
    assert!(is_provisional(&state, &three) && is_provisional(&state, &all));
    assert_eq!(settle(&mut state, &all), [12; 4]);
}

#[test]
fn a_drain_stops_before_it_costs_much_history() {
    let (mut state, nodes) = (bootstrapped(4, 3), with_shares(&[121; 4]));
    let drain = MetaCommand::SetMemberState { member: 4, state: MemberState::Draining };
    state.apply(drain).expect("drains");
    assert_eq!(blocked(&state, &nodes), None);
    assert_eq!(settle(&mut state, &nodes), [12; 4]);
    assert_eq!(blocked(&state, &nodes).map(|(step, _)| step.reason), Some(Reason::Drain));
    admit(&mut state, 5);
    assert_eq!(settle(&mut state, &with_shares(&[119; 5]))[3], 0, "it can be replaced");
    assert!(!is_provisional(&state, &availability([1, 2, 3, 5])), "and then be stopped");
}

#[test]
fn a_node_can_be_replaced_by_one_of_its_size_however_far_history_exceeds_its_share() {
    let mut state = bootstrapped(3, 3);
    admit(&mut state, 4);
    let nodes =
        NodeAvailability { alive: [1, 2, 4].into(), lost: [3].into(), ..with_shares(&[100; 4]) };
    assert_eq!(settle(&mut state, &nodes), [16, 16, 0, 16]);
}

#[test]
fn a_move_to_a_full_node_is_cancelled_and_not_planned_again() {
    let (mut state, mut nodes) = (bootstrapped(3, 3), with_shares(&[1_000; 4]));
    admit(&mut state, 4);
    let (begun, voters) = (next(&state, &nodes).expect("a move"), [1, 2, 3].into());
    state.apply(begun.command()).expect("applies");
    assert_eq!(cancel(&state, &nodes, begun.shard, &voters), None);
    nodes.room.nodes.entry(4).and_modify(|capacity| capacity.is_full = true);
    let back = cancel(&state, &nodes, begun.shard, &voters).expect("is cancelled");
    state.apply(back.command()).expect("applies");
    assert_eq!(settle(&mut state, &nodes), [16, 16, 16, 0]);
    assert_eq!(blocked(&state, &nodes).map(|(_, target)| target), Some(4));
}

#[test]
fn missing_copies_neither_fill_a_small_node_nor_make_groups_of_two() {
    let (mut state, nodes) = (bootstrapped(1, 1), with_shares(&[1_000, 1_000, 100]));
    (2..=3).for_each(|number| admit(&mut state, number));
    state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(3)))).expect("set");
    assert_eq!(settle(&mut state, &nodes)[2], 8);
    assert!(state.placement.iter().all(|placement| placement.replicas.len() != 2));
    assert_eq!(blocked(&state, &nodes).map(|(_, target)| target), Some(3));
}

fn set_state(member: u64, state: MemberState) -> MetaCommand {
    MetaCommand::SetMemberState { member, state }
}

#[test]
fn stopping_a_node_whose_drain_found_no_room_costs_no_history_until_it_is_removed() {
    let (mut state, all) = (bootstrapped(4, 3), with_shares(&[120; 4]));
    state.apply(set_state(4, MemberState::Draining)).expect("drains");
    let three = NodeAvailability { alive: [1, 2, 3].into(), ..all.clone() };
    let lost = NodeAvailability { lost: [4].into(), ..three.clone() };
    assert_eq!(settle(&mut state, &lost), [16, 16, 16, 0]);
    assert!(is_provisional(&state, &three));
    assert!(is_provisional(&state, &all), "it is back, and its drain has yet to be undone");
    for nodes in [three, all] {
        assert_eq!(shortened_by(set_state(4, MemberState::Removed), &state, &nodes).len(), 1);
    }
}

#[test]
fn the_cost_of_a_removal_is_told_before_and_after_the_repair() {
    let mut state = bootstrapped(4, 3);
    let three = NodeAvailability { alive: [1, 2, 3].into(), ..with_shares(&[120; 5]) };
    let remove = || set_state(4, MemberState::Removed);
    let cost = ["history, by about 25 %, because node n3 would exceed lake.disk_max"];
    assert_eq!(shortened_by(remove(), &state, &three), cost);
    follow(&mut state, &NodeAvailability { lost: [4].into(), ..three.clone() });
    assert_eq!(shortened_by(remove(), &state, &three), cost);
    assert_eq!(shortened_by(set_state(4, MemberState::Draining), &state, &three), [""; 0]);
    admit(&mut state, 5);
    let replaced = NodeAvailability { alive: [1, 2, 3, 5].into(), ..three };
    assert_eq!(shortened_by(remove(), &state, &replaced), [""; 0]);
}

#[test]
fn the_cost_of_more_copies_is_told_for_each_share_also_while_a_node_is_down() {
    let mut nodes = NodeAvailability { alive: [1, 2, 3].into(), ..with_shares(&[u64::MAX / 2; 4]) };
    nodes.room.nodes.values_mut().for_each(|capacity| capacity.max.journeys_bytes = 12);
    let four = MetaCommand::Set(SettingsChange::copies(Copies::Fixed(4)));
    assert_eq!(
        shortened_by(four, &bootstrapped(4, 3), &nodes),
        ["journey rows, by about 25 %, because node n4 would exceed lake.journeys_max"]
    );
}

#[test]
fn what_fits_or_is_deleted_anyway_is_no_cost() {
    for (members, share) in [(4, 1_000), (4, 158), (3, 100)] {
        let nodes = with_shares(&[share; 4]);
        let remove = set_state(3, MemberState::Removed);
        assert_eq!(shortened_by(remove, &bootstrapped(members, 3), &nodes), [""; 0], "{share}");
    }
}
