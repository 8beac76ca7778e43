//! Deletions of events, by number and by person.

use tallymesh_protocol::replay::deleted::Numbers;

use super::*;
use crate::events::deletions::EventSet;
use crate::server::Erasure;
use crate::test_server::{FaultProxy, Harm};

/// The answer of ClickHouse 26.7 to a deletion from a replicated table while a replica is down.
const REPLICA_DOWN: &str = "Code: 341. DB::Exception: Mutation is not finished because some \
                            replicas are inactive right now: r2. Mutation will be done \
                            asynchronously. (UNFINISHED) (version 26.7.2.1)";
const TEN_EVENTS: &str = "INSERT INTO analytics.events (number) SELECT number FROM numbers(10)";

fn of_shard_0(numbers: &[u64]) -> EventSet {
    EventSet { epoch: 0, by_shard: [(ShardId(0), Numbers::of(numbers.to_vec()))].into() }
}

async fn mutations(server: &Server) -> u64 {
    one::<(u64,)>(server, "SELECT count() FROM system.mutations").await.0
}

pub(super) async fn start_with(dir: &tempfile::TempDir, insert: &str) -> (TestServer, Server) {
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    server.migrate().await.expect("the tables are created");
    server.run(insert).await.expect("the rows are inserted");
    (clickhouse, server)
}

#[tokio::test]
async fn exactly_the_given_events_of_many_shards_are_deleted_by_few_statements() {
    // A float cannot tell these numbers apart.
    const BEGIN: u64 = (1 << 53) + 1;
    let size_of = |shard| if shard == 2 { 200_000 } else { 50 };
    let insert = format!(
        "INSERT INTO analytics.events (shard, number) SELECT number, {BEGIN} + \
         arrayJoin(range(if(number = 2, 200000, 50))) FROM numbers(100)"
    );
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, server) = start_with(&dir, &insert).await;
    let (mut events, mut expected) = (EventSet::default(), Vec::new());
    for shard in 0..100 {
        let is_gone = |number: &u64| shard != 7 && identity(number ^ u64::from(shard)) & 2 == 0;
        let (gone, left): (Vec<_>, Vec<_>) = (BEGIN..BEGIN + size_of(shard)).partition(is_gone);
        events.by_shard.insert(ShardId(shard), Numbers::of(gone));
        expected.extend(left.into_iter().map(|number| (shard, number)));
    }
    assert_eq!(server.has_events(&events).await, Ok(true));
    assert_eq!(server.delete_events(&events).await, Ok(()));
    let left = server.ask("SELECT shard, number FROM analytics.events ORDER BY ALL").await;
    assert!(left == Ok(expected));
    assert_eq!((server.has_events(&events).await, mutations(&server).await), (Ok(false), 5));
}

#[tokio::test]
async fn events_of_a_later_epoch_stay_although_they_have_the_same_numbers() {
    let dir = tempfile::tempdir().expect("a directory");
    let rows = [0, 1, 2].map(|epoch| format!("('{epoch}', 5, {})", version(epoch, 5))).join(",");
    let insert = format!("INSERT INTO analytics.events (event, number, version) VALUES {rows}");
    let (_clickhouse, server) = start_with(&dir, &insert).await;
    assert_eq!(server.delete_events(&EventSet { epoch: 1, ..of_shard_0(&[5]) }).await, Ok(()));
    assert_eq!(one::<(String,)>(&server, "SELECT event FROM analytics.events").await.0, "2");
}

#[tokio::test]
async fn a_cluster_gets_each_deletion_once_despite_lost_answers_and_inactive_replicas() {
    let dir = tempfile::tempdir().expect("a directory");
    let (clickhouse, direct) = start_with(&dir, TEN_EVENTS).await;
    let proxy = FaultProxy::start(clickhouse.port()).await;
    let mut target = Target { url: proxy.url(), ..clickhouse.target("analytics") };
    target.place.cluster = Some("main".to_owned());
    let server = Server::new(&target);
    // Only another replica could have event 99.
    proxy.harm_deletions(Harm::Refuse);
    assert!(server.delete_events(&of_shard_0(&[99])).await.is_err());
    for (number, harm) in [(1, Harm::FailAfterwards(REPLICA_DOWN)), (99, Harm::LoseAnswer)] {
        proxy.harm_deletions(harm);
        for _ in 0..2 {
            assert_eq!(server.delete_events(&of_shard_0(&[number])).await, Ok(()), "{harm:?}");
        }
    }
    assert_eq!(mutations(&direct).await, 2);
}

#[tokio::test]
async fn a_shard_or_replica_that_is_down_does_not_hold_up_the_others() {
    let dir = tempfile::tempdir().expect("a directory");
    let (clickhouse, server) = start_with(&dir, TEN_EVENTS).await;
    let (up, down) = ("127.0.0.1".to_owned(), "127.0.0.9".to_owned());
    let hosts = vec![vec![down.clone()], vec![down, up]];
    let replicas = Replicas::new(&clickhouse.target("analytics"), &hosts);
    let events = &of_shard_0(&[3]);
    let deleted = replicas.on_each_shard(|one| one.delete_events(events));
    assert!(deleted.await.is_err());
    assert_eq!(server.has_events(events).await, Ok(false));
}

#[tokio::test]
async fn a_deletion_is_not_done_while_an_insert_has_brought_its_events_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, server) = start_with(&dir, TEN_EVENTS).await;
    let events = of_shard_0(&[3]);
    server.run("SYSTEM STOP MERGES analytics.events").await.expect("mutations wait");
    let late_insert = async {
        while mutations(&server).await == 0 {}
        server.run(TEN_EVENTS).await.expect("the rows are inserted");
        server.run("SYSTEM START MERGES analytics.events").await.expect("mutations run");
        std::future::pending().await
    };
    let first = tokio::select! {
        first = server.delete_events(&events) => first,
        never = late_insert => never,
    };
    assert!(first.is_err_and(|failure| failure.passes));
    assert_eq!(server.delete_events(&events).await, Ok(()));
}

#[tokio::test]
async fn an_erasure_deletes_what_these_people_had_sent_to_this_tenant() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start_with_writer(dir.path()).await;
    let target = clickhouse.target("analytics");
    let (admin, node) =
        (Server::new(&target), Server::new(&Target { user: WRITER.to_owned(), ..target }));
    admin.migrate().await.expect("the tables are created");
    let rows = r"INSERT INTO analytics.events (number, tenant, user_id, anonymous_id, received) VALUES
        (1, 'shop', 'u1', NULL, 1000), (2, 'shop', NULL, 'u1', 2000), (3, 'shop', 'u1', NULL, 2001),
        (4, 'blog', 'u1', NULL, 1000), (5, 'shop', 'U1', NULL, 1000), (6, 'shop', NULL, NULL, 1000),
        (7, 'shop', 'u4999', 'x', 1000), (8, 'shop', 'u4999', 'x', 1001),
        (9, 'shop', 'ü\'s long id?', NULL, 1000)";
    admin.run(rows).await.expect("they are inserted");
    let erasures = [
        Erasure::new(&["u1", "ü's long id?", ""].map(str::to_owned), 2_000),
        Erasure::new(&Vec::from_iter((0..5_000).map(|n| format!("u{n}"))), 1_000),
    ];
    assert!(node.erase("shop", &erasures).await.is_err_and(|refused| !refused.passes));

    // Somebody else's mutation is stuck in ClickHouse.
    let stuck = "ALTER TABLE analytics.events DELETE WHERE throwIf(number > 0, 'broken') \
                 SETTINGS mutations_sync = 1";
    admin.run(stuck).await.expect_err("it fails, and stays");
    let blocked = admin.erase("shop", &erasures).await.expect_err("it would never run");
    assert!(blocked.text.contains("in system.mutations fails: broken"), "{blocked}");
    assert_eq!(mutations(&admin).await, 1);
    admin.run("KILL MUTATION WHERE 1").await.expect("it is removed");

    assert_eq!(admin.erase("shop", &erasures).await, Ok(()));
    let left = "SELECT arraySort(groupArray(number)) FROM analytics.events";
    assert_eq!(one::<(Vec<u8>,)>(&admin, left).await.0, [3, 4, 5, 6, 8]);
    assert_eq!(node.erase("shop", &erasures).await, Ok(()), "nothing is left to delete");
}
