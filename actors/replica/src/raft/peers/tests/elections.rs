//! Who may vote and campaign, and when.

use openraft::testing::blank_ent;

use super::*;
use crate::raft::LogId;

/// The request is an ordinary one, as the builds with openraft 0.9 send it too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_a_majority_follows_votes_for_a_successor_with_its_whole_log() {
    let nodes = cluster().await;
    let all: Vec<&Node> = nodes.iter().collect();
    let last = write(&all, &encode_tick(1)).await.index;
    let old = leader(all.iter().copied()).await;
    let term = old.replica.leadership().term;
    let target = nodes.iter().find(|node| node.id != old.id).expect("a follower").id.member();
    let server = ReplicaServer::new(old.replica.voter(Arc::new(old.peers.clone())));
    for (index, is_granted) in [(last - 1, false), (last, true)] {
        let request =
            VoteRequest::new(Vote::new(term + 1, target), Some(codec::log_id(term, index)));
        let request = message::encode_vote(&request).expect("encodes");
        let answer = asked(&server, RpcKind::Vote, request).await.expect("answers");
        let answer = message::decode_vote_answer(&answer).expect("an answer");
        assert_eq!(answer.vote_granted, is_granted, "with {index} of {last} entries");
    }
    for node in &nodes {
        node.end().await;
    }
}

/// On slow disks, the answers of followers take longer than their lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_lease_of_its_followers_a_leader_still_takes_writes_and_they_vote_for_another() {
    let nodes = cluster().await;
    let all: Vec<&Node> = nodes.iter().collect();
    let last = write(&all, &encode_tick(1)).await.index;
    for node in &nodes {
        reach(node, last).await;
    }
    let old = leader(all.iter().copied()).await;
    let term = old.replica.leadership().term;
    let rest = cut_off(&nodes, old);
    let [voter, candidate] = rest[..] else { panic!("two followers") };
    for follower in [voter, candidate] {
        while RaftReplica::hears_leader(follower.replica.raft(), FOLLOWER_LEASE).await {
            tokio::time::sleep(FOLLOWER_LEASE / 30).await;
        }
    }

    let _undecided = old.replica.propose(encode_tick(2));
    let wait = old.replica.raft().wait(Some(TIMEOUT));
    wait.log_index_at_least(Some(last + 1), "takes the write").await.expect("in time");

    let server = ReplicaServer::new(voter.replica.voter(Arc::new(voter.peers.clone())));
    let vote = Vote::new(term + 1, candidate.id.member());
    let request = message::encode_vote(&VoteRequest::new(vote, Some(codec::log_id(term, last))));
    let answer = asked(&server, RpcKind::Vote, request.expect("encodes")).await.expect("answers");
    assert!(message::decode_vote_answer(&answer).expect("an answer").vote_granted);
    for node in &nodes {
        node.end().await;
    }
}

/// Whether a replica votes for member 8 in term 6.
async fn grants(server: &ReplicaServer, last: Option<LogId>) -> bool {
    let request = message::encode_vote(&VoteRequest::new(Vote::new(6, 8), last));
    let answer = asked(server, RpcKind::Vote, request.expect("encodes")).await.expect("answers");
    message::decode_vote_answer(&answer).expect("an answer").vote_granted
}

/// Sends a replica the first entry of term 5, as member 7 does when it leads.
async fn follow(node: &Node) {
    let (vote, entries) = (Vote::new_committed(5, 7), vec![blank_ent::<ShardRaft>(5, 7, 0)]);
    let append = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
    assert!(node.replica.raft().append_entries(append).await.expect("runs").is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_has_given_up_its_leader_votes_at_once_unless_it_hears_from_it_again() {
    let node = Node::start(9).await;
    let server = ReplicaServer::new(node.replica.voter(Arc::new(node.peers.clone())));
    let last = Some(codec::log_id(5, 0));
    server.voter().give_up_leader();
    let began = Instant::now();
    follow(&node).await;
    if grants(&server, last).await {
        assert!(began.elapsed() >= FOLLOWER_LEASE, "only a stalled machine gets here");
    }
    server.voter().give_up_leader();
    assert!(grants(&server, last).await);
    node.end().await;
}

/// The vote that releases the lease is recorded without a look at the target's log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_lease_does_not_elect_a_target_with_a_shorter_log() {
    let node = Node::start(9).await;
    let server = ReplicaServer::new(node.replica.voter(Arc::new(node.peers.clone())));
    follow(&node).await;
    assert!(node.replica.release_lease(5, 8).await);
    assert!(!grants(&server, Some(codec::log_id(4, 0))).await);
    assert!(grants(&server, Some(codec::log_id(5, 0))).await);
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_only_recorded_a_term_votes_for_nobody_in_it_but_follows_its_leader() {
    let node = Node::start(9).await;
    let raft = node.replica.raft();
    assert!(voter::record_vote(raft, crate::raft::vote_for(5, None)).await);
    let answer = raft.vote(VoteRequest::new(Vote::new(5, 7), None)).await.expect("answers");
    assert!(!answer.vote_granted);
    let vote = Vote::new_committed(5, 7);
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    assert_eq!(raft.append_entries(heartbeat).await.expect("runs"), Ok(None));
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_target_of_five_leads_the_next_term_once_the_voters_released_their_leases() {
    let nodes = cluster_of(5).await;
    let all: Vec<&Node> = nodes.iter().collect();
    let last = write(&all, &encode_tick(1)).await.index;
    let old = leader(all.iter().copied()).await;
    for node in &nodes {
        reach(node, last).await;
    }
    let term = old.replica.leadership().term;
    let mut followers = nodes.iter().filter(|node| node.id != old.id);
    let target = followers.next().expect("a follower");
    let others: Vec<&Node> = followers.collect();

    // The followers still hear their leader, so they refuse to vote for anyone.
    let ask =
        VoteRequest::new(Vote::new(term + 1, target.id.member()), Some(codec::log_id(term, last)));
    let voter = others[0].replica.voter(Arc::new(others[0].peers.clone()));
    let answer = others[0].replica.raft().vote(voter.past_lease(ask.clone()).await).await;
    assert!(!answer.expect("answers").vote_granted, "the lease");
    for node in &others {
        assert!(node.replica.release_lease(term, target.id.member()).await);
    }
    // A candidate without the newest entry still gets no vote.
    let short = VoteRequest { last_log_id: Some(codec::log_id(term, last - 1)), ..ask };
    assert!(!others[0].replica.raft().vote(short).await.expect("answers").vote_granted, "the log");
    target.replica.campaign().await;
    let leads = target
        .replica
        .raft()
        .wait(Some(TIMEOUT))
        .metrics(|m| m.state == ServerState::Leader, "leads")
        .await
        .expect("in time");
    assert_eq!(leads.current_term, term + 1, "at the first attempt");
    let next = write(&all, &encode_tick(2)).await.index;
    for node in &nodes {
        reach(node, next).await;
    }
    // A late request to release the lease does not depose the leader.
    assert!(!others[0].replica.release_lease(term, others[1].id.member()).await);
    assert_eq!(leader(all.iter().copied()).await.id, target.id);
    for node in &nodes {
        node.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_replica_takes_no_part_in_elections_until_its_log_is_restored() {
    use openraft::raft::VoteRequest;
    use openraft::{Entry, EntryPayload, Membership};

    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let opened = Wal::open(
        disk.clone(),
        Arc::new(SystemClock::new()),
        Path::new("/log"),
        WalOptions::default(),
    )
    .expect("log");
    let _log = WalThread::spawn(opened.writer).expect("thread");
    // The replica had three entries, up to term 5, in a group with members 7 and 8.
    let tombstone = ReplicaTombstone { is_removed: true, last: Some(codec::log_id(5, 2)) };
    opened.wal.meta(SHARD.0, codec::encode_tombstone(&tombstone).expect("encodes"), Box::new(drop));
    let (durable, covered) = DurableIndex::new(None);
    let stop = StopReason::new(SHARD);
    let log = LogStore::open(opened.wal, SHARD, covered, stop.clone()).expect("store");
    let state = open_state(disk, Path::new("/state"), durable, Blocking::Threads);
    let others = Arc::new(Refusing);
    let open = OpenReplica { node: 9, shard: SHARD, log, state, stop };
    let networks = PeerNetworks::new(others.clone(), SHARD);
    let replica =
        RaftReplica::join_cluster(open, networks, CatchUpLimits::default()).await.expect("replica");
    let server = ReplicaServer::new(replica.voter(others));

    // Member 8 lags behind, and does not know about the other members.
    let candidate = VoteRequest::new(Vote::new(8, 8), Some(codec::log_id(4, 1)));
    let candidate = message::encode_vote(&candidate).expect("encodes");
    let refused =
        asked(&server, RpcKind::Vote, candidate.clone()).await.expect_err("it does not vote");
    assert!(refused.detail.contains("does not vote"), "{refused}");

    let nodes: BTreeMap<u64, Peer> = [7, 8, 9].map(|member| (member, Peer::default())).into();
    let members = Membership::from(nodes);
    let entry = |index: u64| Entry {
        log_id: codec::log_id(if index == 0 { 0 } else { 5 }, index),
        payload: if index == 0 {
            EntryPayload::Membership(members.clone())
        } else {
            EntryPayload::Blank
        },
    };
    let append = |indexes: std::ops::Range<u64>| {
        let prev = indexes.start.checked_sub(1).map(|index| entry(index).log_id);
        let entries = indexes.map(entry).collect();
        message::encode_append(AppendEntriesRequest {
            vote: Vote::new_committed(6, 7),
            prev_log_id: prev,
            entries,
            leader_commit: None,
        })
        .expect("encodes")
    };
    asked(&server, RpcKind::AppendEntries, append(0..2)).await.expect("taken");
    // openraft updates its metrics shortly after it answers.
    let knows = |metrics: &crate::raft::Metrics| {
        metrics.membership_config.voter_ids().any(|member| member == 9)
    };
    replica
        .raft()
        .wait(Some(TIMEOUT))
        .metrics(knows, "it is a voter of the group that it knows of")
        .await
        .expect("in time");
    assert!(
        asked(&server, RpcKind::Vote, candidate.clone()).await.is_err(),
        "and has less than it had"
    );
    replica.campaign().await;
    assert_eq!(replica.status().term, 6, "nor does it stand");

    asked(&server, RpcKind::AppendEntries, append(2..3)).await.expect("taken");
    let answer = asked(&server, RpcKind::Vote, candidate).await.expect("it votes");
    assert!(
        !message::decode_vote_answer(&answer).expect("an answer").vote_granted,
        "by what it has"
    );
    assert!(replica.may_campaign());
    replica.shutdown().await;
}

/// Voters that refuse every candidate. The log of each is as long as its number.
struct Refusing;

impl ReplicaChannel for Refusing {
    fn call(
        &self,
        member: u64,
        _: Rpc,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let answer = VoteResponse::new(Vote::new(2, member), Some(codec::log_id(1, member)), false);
        futures::future::ready(Ok(message::encode_vote_answer(&answer).expect("encodes"))).boxed()
    }

    fn given_bytes(&self, _: u64, _: ShardId) -> u64 {
        0
    }
}

#[tokio::test]
async fn candidate_is_not_behind_while_a_majority_could_elect_it() {
    for (answering, voters, is_behind) in [
        (vec![6], 3, true),
        (vec![6, 7], 3, true),
        (vec![4, 6], 3, false),
        (vec![4, 6], 5, true),
        (vec![4, 5, 6, 7], 5, false),
        (vec![4], 5, false),
    ] {
        let mut networks = PeerNetworks::new(Arc::new(Refusing), SHARD);
        for member in &answering {
            let request = VoteRequest::new(Vote::new(2, 1), Some(codec::log_id(1, 5)));
            let mut network = networks.new_client(*member, &Peer::default()).await;
            network.vote(request, RPCOption::new(TIMEOUT)).await.expect("answers");
        }
        let members = [1].into_iter().chain(answering.iter().copied()).chain(10..);
        let group = Group { voters: members.take(voters).collect(), ..Group::default() };
        let found = networks.behind().within(TIMEOUT, 1, &group);
        assert_eq!(found, is_behind, "{answering:?}, {voters}");
    }
}
