//! Starts and stops a node. Dependencies start first: the disk, then the shards, then the ports.
//! Stopping happens in the reverse order.

pub mod logs;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::StartError;
use tallymesh_node_services::background;
use tallymesh_node_services::node::machine::node_options;
use tallymesh_storage::dead_letters::{DeadLetterLimits, DeadLetters};
use tallymesh_storage::dir_lock::DirLock;
use tallymesh_supervision::Context;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::clickhouse::Export;
use crate::config::{Config, ConfigError, Sources};
use crate::http::{
    App, COME_BACK_TIME, ClientTls, Port, keep_live, refuse_while_waiting, serve_http,
};
use crate::kafka;
use crate::lake::History;
use crate::lake::current::Current;
use crate::lake::tables::Tables;
use crate::postgres;
use crate::replay::uncounted;

pub use tallymesh_node_services::node::machine::Machine;

/// Name of an actor in the supervision tree. The others are in [`background`].
const DISK_SPACE: &str = "disk-space";
/// The last part of `node.drain_timeout`, in which the queries that were ended get their answers.
const LAST_ANSWERS_TIME: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum BootError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(
        "cannot listen on {addr}: {source}; is another node running? choose another address with \
         --http"
    )]
    Listen { addr: String, source: std::io::Error },
    #[error(
        "cannot listen for Kafka producers on {addr}: {source}; choose another kafka.addr, or \
         leave it out"
    )]
    ListenForKafka { addr: String, source: std::io::Error },
    #[error(
        "cannot listen for PostgreSQL clients on {addr}: {source}; choose another sql.postgres, \
         or leave it out"
    )]
    ListenForPostgres { addr: String, source: std::io::Error },
    #[error("{0}")]
    Unguarded(String),
}

/// Loads the configuration and checks that this build supports it.
///
/// # Errors
/// See [`ConfigError`].
pub fn configured(sources: &Sources) -> Result<Config, ConfigError> {
    let config = Config::load(sources)?;
    if cfg!(feature = "lake") || config.lake.url.is_empty() {
        return Ok(config);
    }
    let problem = "needs a build with the feature `lake`, which releases have and `make demo` \
                   does not. Without this setting, files stay beside the shards";
    Err(ConfigError::Invalid { key: "lake.url", problem: problem.to_owned() })
}

/// A node that serves requests.
pub struct RunningNode {
    app: Arc<App>,
    server: Port,
    kafka: Option<Port>,
    postgres: Option<Port>,
}

impl RunningNode {
    /// Recovers the data directory and opens the ports. Once this returns, the node accepts writes.
    ///
    /// # Errors
    /// See [`BootError`].
    pub async fn start(config: Config, machine: Machine) -> Result<Self, BootError> {
        // Bind the ports first, so that nothing has been changed yet if one is in use.
        let listener = TcpListener::bind(&config.http.addr)
            .await
            .map_err(|source| BootError::Listen { addr: config.http.addr.clone(), source })?;
        let address = config.http.addr.clone();
        let for_kafka = listen_for_kafka(&config).await?;
        let for_postgres = listen_for_postgres(&config).await?;
        let tls = ClientTls::load(&config.http).map_err(|e| ConfigError::Invalid {
            key: "http.tls_cert",
            problem: format!("cannot be used: {e}"),
        })?;
        let admin_key = config.auth.key()?;
        let data_dir = PathBuf::from(&config.node.data_dir);
        // This also locks the data directory, so the dead-letter store in it is opened later.
        let options = node_options(&config, &machine);
        let bound = [Some(&listener), for_kafka.as_ref(), for_postgres.as_ref()]
            .map(|listener| listener?.local_addr().ok());
        let objection = |has_keys| {
            bound.iter().flatten().find_map(|bound| config.auth.objection(*bound, has_keys))
        };
        let comes_back = ShardRouter::is_member(&*options.disk, &data_dir);
        if !comes_back && !DirLock::has_been_in(&data_dir) {
            crate::config::data_dir::check_new(&config)?;
            config.retention.check_new_raw()?;
        }
        let may_have_keys = comes_back || !config.cluster.join.is_empty();
        // Checked before any file is created, while the operator can still change everything.
        if let Some(why) = objection(may_have_keys) {
            return Err(BootError::Unguarded(why));
        }
        let router = match config.cluster_options()? {
            None => ShardRouter::start(options).await?,
            Some(fleet) => {
                let (waiting, why) = watch::channel(String::new());
                let patience = if comes_back { COME_BACK_TIME } else { Duration::ZERO };
                let starting = ShardRouter::start_cluster(options, fleet, &waiting);
                tokio::select! {
                    biased;
                    router = starting => router?,
                    never = refuse_while_waiting(&listener, tls.as_ref(), patience, why) => match never {},
                }
            }
        };
        if let Some(why) = objection(!router.agreed().state().keys.is_empty()) {
            router.shutdown().await;
            return Err(BootError::Unguarded(why));
        }
        crate::clickhouse::fleet::announce(&router, &config.clickhouse);
        let history = History::open(&config, &router).map_err(|why| ConfigError::Invalid {
            key: "lake.url",
            problem: format!("cannot be used: {why}"),
        })?;
        // The configuration may have added metrics.
        uncounted::survey_briefly(&router).await;
        let dead_letters = open_dead_letters(&config, data_dir.join("dead-letters")).await?;
        let clickhouse = Export::new(&config.clickhouse, router.clone(), history.clone())?;
        let tables = Tables::new(history.clone(), router.clone(), &data_dir, config.lake_tables()?);
        let current = Current::new(history.clone(), router.clone(), &data_dir);
        let app = App::new(
            config,
            machine,
            router,
            dead_letters,
            clickhouse,
            (tables, current),
            &admin_key,
        )
        .map_err(|e| {
            StartError::Invalid(format!("the operating system provides no random numbers: {e}"))
        })?;
        app.space.measure();
        let kafka =
            for_kafka.map(|listener| kafka::serve(listener, tls.clone(), app.clone())).transpose();
        let kafka = kafka.map_err(|source| BootError::ListenForKafka {
            addr: app.config.kafka.addr.clone(),
            source,
        })?;
        let postgres = for_postgres
            .map(|listener| postgres::serve(listener, tls.clone(), app.clone()))
            .transpose();
        let postgres = postgres.map_err(|source| BootError::ListenForPostgres {
            addr: app.config.sql.postgres.clone(),
            source,
        })?;
        let server = serve_http(listener, tls.clone(), app.clone())
            .map_err(|source| BootError::Listen { addr: address, source })?;
        let space = app.clone();
        app.router
            .supervisor()
            .spawn(DISK_SPACE, move |context| look_after(space.clone(), tls.clone(), context));
        background::start(&app, &history, keep_live);
        tracing::info!(
            url = %format!("{}://{}", app.config.http.scheme(), server.address()),
            node = app.config.node.name,
            data_dir = %data_dir.display(),
            "ready"
        );
        if let Some(port) = &kafka {
            tracing::info!(address = %port.address(), "listening for Kafka producers");
        }
        if let Some(port) = &postgres {
            tracing::info!(address = %port.address(), "listening for PostgreSQL clients");
        }
        let warnings = app.config.warnings().into_iter().map(|warning| warning.0);
        for warning in warnings.chain(app.config.drift(&app.router.agreed())) {
            tracing::warn!("configuration: {warning}");
        }
        Ok(Self { app, server, kafka, postgres })
    }

    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// The address of the Kafka port, if there is one.
    pub fn kafka_address(&self) -> Option<SocketAddr> {
        self.kafka.as_ref().map(Port::address)
    }

    /// The address of the PostgreSQL port, if there is one.
    pub fn postgres_address(&self) -> Option<SocketAddr> {
        self.postgres.as_ref().map(Port::address)
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.app.config.http.scheme(), self.address())
    }

    pub fn app(&self) -> &Arc<App> {
        &self.app
    }

    /// Finishes running requests and stops. When this returns, everything acknowledged is on disk
    /// and the data directory is unlocked.
    pub async fn shutdown(self) {
        let app = self.app;
        tracing::info!("shutting down");
        app.life.drain();
        // Leadership is transferred first, so that other nodes accept writes while this one still
        // answers.
        app.router.leave().await;
        // Load balancers notice that `/ready` has changed before the port closes.
        tokio::time::sleep(app.config.shutdown_grace()).await;
        let drain_timeout = app.config.node.drain_timeout.duration();
        let kafka = async {
            if let Some(port) = self.kafka {
                port.shutdown(drain_timeout).await;
            }
        };
        let postgres = async {
            if let Some(port) = self.postgres {
                port.shutdown(drain_timeout).await;
            }
        };
        // Queries end a little sooner than their connections, so that clients learn why.
        let end_queries = async {
            tokio::time::sleep(drain_timeout - LAST_ANSWERS_TIME.min(drain_timeout / 4)).await;
            background::end_queries(&app).await;
            std::future::pending().await
        };
        tokio::select! {
            _ = join3(self.server.shutdown(drain_timeout), kafka, postgres) => {}
            () = end_queries => {}
        }
        background::stop(&app).await;
        app.router.shutdown().await;
        let dead_letters = app.dead_letters.clone();
        // A panic has been logged already, and there is nothing left to do about it here.
        let _ = tokio::task::spawn_blocking(move || dead_letters.close()).await;
        tracing::info!("stopped");
    }
}

async fn listen_for_kafka(config: &Config) -> Result<Option<TcpListener>, BootError> {
    let addr = &config.kafka.addr;
    if addr.is_empty() {
        return Ok(None);
    }
    let bound = TcpListener::bind(addr).await;
    bound.map(Some).map_err(|source| BootError::ListenForKafka { addr: addr.clone(), source })
}

async fn listen_for_postgres(config: &Config) -> Result<Option<TcpListener>, BootError> {
    let addr = &config.sql.postgres;
    if addr.is_empty() {
        return Ok(None);
    }
    let bound = TcpListener::bind(addr).await;
    bound.map(Some).map_err(|source| BootError::ListenForPostgres { addr: addr.clone(), source })
}

async fn look_after(app: Arc<App>, tls: Option<Arc<ClientTls>>, mut context: Context) {
    let every = app.config.disk.check_interval.duration();
    let mut was_full = false;
    loop {
        app.space.measure();
        let is_full = app.space.is_read_only();
        if std::mem::replace(&mut was_full, is_full) && !is_full {
            match app.router.local().log_works() {
                Ok(()) => tracing::info!("disk space is sufficient again: writes are accepted"),
                // The log reports by itself when it continues.
                Err(_) if app.router.local().log().obstacle().is_some() => {}
                // Some file systems report a full disk only when a sync fails, which is final.
                Err(why) => tracing::error!(
                    error = %why,
                    "disk space is sufficient again, but the log cannot be written"
                ),
            }
        }
        app.router.services().say_read_only(app.space.is_read_only());
        app.clients.forget_idle();
        if let Some(visitors) = &app.visitors {
            visitors.log_new_finding();
            if visitors.places_changed() {
                let visitors = visitors.clone();
                // A panic has been logged already; the next changed file is tried again.
                let _ = tokio::task::spawn_blocking(move || visitors.reload_places()).await;
            }
        }
        if let Some(tls) = &tls {
            tls.maintain(app.now_ms());
            *app.metrics.certificate_ends_s.lock() = tls.ends_s();
        }
        if !context.pause(every).await {
            return;
        }
    }
}

async fn open_dead_letters(config: &Config, dir: PathBuf) -> Result<DeadLetters, BootError> {
    let limits = DeadLetterLimits {
        bytes_max: config.dead_letters.bytes_max.0,
        count_max: config.dead_letters.count_max,
    };
    let opened = tokio::task::spawn_blocking(move || DeadLetters::open(&dir, limits)).await;
    match opened {
        Ok(opened) => Ok(opened.map_err(StartError::from)?),
        Err(e) => Err(StartError::Invalid(format!("opening the dead-letter store: {e}")).into()),
    }
}
