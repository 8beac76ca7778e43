//! Journeys from the rows that shards store: without raw events, after they have expired, and when
//! rows are switched on later, are deleted, or find no room.

use std::sync::Arc;

use serde_json::{Value, json};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_node::backup::make::rounds::Rounds;
use tallymesh_node::backup::record;
use tallymesh_node::boot::Machine;
use tallymesh_node::config::Config;
use tallymesh_node::config::units::{ByteSize, Keep, Period, Share};
use tallymesh_node_services::replay::order::{self, LateEvents, Order, Stage};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS, rfc3339};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;

use super::{people, send};
use crate::http::backups::{at, back_up, bring};
use crate::http::harness::{ForwardClock, TestNode, TightDisk, answer, in_time, pause};

const ROWS: &str = "tallymesh_shard_journey_rows";
const WAITING: &str = "tallymesh_shard_journey_rows_waiting";
const FUNNEL: &str = "/v1/funnel?steps=view,signup,buy&window=1h&range=";
/// What [`visit`] makes of a funnel, and how many events it sends.
const VISIT: [u64; 3] = [30, 20, 10];
const VISIT_EVENTS: f64 = 60.0;

/// Parcels are sealed after a second.
fn prompt(config: &mut Config) {
    config.windows.lateness = Period::ms(1_000);
}

/// Thirty visitors look around, twenty of them sign up, and ten of these buy. Everything is sent
/// twice.
async fn visit(node: &TestNode, group: &str, at_ms: i64) {
    let mut events = Vec::new();
    for person in 0..30 {
        let (device, user) = (format!("{group}-device-{person}"), format!("{group}-{person}"));
        let steps = [
            json!({"event": "view", "anonymous_id": device}),
            json!({"event": "signup", "anonymous_id": device, "user_id": user}),
            json!({"event": "buy", "user_id": user}),
        ];
        for (step, mut event) in (0..=person % 3).zip(steps) {
            event["event_id"] = json!(format!("{user}-{step}"));
            event["timestamp"] = json!(at_ms + step * MINUTE_MS);
            event["source"] = json!(format!("s{}", (person + step) % 7));
            events.push(event);
        }
    }
    for _ in 0..2 {
        send(node, &events).await;
    }
}

async fn funnel(node: &TestNode, range: &str) -> (Vec<u64>, Value) {
    let answer = node.get(&format!("{FUNNEL}{range}")).await.body;
    (people(&answer), answer["receipt"].clone())
}

/// Waits until the shards of the people have this many rows, and no others are on their way.
async fn delivered(node: &TestNode, rows: f64) {
    node.until(ROWS, |stored| stored == rows).await;
    node.until(WAITING, |waiting| waiting == 0.0).await;
}

async fn on_forward_clock(change: fn(&mut Config)) -> (TestNode, Arc<ForwardClock>) {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let configure = |config: &mut Config| {
        prompt(config);
        change(config);
    };
    (TestNode::start_on(machine, configure).await, clock)
}

#[tokio::test(flavor = "multi_thread")]
async fn people_are_followed_explained_and_forgotten_without_any_raw_event() {
    let (mut node, clock) =
        on_forward_clock(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    visit(&node, "a", clock.wall_ms() - DAY_MS).await;
    // The rows are in the outboxes, then in the shards of their people, then in blocks.
    for stage in 0..3 {
        let (by_step, receipt) = funnel(&node, "7d").await;
        assert_eq!(by_step, VISIT, "stage {stage}: {receipt}");
        assert_eq!(
            [&receipt["complete"], &receipt["sources"], &receipt["events"], &receipt["linked"]],
            [&json!(true), &json!(["rows"]), &json!(60), &json!(20)]
        );
        delivered(&node, VISIT_EVENTS).await;
        if stage == 1 {
            node.save().await;
            node.restart_with(|_| {}).await;
        }
    }
    assert!(node.metric("tallymesh_shard_journey_bytes").await > 0.0);
    for id in ["a-2", "a-device-2"] {
        let path = format!("/v1/funnel/explain?steps=view,signup,buy&window=1h&range=7d&user={id}");
        let told = node.get(&path).await.body;
        let events = told["data"][0]["events"].as_array().map(Vec::len);
        assert_eq!((&told["data"][0]["state"], events), (&json!("converted"), Some(3)), "{told}");
    }
    let forgotten = node.take_back("/v1/events/forget", json!({"users": ["a-2"]})).await;
    assert_eq!(forgotten["state"], "done", "{forgotten}");
    // The visit before the sign-up stays, and is nobody's any more.
    assert_eq!(funnel(&node, "7d").await.0, [30, 19, 9]);
    node.until(ROWS, |rows| rows == VISIT_EVENTS - 2.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_outlast_raw_events_and_older_imports_are_read_from_raw_events() {
    let (mut node, clock) = on_forward_clock(|config| {
        config.retention.raw = Keep::For(Period::days(1));
        config.retention.journeys = Keep::For(Period::days(100));
    })
    .await;
    visit(&node, "recent", clock.wall_ms() - 50 * DAY_MS).await;
    visit(&node, "ancient", clock.wall_ms() - 200 * DAY_MS).await;
    delivered(&node, VISIT_EVENTS).await;
    node.save().await;
    let (by_step, receipt) = funnel(&node, "300d").await;
    assert_eq!(by_step, VISIT.map(|people| 2 * people), "{receipt}");
    assert_eq!(
        [&receipt["complete"], &receipt["sources"]],
        [&json!(true), &json!(["rows", "raw"])]
    );

    // A shard learns the time from an entry, and this setting is one for each of them.
    let mut later = async |days: i64| {
        node.stop().await;
        clock.advance(days * DAY_MS);
        node.restart_with(|_| {}).await;
        node.set(json!({"dedup.horizon": format!("{}h", 24 + days)})).await;
        let is_over =
            |(by_step, _): &(Vec<u64>, Value)| by_step[0] == if days < 50 { 30 } else { 0 };
        let long = in_time("expiry", async {
            loop {
                if let Some(answer) = Some(funnel(&node, "300d").await).filter(is_over) {
                    return answer;
                }
            }
        });
        (long.await, funnel(&node, "90d").await)
    };
    let ((by_step, receipt), short) = later(3).await;
    assert_eq!((by_step, &receipt["complete"]), (VISIT.to_vec(), &json!(false)), "{receipt}");
    assert_eq!((short.0, &short.1["complete"]), (VISIT.to_vec(), &json!(true)), "{}", short.1);
    later(60).await;
    node.save().await;
    node.until(ROWS, |rows| rows == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_made_of_earlier_events_and_go_with_events_that_are_taken_back() {
    let (node, clock) =
        on_forward_clock(|config| config.retention.journeys = Keep::For(Period::ZERO)).await;
    visit(&node, "before", clock.wall_ms() - 3 * DAY_MS).await;
    let (by_step, receipt) = funnel(&node, "7d").await;
    assert_eq!((by_step, &receipt["sources"]), (VISIT.to_vec(), &json!(["raw"])));
    // Switching rows off and on again starts them afresh.
    for kept in ["400d", "0s", "30d"] {
        node.set(json!({"retention.journeys": kept})).await;
        assert_eq!(funnel(&node, "7d").await.0, VISIT, "{kept}");
        delivered(&node, if kept == "0s" { 0.0 } else { VISIT_EVENTS }).await;
    }
    visit(&node, "after", clock.wall_ms() - DAY_MS).await;
    let (by_step, receipt) = funnel(&node, "7d").await;
    assert_eq!((by_step, &receipt["sources"]), (vec![60, 40, 20], &json!(["rows"])));

    let [from, to] = [2 * DAY_MS, 0].map(|ago_ms| rfc3339(clock.wall_ms() - ago_ms));
    let which = json!({"event": "signup", "from": from, "to": to});
    let deleted = node.take_back("/v1/events/delete", which).await;
    assert_eq!(deleted["state"], "done", "{deleted}");
    let (by_step, receipt) = funnel(&node, "7d").await;
    assert_eq!((by_step, &receipt["linked"]), (vec![60, 20, 10], &json!(20)), "{receipt}");
    // The deleted events count again when they are sent again, and the others do not.
    visit(&node, "after", clock.wall_ms() - DAY_MS).await;
    assert_eq!(funnel(&node, "7d").await.1["events"], 120);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_rows_go_when_there_is_no_room_and_raw_events_stand_in() {
    let (mut node, clock) = on_forward_clock(|_| {}).await;
    visit(&node, "old", clock.wall_ms() - 20 * DAY_MS).await;
    visit(&node, "new", clock.wall_ms() - 10 * MINUTE_MS).await;
    delivered(&node, 2.0 * VISIT_EVENTS).await;
    node.save().await;
    node.restart_with(|config| config.lake.journeys_max = Share(0.0)).await;
    node.until(ROWS, |rows| rows == VISIT_EVENTS).await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("journey rows before"), "{warnings}");
    let (by_step, receipt) = funnel(&node, "30d").await;
    assert_eq!((by_step, &receipt["sources"]), (vec![60, 40, 20], &json!(["rows", "raw"])));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_share_costs_no_rows_during_the_grace() {
    let clock = ForwardClock::new();
    let disk = Arc::new(TightDisk { free_bytes: Arc::new((1_u64 << 39).into()) });
    let mut node = TestNode::start_on(Machine { clock: clock.clone(), disk }, prompt).await;
    visit(&node, "old", clock.wall_ms() - 20 * DAY_MS).await;
    delivered(&node, VISIT_EVENTS).await;
    node.save().await;
    node.config.lake.disk_grace = Period::days(1);
    node.restart_with(|config| config.lake.journeys_max = Share(1e-12)).await;
    in_time("a warning", async {
        while !node.get("/health").await.body.to_string().contains("lake.journeys_max above 1%") {
            pause().await;
        }
    })
    .await;
    assert_eq!(node.metric(ROWS).await, VISIT_EVENTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_made_of_events_that_are_in_parquet_files() {
    let (mut node, clock) =
        on_forward_clock(|config| config.retention.journeys = Keep::For(Period::ZERO)).await;
    visit(&node, "filed", clock.wall_ms() - 3 * DAY_MS).await;
    node.save().await;
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    node.until("tallymesh_shard_raw_bytes", |bytes| bytes == 0.0).await;
    node.restart_with(|config| config.lake.raw = ByteSize::mib(64)).await;
    visit(&node, "held", clock.wall_ms() - DAY_MS).await;
    node.set(json!({"retention.journeys": "400d"})).await;
    delivered(&node, 2.0 * VISIT_EVENTS).await;
    node.until("tallymesh_shard_journey_rows_missing", |rows| rows == 0.0).await;
    let (by_step, receipt) = funnel(&node, "7d").await;
    assert_eq!(by_step, [60, 40, 20], "{receipt}");
    assert_eq!(
        [&receipt["complete"], &receipt["sources"], &receipt["linked"]],
        [&json!(true), &json!(["rows"]), &json!(40)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_have_to_wait_are_told_of_and_are_in_a_backup_once() {
    let (mut node, clock) =
        on_forward_clock(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    visit(&node, "arrived", clock.wall_ms() - 2 * DAY_MS).await;
    delivered(&node, VISIT_EVENTS).await;
    let hold = Message::Hold { for_ms: DAY_MS as u32 };
    node.node().app().router.tell_about_rows(hold).await.expect("all shards hold");
    visit(&node, "waiting", clock.wall_ms() - DAY_MS).await;
    let warnings = async |node: &TestNode| node.get("/health").await.body["warnings"].to_string();
    in_time("a warning", async {
        while !warnings(&node).await.contains("cannot be sent to the shards of their people") {
            clock.jump(1_000);
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    })
    .await;

    // The backup lets the rows go when it is over.
    let [backups, restored] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    back_up(&node, json!({"url": backups.path().display().to_string()})).await;
    delivered(&node, 2.0 * VISIT_EVENTS).await;
    in_time("no warning", async {
        while warnings(&node).await.contains("journey rows") {
            pause().await;
        }
    })
    .await;

    bring(&node, backups.path(), &at(&node, restored.path())).await.expect("restored");
    node.restart_with(|config| config.node.data_dir = restored.path().display().to_string()).await;
    let (by_step, receipt) = funnel(&node, "7d").await;
    assert_eq!((by_step, &receipt["complete"]), (vec![60, 40, 20], &json!(true)), "{receipt}");
    // The snapshots were written while the shards refused rows.
    node.stop().await;
    clock.advance(11 * MINUTE_MS);
    node.restart_with(|_| {}).await;
    delivered(&node, 2.0 * VISIT_EVENTS).await;
    assert_eq!(funnel(&node, "7d").await.1["events"], 120);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_before_or_after_the_range_says_whose_device_it_is() {
    let (mut node, clock) = on_forward_clock(|_| {}).await;
    let now_ms = clock.wall_ms();
    let event = |name: &str, ago_ms: i64, device: Option<&str>, user: Option<&str>| {
        json!({"event": name, "timestamp": now_ms - ago_ms, "anonymous_id": device,
               "user_id": user, "page": "/"})
    };
    let mut events = Vec::new();
    for (user, days) in [("earlier", 60), ("later", 1), ("too-early", 200)] {
        let device = format!("{user}-device");
        events.extend([
            event("login", days * DAY_MS, Some(&device), Some(user)),
            event("view", 10 * DAY_MS, Some(&device), None),
            event("buy", 10 * DAY_MS - MINUTE_MS, None, Some(user)),
        ]);
    }
    // The device stays with its first user.
    events.push(event("login", 9 * DAY_MS, Some("earlier-device"), Some("guest")));
    send(&node, &events).await;
    let [from, to] = [11, 8].map(|days| rfc3339(now_ms - days * DAY_MS));
    let range = format!("from={from}&to={to}");
    let funnel = format!("steps=view,buy&window=1h&{range}");
    // The rows are in the outboxes, then in the shards of their people, then in blocks.
    for stage in 0..3 {
        for filter in ["", "&filter=page:/"] {
            let answer = node.get(&format!("/v1/funnel?{funnel}{filter}")).await.body;
            let found = (people(&answer), &answer["receipt"]["complete"]);
            assert_eq!(found, (vec![3, 2], &json!(true)), "stage {stage}: {answer}");
        }
        let all = node.get(&format!("/v1/query?metric=*&agg=people&{range}")).await.body;
        assert_eq!(all["data"][0]["values"]["people"], 5, "stage {stage}: {all}");
        for id in ["earlier", "earlier-device", "later"] {
            let told = node.get(&format!("/v1/funnel/explain?{funnel}&user={id}")).await.body;
            assert_eq!(told["data"][0]["state"], "converted", "stage {stage}, {id}: {told}");
        }
        delivered(&node, events.len() as f64).await;
        if stage == 1 {
            node.save().await;
        }
    }
    for (days, converted) in [(0, 0), (300, 3)] {
        node.restart_with(|config| config.query.login_reach = Period::days(days)).await;
        assert_eq!(people(&node.get(&format!("/v1/funnel?{funnel}")).await.body), [3, converted]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_says_that_it_waits_for_a_backup_and_ends_once_that_is_interrupted() {
    let mut node = TestNode::start_with(prompt).await;
    let app = node.node().app();
    visit(&node, "early", app.now_ms() - DAY_MS).await;
    delivered(&node, VISIT_EVENTS).await;
    // Stands for a backup whose node is killed while it saves the shards.
    record::begin(&app.router, &app.config.node.name, app.now_ms()).await.expect("recorded");
    app.router.tell_about_rows(Message::Hold { for_ms: 600_000 }).await.expect("all shards hold");
    assert!(answer(node.request(reqwest::Method::DELETE, "/v1/users/early-2")).await.is_ok());
    let until = async |node: &TestNode, field: &str, text: &str| {
        loop {
            let deletions = node.get("/v1/events/deletions").await.body;
            if deletions["data"][0][field].to_string().contains(text) {
                break;
            }
            pause().await;
        }
    };
    in_time("the reason", until(&node, "waits", "waits for the backup")).await;
    node.restart_with(|_| {}).await;
    in_time("the end of the deletion", until(&node, "state", "done")).await;
}

/// Waits until the only order is in some state, and returns it.
async fn until_order(node: &TestNode, holds: impl Fn(&Order) -> bool) -> Order {
    let router = &node.node().app().router;
    in_time("the order", async {
        loop {
            let order = order::all(router.agreed().state(), &Default::default()).remove(0);
            if holds(&order) {
                return order;
            }
            pause().await;
        }
    })
    .await
}

/// Sends an event each of Ada and Bob while Ada is being forgotten, and checks that only his stays.
/// `meanwhile` runs before the search for late events.
async fn forget_with_late_events(node: &TestNode, meanwhile: impl Future<Output = ()>) {
    let (router, time_ms) = (&node.node().app().router, node.node().app().now_ms() - DAY_MS);
    let view = |user: &str| json!({"event": "view", "user_id": user, "timestamp": time_ms});
    // A funnel needs all of its names.
    send(node, &["signup", "buy"].map(|name| json!({"event": name}))).await;
    router.tell_about_rows(Message::Hold { for_ms: 600_000 }).await.expect("all shards hold");
    assert!(node.post_json("/v1/events/forget", &json!({"users": ["ada"]})).await.is_ok());
    until_order(node, |order| order.has_all(router.shards(), Stage::Ready)).await;
    send(node, &["ada", "bob"].map(view)).await;
    meanwhile.await;
    router.tell_about_rows(Message::Hold { for_ms: 0 }).await.expect("all shards let go");
    let ended = until_order(node, |order| !order.is_running()).await;
    assert_eq!((ended.taken(), ended.failure), (1, None));
    let listed = node.get("/v1/events?metric=view&range=7d").await.body;
    assert_eq!(listed["data"].as_array().map(Vec::len), Some(1), "{listed}");
    assert_eq!(funnel(node, "7d").await.0, [1, 0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_arrive_before_their_persons_rows_are_erased_go_too() {
    let node = TestNode::start_with(prompt).await;
    forget_with_late_events(&node, async {}).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_events_of_a_forgotten_person_are_found_in_history_files() {
    let node = TestNode::start_with(|config| {
        prompt(config);
        (config.cluster.shards, config.lake.raw) = (1, ByteSize(0));
    })
    .await;
    let have_all_moved = |state: &ShardState| {
        let events = state.raw_since(0);
        events.first() == events.next
    };
    let move_to_files = async {
        // Events move once a snapshot has them.
        node.save().await;
        while node.node().app().router.local().glance(ShardId(0), have_all_moved) != Some(true) {
            pause().await;
        }
    };
    forget_with_late_events(&node, in_time("files of raw events", move_to_files)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pass_for_late_events_leaves_the_rows_of_events_that_it_does_not_find() {
    let (node, clock) =
        on_forward_clock(|config| config.retention.raw = Keep::For(Period::ZERO)).await;
    assert!(node.post_json("/v1/events/forget", &json!({"users": ["a-2"]})).await.is_ok());
    let ended = until_order(&node, |order| !order.is_running()).await;
    visit(&node, "a", clock.wall_ms() - DAY_MS).await;
    let (router, late) = (&node.node().app().router, Some(LateEvents::Deleting));
    let last = Order { number: 1, ended_ms: None, shards: [].into(), late, ..ended };
    order::begin(router, &Default::default(), &Default::default(), &last).await.expect("begins");
    let ended = until_order(&node, |order| order.number == 1 && !order.is_running()).await;
    assert_eq!(ended.failure, None);
    assert_eq!(funnel(&node, "7d").await.0, VISIT);
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_move_while_a_backup_is_copied() {
    let node = TestNode::start_with(prompt).await;
    let app = node.node().app();
    let rounds = Rounds { router: &app.router, node: "by-hand", began_ms: app.now_ms() };
    record::begin(rounds.router, rounds.node, rounds.began_ms).await.expect("recorded");
    let _uncopied = rounds.first().await.expect("saves");
    visit(&node, "meanwhile", app.now_ms() - DAY_MS).await;
    delivered(&node, VISIT_EVENTS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_expire_in_shards_that_have_no_events() {
    let (node, clock) = on_forward_clock(|_| ()).await;
    let view = |person: u32| json!({"event": "view", "user_id": format!("u{person}")});
    send(&node, &(0..30).map(view).collect::<Vec<_>>()).await;
    delivered(&node, 30.0).await;
    clock.advance(500 * DAY_MS);
    clock.advance_during(MINUTE_MS, node.until(ROWS, |rows| rows == 0.0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_an_import_are_not_trusted_after_a_recovery_has_lost_parcels() {
    let (node, clock) = on_forward_clock(|_| {}).await;
    let (router, now_ms) = (&node.node().app().router, clock.wall_ms());
    visit(&node, "a", now_ms - 5 * DAY_MS).await;
    delivered(&node, VISIT_EVENTS).await;
    let survivor = *router.agreed().state().members.keys().next().expect("a member");
    let (lost, abandoned, ended_keys) = Default::default();
    let recover = MetaCommand::Recover { survivor, lost, abandoned, ended_keys };
    router.decide(recover).await.expect("a new epoch");
    let receipt = async || {
        let (from_ms, to_ms) = (now_ms - 6 * DAY_MS, now_ms - 4 * DAY_MS);
        let path = format!("/v1/funnel?steps=view,signup,buy&window=1h&from={from_ms}&to={to_ms}");
        let answer = node.get(&path).await.body;
        assert_eq!(people(&answer), VISIT, "{answer}");
        (answer["receipt"]["sources"].clone(), answer["receipt"]["complete"].clone())
    };
    assert_eq!(receipt().await, (json!(["rows"]), json!(true)), "no parcel was lost");

    // A shard that has sent a parcel, so that the gap is a recent one.
    let mut source = 0;
    let has_sent = |state: &ShardState| state.counters().events > 0;
    while router.local().glance(ShardId(source), has_sent) != Some(true) {
        source += 1;
    }
    let id = clock.wall_ms() as u64 + 2;
    let piece = Message::Piece { source, id, previous: id - 1, is_removal: false };
    router.tell_about_rows(piece).await.expect("is taken");
    // Earlier logins may be missing, which raw events of the range cannot make up for.
    assert_eq!(receipt().await, (json!(["raw"]), json!(false)));
}
