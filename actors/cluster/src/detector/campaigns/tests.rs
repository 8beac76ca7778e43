use super::*;

use LeaderStatus::{Active, Lost, Unresponsive};

const SHARD: ShardId = ShardId(3);

fn group(leader: Option<u64>) -> Group {
    Group { leader, voters: [1, 2, 3].into(), ..Group::default() }
}

/// One member's detector, and what it knows of the others.
struct Member {
    me: u64,
    connected: BTreeSet<u64>,
    /// By member number.
    syncs_ms: [u64; 5],
    detector: FailureDetector,
}

impl Member {
    fn new(me: u64, connected: &[u64]) -> Self {
        let connected = connected.iter().copied().collect();
        Self { me, connected, syncs_ms: [1; 5], detector: FailureDetector::default() }
    }

    fn campaigns(&mut self, group: &Group, status: LeaderStatus, ms: u64) -> bool {
        let nodes = Nodes {
            me: self.me,
            connected: &self.connected,
            sync_time: &|member| Duration::from_millis(self.syncs_ms[member as usize]),
            now: Duration::from_millis(ms),
        };
        self.detector.should_campaign(SHARD, group, status, &[1, 2, 3], nodes)
    }
}

#[test]
fn candidates_campaign_one_after_the_other_until_there_is_a_leader() {
    let mut members = [Member::new(2, &[2, 3]), Member::new(3, &[2, 3])];
    let (mut campaigns, mut term) = (Vec::new(), 1);
    for ms in 0..1_000 {
        let group = Group { term, ..group(Some(1)) };
        // A campaign raises the term, which the others notice.
        for member in &mut members {
            if member.campaigns(&group, Lost, ms) {
                campaigns.push((member.me, ms));
                term += u64::from(campaigns.len() > 1);
            }
        }
    }
    assert_eq!(campaigns[..2], [(2, 20), (3, 80)], "nobody has heard of the first one");
    let apart: Vec<u64> = campaigns[1..].windows(2).map(|pair| pair[1].1 - pair[0].1).collect();
    assert!(apart.iter().all(|ms| *ms >= 55) && campaigns.len() < 10, "{campaigns:?}");
    assert!(!members[0].campaigns(&group(Some(3)), Active, 1_000), "there is a leader");
    assert!(!members[0].campaigns(&group(Some(1)), Lost, 1_001), "a new loss");
}

#[test]
fn campaign_of_another_node_is_waited_for() {
    let mut member = Member::new(3, &[2, 3]);
    let mut look = |ms, term| member.campaigns(&Group { term, ..group(None) }, Lost, ms);
    assert!(!look(0, 1) && !look(70, 2), "the other stood");
    assert!((71..130).all(|ms| !look(ms, 2)));
    assert!((130..260).any(|ms| look(ms, 2)));
}

#[test]
fn turns_are_longer_if_the_election_needs_a_slow_disk() {
    // The syncs of the three voters, those that are connected, and the sync that counts.
    let cases: [([u64; 3], &[u64], u64); 5] = [
        ([1, 500, 1], &[2, 3], 500),
        ([1, 1, 500], &[2, 3], 500),
        ([500, 1, 1], &[2, 3], 1),
        ([1, 500, 1], &[1, 2, 3], 1),
        ([1, 60_000, 1], &[2, 3], 3_000),
    ];
    for (syncs_ms, connected, sync_ms) in cases {
        let mut member = Member::new(3, connected);
        member.syncs_ms[1..4].copy_from_slice(&syncs_ms);
        let mut times = (0..100_000).filter(|ms| member.campaigns(&group(Some(1)), Lost, *ms));
        let (first, second) = (times.next().expect("one"), times.next().expect("another"));
        assert_eq!(first, 20 + 60.max(4 * sync_ms), "{syncs_ms:?}");
        let base = 120.max(8 * sync_ms);
        assert!((base / 2..=base * 3 / 2).contains(&(second - first)), "{syncs_ms:?}: {second}");
    }
}

#[test]
fn campaign_that_found_no_majority_is_soon_repeated_on_slow_disks_too() {
    for (term, is_repeated) in [(0, true), (1, false)] {
        let mut member = Member { syncs_ms: [3_000; 5], ..Member::new(2, &[2, 3]) };
        assert!((0..=20).any(|ms| member.campaigns(&group(Some(1)), Lost, ms)));
        // A later term is the election of another node.
        let group = Group { term, ..group(Some(1)) };
        assert!(!member.campaigns(&group, Lost, 21));
        member.detector.found_no_majority(SHARD, 0);
        assert_eq!((22..1_000).any(|ms| member.campaigns(&group, Lost, ms)), is_repeated);
    }
}

#[test]
fn connected_leader_gets_time_for_a_heartbeat() {
    let mut member = Member::new(2, &[1, 2, 3]);
    let mut look = |ms, status| member.campaigns(&group(Some(1)), status, ms);
    assert!((0..1_500).all(|ms| !look(ms, Unresponsive)));
    assert!(look(1_500, Unresponsive), "its replica has stopped");
    assert!(!look(1_501, Lost));
    assert!(look(1_521, Lost), "and then its session ended: no longer wait than for any other");
}

#[test]
fn paused_node_does_not_hold_the_pause_against_leaders() {
    let mut member = Member::new(2, &[1, 2, 3]);
    let mut look = |ms| member.campaigns(&group(Some(1)), Unresponsive, ms);
    assert!(!look(0) && !look(10_000), "it has not heard what came meanwhile");
    // An overloaded machine runs the check five times less often.
    assert!((1..18).all(|turn| !look(10_000 + turn * 200)));
    assert!(look(13_600), "a busy node, too, finds out in the end");
}

#[test]
fn no_campaign_without_a_majority_or_a_vote() {
    for mut member in [Member::new(2, &[2]), Member::new(4, &[2, 3, 4])] {
        assert!((0..1_000).all(|ms| !member.campaigns(&group(Some(1)), Lost, ms)), "{}", member.me);
    }
}
