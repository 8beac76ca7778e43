//! The actors that run beside the shards for as long as the node does.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use tallymesh_supervision::Context;

use crate::audit::Auditor;
use crate::ingest::dead_letters;
use crate::lake::History;
use crate::replay::worker::Replays;
use crate::{App, AppState, alerts, panel_metrics};

/// Names of actors in the supervision tree. Operators see them in `tallymesh cluster actors`.
const ALERT_MESSAGES: &str = "alert-messages";
const ALERTS: &str = "alerts";
const AUDIT: &str = "audit";
const BACKUPS: &str = "backups";
const CLICKHOUSE: &str = "clickhouse";
const CLICKHOUSE_EVENTS: &str = "clickhouse-events";
const DEAD_LETTERS: &str = "dead-letters";
const HISTORY: &str = "history";
const KEYS: &str = "keys";
const LIVE_QUERIES: &str = "live-queries";
const REPLAYS: &str = "replays";
const SHOWN: &str = "shown";
const SQL: &str = "sql";
const TABLES: &str = "tables";

/// The actors that need the shards, in the order in which they stop. The others end with the tree.
const STOPPED_BEFORE_SHARDS: [&str; 12] = [
    SQL,
    BACKUPS,
    SHOWN,
    ALERTS,
    ALERT_MESSAGES,
    LIVE_QUERIES,
    AUDIT,
    CLICKHOUSE,
    CLICKHOUSE_EVENTS,
    REPLAYS,
    TABLES,
    HISTORY,
];

/// Starts all actors. `keep_live` is the one that updates live queries; it lives in `node/api`.
pub fn start(
    app: &AppState,
    history: &Arc<History>,
    keep_live: fn(AppState, Context) -> BoxFuture<'static, ()>,
) {
    let tree = app.router.supervisor();
    let letters = app.dead_letters.clone();
    tree.spawn(DEAD_LETTERS, move |context| dead_letters::write(letters.clone(), context));
    let keyring = app.auth.keyring.clone();
    tree.spawn(KEYS, move |context| keyring.clone().follow(context));
    let live = app.clone();
    tree.spawn(LIVE_QUERIES, move |context| keep_live(live.clone(), context));
    let sending = app.clone();
    tree.spawn(ALERT_MESSAGES, move |context| alerts::outbox::run(sending.clone(), context));
    let judging = app.clone();
    tree.spawn(ALERTS, move |context| alerts::judge::run(judging.clone(), context));
    let shown = app.clone();
    tree.spawn(SHOWN, move |context| panel_metrics::run(shown.clone(), context));
    if let Some(export) = app.clickhouse.clone() {
        if app.config.clickhouse.events {
            let export = export.clone();
            tree.spawn(CLICKHOUSE_EVENTS, move |context| export.clone().send_events(context));
        }
        tree.spawn(CLICKHOUSE, move |context| export.clone().run(context));
    }
    let auditor = Arc::new(Auditor {
        router: app.router.clone(),
        clickhouse: app.clickhouse.clone(),
        history: history.clone(),
        tables: app.tables.clone(),
        disk: app.machine.disk.clone(),
        data_dir: PathBuf::from(&app.config.node.data_dir),
        node: app.config.node.name.clone(),
        every: app.config.audit.every.duration(),
    });
    tree.spawn(AUDIT, move |context| auditor.clone().run(context));
    let backups = app.backups.clone();
    tree.spawn(BACKUPS, move |context| backups.clone().run(context));
    let tables = app.tables.clone();
    tree.spawn(TABLES, move |context| tables.clone().run(context));
    let sql = app.sql.clone();
    tree.spawn(SQL, move |context| sql.clone().run(context));
    let replays =
        Replays::new(app.router.clone(), history.clone(), app.backups.clone(), app.ids.clone());
    tree.spawn(REPLAYS, move |context| replays.clone().run(context));
    let (history, router) = (history.clone(), app.router.clone());
    tree.spawn(HISTORY, move |context| history.clone().run(router.clone(), context));
}

/// Ends all queries. Alerts stop first, or they would record that their rules cannot be judged.
pub async fn end_queries(app: &App) {
    app.router.supervisor().stop_actor(ALERTS).await;
    app.router.queries().shutdown().await;
}

/// Stops the actors that need the shards, one after the other.
pub async fn stop(app: &App) {
    app.tables.history().repair_jobs().abandon_all();
    for actor in STOPPED_BEFORE_SHARDS {
        app.router.supervisor().stop_actor(actor).await;
    }
    if let Some(export) = &app.clickhouse {
        export.save_last_deletions().await;
    }
}
