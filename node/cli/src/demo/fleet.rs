//! `tallymesh demo --nodes N`: runs a cluster of N processes, sends traffic to all of them, and
//! shows their state.

pub(super) mod watch;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Method;
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::incident::Incident;
use super::key_presses::Keys;
use super::nodes::{Nodes, how};
use super::plan::{NodePlan, Plan};
use super::screen::{NodeStatus, Screen, banner};
use super::traffic::{Recipe, backfill, live};
use super::{DemoArgs, HTTP, RETRY_FOR};
use crate::client::sender::Sender;
use crate::client::{CliError, Client, KeyArgs, ServerArgs};
use crate::output::grouped;
use crate::traffic::demo::definitions::definitions;
use crate::{interrupted, unless_interrupted_again};
use watch::{NODES_TO_KILL_ONE, TrafficStats, Watch};

/// Within this time, the nodes must have formed a cluster and elected a leader for every shard.
const READY_TIME_MAX: Duration = Duration::from_secs(90);
const PROBE_EVERY: Duration = Duration::from_millis(200);
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(100);

pub async fn run(args: &DemoArgs) -> Result<(), CliError> {
    let plan = Plan {
        open: args.open,
        ..Plan::make(&args.data_dir(), args.nodes, args.http.as_deref().unwrap_or(HTTP))?
    };
    plan.write(&definitions())?;
    let mut nodes = Nodes::start(plan)?;
    let mut screen = Screen::new();
    let result = tokio::select! {
        result = show(args, &mut nodes, &mut screen) => result,
        stopped = interrupted() => stopped.map_err(
            |e| CliError::Failed(format!("cannot listen for signals: {e}"))
        ),
    };
    screen.clear();
    eprintln!("\nStopping {} nodes: finishing running requests ...", args.nodes);
    let killed = unless_interrupted_again(nodes.stop()).await;
    if !killed.is_empty() {
        eprintln!("{} did not stop in time and had to be killed.", killed.join(", "));
    }
    result?;
    eprintln!(
        "Stopped. No events are lost, and the next demo of {} nodes continues from here.",
        args.nodes
    );
    Ok(())
}

/// The state that all parts of the demo share.
pub struct Fleet {
    pub names: Vec<String>,
    clients: Arc<[Client]>,
    /// The result of the last probe of each node.
    ready: Arc<Mutex<Vec<bool>>>,
    /// Nodes that have been ready since their process started.
    was_ready: RefCell<Vec<bool>>,
    /// One task for each node; dropping this ends them.
    _probes: JoinSet<()>,
}

impl Fleet {
    fn of(plan: &Plan, key: &KeyArgs) -> Result<Self, CliError> {
        let at = |node: &NodePlan| {
            ServerArgs::with(super::reachable(&format!("http://{}", node.http)), key.clone())
        };
        let clients: Arc<[Client]> = plan
            .nodes
            .iter()
            .map(|node| Client::new(&at(node)))
            .collect::<Result<Vec<_>, _>>()?
            .into();
        let ready = Arc::new(Mutex::new(vec![false; clients.len()]));
        let was_ready = RefCell::new(vec![false; clients.len()]);
        let mut probes = JoinSet::new();
        for (at, client) in clients.iter().cloned().enumerate() {
            probes.spawn(probe(client, at, ready.clone()));
        }
        Ok(Self {
            names: plan.nodes.iter().map(|node| node.name.clone()).collect(),
            clients,
            ready,
            was_ready,
            _probes: probes,
        })
    }

    pub fn statuses(&self, nodes: &Nodes) -> Vec<NodeStatus> {
        let (ready, mut was_ready) = (self.ready.lock(), self.was_ready.borrow_mut());
        let pids = nodes.pids();
        let status = |at: usize| match (ready[at], pids[at]) {
            // A node that answers is ready, even if it was restarted by hand rather than by the
            // demo.
            (true, _) => NodeStatus::Ready,
            (false, None) => NodeStatus::Down,
            (false, Some(_)) if was_ready[at] => NodeStatus::NotReady,
            (false, Some(_)) => NodeStatus::Starting,
        };
        let statuses: Vec<NodeStatus> = (0..ready.len()).map(status).collect();
        for (was_ready, is_ready) in was_ready.iter_mut().zip(ready.iter()) {
            *was_ready |= *is_ready;
        }
        statuses
    }

    /// Returns clients for all running nodes except the one at index `at`. A busy node that merely
    /// missed a probe counts as running: it can still take over.
    pub fn others(&self, at: usize, nodes: &Nodes) -> Vec<Client> {
        let statuses = self.statuses(nodes);
        let there = |other: &usize| *other != at && statuses[*other] != NodeStatus::Down;
        (0..statuses.len()).filter(there).map(|other| self.clients[other].clone()).collect()
    }

    /// Forgets the state of a node whose process ended or was restarted.
    pub fn reset(&self, at: usize) {
        self.ready.lock()[at] = false;
        self.was_ready.borrow_mut()[at] = false;
    }
}

async fn probe(client: Client, at: usize, ready: Arc<Mutex<Vec<bool>>>) {
    let mut ticks = tokio::time::interval(PROBE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let request = client.request(Method::GET, "/ready").timeout(PROBE_TIME_MAX);
        let is_ready = client.send(request).await.is_ok();
        ready.lock()[at] = is_ready;
    }
}

async fn show(args: &DemoArgs, nodes: &mut Nodes, screen: &mut Screen) -> Result<(), CliError> {
    let fleet = Fleet::of(nodes.plan(), &args.key)?;
    until_ready(&fleet, nodes, screen).await?;
    screen.clear();
    let sender = Sender::for_nodes(fleet.clients.clone(), RETRY_FOR).quiet();
    let now_ms = SystemClock::new().wall_ms();
    let mut incident = Incident::of(&nodes.plan().dir, now_ms)?;
    let recipe = Recipe { rate: args.rate, mails_lost_from_ms: incident.mails_lost_from_ms() };
    let (totals, took) = backfill(&sender, recipe, now_ms).await?;
    incident.watch(&fleet.clients[0]).await;
    let number = |n: u64| grouped(&n.to_string());
    let filled = format!(
        "the last 24 h, {} events in {:.1} s ({} new, {} duplicates)",
        number(totals.sent),
        took.as_secs_f64(),
        number(totals.accepted),
        number(totals.duplicates)
    );
    let keys = (args.nodes >= NODES_TO_KILL_ONE).then(Keys::listen).flatten();
    eprintln!(
        "{}",
        banner(screen.paint, nodes, &filled, args.rate, keys.is_some(), |url| incident
            .hint(url, now_ms))
    );

    *screen = Screen::new();
    let (stats, warnings) = (RefCell::new(TrafficStats::default()), RefCell::new(Vec::new()));
    let sending = live(
        &sender,
        recipe,
        now_ms,
        |sent| stats.borrow_mut().note(sent),
        |warning| warnings.borrow_mut().push(warning.to_owned()),
    );
    let watch = Watch { fleet: &fleet, nodes, screen, keys, recipe, restart: args.restart };
    tokio::select! {
        ended = sending => ended,
        ended = watch.run(&stats, &warnings) => ended,
    }
}

async fn until_ready(fleet: &Fleet, nodes: &mut Nodes, screen: &Screen) -> Result<(), CliError> {
    let began = Instant::now();
    loop {
        let statuses = fleet.statuses(nodes);
        screen.starting(&fleet.names, &statuses);
        if let Some((at, _, status)) = nodes.ended().first() {
            let (node, log) = (&nodes.plan().nodes[*at], nodes.log_end(*at));
            return Err(CliError::Failed(format!(
                "{} {}. The last lines of {}:\n{log}",
                node.name,
                how(*status),
                node.log.display()
            )));
        }
        if statuses.iter().all(|status| *status == NodeStatus::Ready) {
            return Ok(());
        }
        if began.elapsed() > READY_TIME_MAX {
            let late = statuses.iter().position(|status| *status != NodeStatus::Ready).unwrap_or(0);
            let node = &nodes.plan().nodes[late];
            return Err(CliError::Failed(format!(
                "{} is not ready after {} s. The last lines of {}:\n{}",
                node.name,
                READY_TIME_MAX.as_secs(),
                node.log.display(),
                nodes.log_end(late)
            )));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
