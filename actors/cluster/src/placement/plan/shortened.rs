//! Estimates how much history an operator's command would cost. Pure.

use super::{Loads, NodeAvailability, STEPS_MAX, carry_out};
use crate::meta::{MemberState, MetaCommand, MetaState};
use crate::services::room::{Size, ratio};

/// A load must rise by this factor to be mentioned, because history at its limit hovers around 1.
const RISE_MIN: f64 = 1.05;

/// Data that is deleted on all nodes once it exceeds its share on one.
struct Share {
    data: &'static str,
    setting: &'static str,
    bytes: fn(Size) -> u64,
}

const SHARES: [Share; 2] = [
    Share { data: "history", setting: "lake.disk_max", bytes: |size| size.history_bytes },
    Share { data: "journey rows", setting: "lake.journeys_max", bytes: |size| size.journeys_bytes },
];

/// Says in words what would be deleted once the moves that follow a command are done.
///
/// Members that are down count as back, with or without the command. The others may exceed their
/// shares until then, so removing a lost member can cost history although nothing moves any more.
pub fn shortened_by(
    command: MetaCommand,
    state: &MetaState,
    nodes: &NodeAvailability,
) -> Vec<String> {
    if let MetaCommand::SetMemberState { member, state: MemberState::Draining } = &command
        && state.shards_of(*member).next().is_none()
    {
        return Vec::new();
    }
    let alive = state.present().map(|(member, _)| member).collect();
    let all_back = NodeAvailability { alive, ..nodes.clone() };
    let (mut with, mut without) = (state.clone(), state.clone());
    if with.apply(command).is_err() {
        return Vec::new();
    }
    carry_out(&mut with, &all_back, STEPS_MAX);
    // Until a member is removed, its drain can be undone.
    for member in without.members.values_mut().filter(|it| it.state == MemberState::Draining) {
        member.state = MemberState::Active;
    }
    carry_out(&mut without, &all_back, STEPS_MAX);
    let describe = |share: &Share| {
        let (member, load) = fullest(&with, &all_back, share)?;
        let anyway = fullest(&without, &all_back, share).map_or(1.0, |(_, load)| load.max(1.0));
        (load > anyway * RISE_MIN).then(|| {
            format!(
                "{}, by about {:.0} %, because node {} would exceed {}",
                share.data,
                100.0 - 100.0 / load,
                state.name_of(member),
                share.setting
            )
        })
    };
    SHARES.iter().filter_map(describe).collect()
}

/// The member that uses the largest part of a share, and that part.
fn fullest(state: &MetaState, nodes: &NodeAvailability, share: &Share) -> Option<(u64, f64)> {
    let loads = Loads::new(state, nodes);
    let parts = state.present().filter_map(|(member, _)| {
        let [bytes, bytes_max] = [loads.placed_on(member), loads.max_of(member)?].map(share.bytes);
        Some((member, ratio(bytes, bytes_max)))
    });
    parts.max_by(|a, b| a.1.total_cmp(&b.1))
}
