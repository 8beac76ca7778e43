//! Builds the services of a node from its configuration and its shards.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_actors::tail::TailHub;
use tallymesh_storage::dead_letters::DeadLetters;

use crate::backup::Backups;
use crate::clickhouse::Export;
use crate::config::Config;
use crate::config::open_files::ConnectionLimits;
use crate::ingest::space::SpaceGate;
use crate::ingest::visitors::Visitors;
use crate::ingest::{Ingest, SharedServices, schemas};
use crate::lake::current::Current;
use crate::lake::tables::Tables;
use crate::node::ids::IdGenerator;
use crate::node::life::Life;
use crate::node::machine::Machine;
use crate::node::metrics::Metrics;
use crate::query::QueryService;
use crate::query::live::{LiveHub, LiveLimits};
use crate::query::named::library::QueryLibrary;
use crate::query::sql::Sql;
use crate::request::caller::authenticator::Authenticator;
use crate::request::caller::keyring::Keyring;
use crate::request::caller::quota::{Gates, Quotas};
use crate::request::clients::Clients;

/// All services of a node, as HTTP handlers and alerts use them. Shared as `Arc<App>`, which is
/// also axum's state.
pub struct App {
    pub config: Config,
    pub connection_limits: ConnectionLimits,
    pub machine: Machine,
    pub router: ShardRouter,
    pub life: Life,
    pub metrics: Arc<Metrics>,
    pub space: Arc<SpaceGate>,
    pub dead_letters: DeadLetters,
    pub tail: TailHub,
    pub live: Arc<LiveHub>,
    pub ids: Arc<IdGenerator>,
    pub schemas: Arc<schemas::SchemaMonitor>,
    pub ingest: Ingest,
    pub queries: QueryService,
    pub clients: Arc<Clients>,
    /// Country and device of visitors; `None` unless configured.
    pub visitors: Option<Arc<Visitors>>,
    pub auth: Authenticator,
    pub quotas: Arc<Quotas>,
    /// The export to ClickHouse; `None` unless configured.
    pub clickhouse: Option<Arc<Export>>,
    /// Tables in an open format, which other programs read.
    pub tables: Arc<Tables>,
    pub backups: Arc<Backups>,
    pub sql: Arc<Sql>,
    /// SQL queries that have a name.
    pub named: QueryLibrary,
}

pub type AppState = Arc<App>;

impl App {
    /// Builds all services of the node. `admin_key` is the configured key itself, already read from
    /// its setting or file.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn new(
        config: Config,
        machine: Machine,
        router: ShardRouter,
        dead_letters: DeadLetters,
        clickhouse: Option<Arc<Export>>,
        (tables, current): (Arc<Tables>, Arc<Current>),
        admin_key: &str,
    ) -> Result<AppState, rand::rngs::SysError> {
        let thresholds = config.disk.thresholds();
        // The cluster's agreed clock replaces this machine's, because all nodes must validate
        // events and resolve relative time ranges in the same way.
        let machine = Machine { clock: router.clock(), ..machine };
        let ids = Arc::new(IdGenerator::new()?);
        let services = SharedServices {
            dead_letters,
            tail: TailHub::new(config.tail.buffer_events, config.tail.subscribers_max),
            metrics: Arc::new(Metrics::default()),
            space: Arc::new(SpaceGate::new(
                machine.disk.clone(),
                PathBuf::from(&config.node.data_dir),
                router.local().log().clone(),
                thresholds,
            )),
            ids,
            schemas: Arc::new(schemas::SchemaMonitor::new(
                machine.clock.clone(),
                config.ingest.samples_bytes_max.as_usize(),
            )),
        };
        let clients = Arc::new(Clients::new(&config.clients, machine.clock.clone()));
        let visitors = Visitors::new(&config.visitors, machine.clock.clone());
        let keyring = Arc::new(Keyring::new(
            router.clone(),
            machine.clock.clone(),
            admin_key,
            &config.auth.own_key.0,
        ));
        let auth = Authenticator::new(
            keyring,
            clients.clone(),
            config.auth.open,
            &config.http.cors_origins,
        );
        let quotas = Arc::new(Quotas::new(router.clone(), machine.clock.clone()));
        let gates = Gates { clients: clients.clone(), quotas: quotas.clone() };
        let ingest = Ingest::new(
            &config,
            machine.clock.clone(),
            router.clone(),
            gates.clone(),
            services.clone(),
        );
        let SharedServices { dead_letters, tail, metrics, space, ids, schemas } = services;
        router.services().serve_dead_letters(dead_letters.clone());
        let queries = QueryService::new(
            &config,
            machine.clock.clone(),
            router.clone(),
            gates,
            metrics.clone(),
            ids.clone(),
        );
        let live = LiveLimits {
            interval: config.live.interval.duration(),
            watchers_max: config.live.subscribers_max,
            topics_max: config.live.queries_max,
            memory_bytes_max: config.live.memory.as_usize(),
        };
        let sql = Sql::new(&config, router.clone(), current, queries.clone());
        let named = QueryLibrary::new(&config.query.named_dir, router.clone());
        // The lower half of an id also starts at a random value, so it distinguishes runs of the
        // node.
        let live = Arc::new(LiveHub::new(live, ids.next() as u64, router.queries().clone()));
        let backups = Arc::new(Backups::new(&config, router.clone(), tables.history().clone()));
        Ok(Arc::new(Self {
            connection_limits: ConnectionLimits::of(&config),
            config,
            machine,
            router,
            life: Life::default(),
            metrics,
            space,
            dead_letters,
            tail,
            live,
            ids,
            schemas,
            ingest,
            queries,
            clients,
            visitors,
            auth,
            quotas,
            clickhouse,
            tables,
            backups,
            sql,
            named,
        }))
    }

    /// Name of this node in the cluster.
    pub fn node_name(&self) -> String {
        self.router
            .cluster()
            .map_or_else(|| self.config.node.name.clone(), |cluster| cluster.name_of(cluster.me()))
    }

    /// Wall clock, UTC milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.machine.clock.wall_ms()
    }

    /// Returns the monotonic time, measured from an arbitrary point in this process.
    pub fn monotonic(&self) -> Duration {
        self.machine.clock.monotonic()
    }
}
