//! `tallymesh cluster drain | move | rebalance`: moves shards between nodes and shows the progress.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tallymesh_protocol::hash::named_shards;
use tokio::time::Instant;

use super::status::read;
use super::view::{Cluster, Shard, State};
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, confirm, print_json, printable};

const DRAIN: &str = "\
Examples:
  Show what would be moved:
    tallymesh cluster drain n3 --dry-run

  Move all shards off a node before decommissioning it, and wait until they have moved:
    tallymesh cluster drain n3

  Undo the drain:
    tallymesh cluster drain n3 --undo";

const MOVE: &str = "\
Examples:
  Make n2 the leader of shard 4; a replica is created on n2 if needed:
    tallymesh cluster move 4 n2";

const REBALANCE: &str = "\
Examples:
  Show the moves that would balance the cluster; the cluster performs them automatically, one at a \
                        time:
    tallymesh cluster rebalance --dry-run";

#[derive(Debug, clap::Args)]
#[command(after_help = DRAIN)]
pub struct DrainArgs {
    /// Name of the node
    node: String,
    /// Show the planned steps without running them
    #[arg(long)]
    dry_run: bool,
    /// Let a drained node hold shards again
    #[arg(long, conflicts_with = "dry_run")]
    undo: bool,
    /// Do not ask for confirmation if history would be deleted to make room
    #[arg(long, short = 'y', conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    how: How,
}

#[derive(Debug, clap::Args)]
#[command(after_help = MOVE)]
pub struct MoveArgs {
    /// Shard number
    shard: u16,
    /// Name of the new leader
    node: String,
    /// Show the planned step without running it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    how: How,
}

#[derive(Debug, clap::Args)]
#[command(after_help = REBALANCE)]
pub struct RebalanceArgs {
    /// Show the planned steps without running them
    #[arg(long, required = true)]
    dry_run: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct How {
    /// Do not wait for the result
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait, in seconds; after that, the operation continues in the background
    #[arg(long, value_name = "S", default_value_t = 600)]
    wait: u64,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The steps that the cluster takes, or would take.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Plan {
    steps: Vec<Step>,
}

impl Plan {
    /// The nodes that a shard ends up on.
    fn nodes_of<'a>(&'a self, shard: &'a Shard) -> &'a [String] {
        let last = self.steps.iter().rfind(|step| step.shard == shard.shard);
        last.map_or(&shard.desired_replicas, |step| &step.to).as_slice()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Step {
    shard: u16,
    from: Vec<String>,
    to: Vec<String>,
    reason: Option<String>,
}

/// Minimum number of voters in the metadata group. If fewer nodes would be left, a drained node
/// keeps its vote.
const VOTERS_MIN: usize = 3;
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub async fn drain(args: DrainArgs) -> Result<(), CliError> {
    let client = Client::new(&args.how.server)?;
    let body = json!({ "node": args.node, "dry_run": args.dry_run, "undo": args.undo });
    let answer = ask_confirmed(&client, "/v1/cluster/drain", &body, args.yes).await?;
    show_steps(&answer, args.how.output.format)?;
    if args.dry_run || args.undo || args.how.no_wait {
        return Ok(());
    }
    let plan: Plan = serde_json::from_value(answer).unwrap_or_default();
    // This view is newer than the plan, so it has the moves that began too early to be listed.
    let first = cluster(&client).await?;
    let stay = staying(&first, &plan, &args.node);
    let stuck = only_on(&first, &plan, &args.node);
    if !stuck.is_empty() {
        return Err(CliError::Failed(format!(
            "do not stop {}: it has the only copy of {}, and no other node has room. Add a node or \
             disk space, and the drain continues by itself",
            args.node,
            named_shards(&stuck)
        )));
    }
    let all = left_to_drain(&first, &stay, &args.node).max(1);
    let last = wait(&client, &args.how, all, &format!("Draining {}", args.node), |cluster| {
        all.saturating_sub(left_to_drain(cluster, &stay, &args.node))
    })
    .await?;
    eprintln!("{}", advice(&last, stay.len(), &args.node));
    Ok(())
}

/// Counts what a drain still waits for: shards, and the node's vote on the metadata.
fn left_to_drain(cluster: &Cluster, stay: &BTreeSet<u16>, name: &str) -> u64 {
    let is_left = |shard: &&Shard| {
        let holders = shard.replicas.iter().map(|replica| &replica.node);
        let holds = holders.chain(&shard.desired_replicas).any(|node| node == name);
        // If the replicas are unknown, this node may have the only one.
        shard.replicas.is_empty()
            || shard.leader.as_deref() == Some(name)
            || (holds && !stay.contains(&shard.shard))
    };
    // A node without shards also stops being a voter if there are enough other voters. Otherwise
    // the next node failure could cost the majority. The last node of a cluster votes alone.
    let others = cluster.nodes.iter().filter(|node| node.name != name && !node.draining);
    let alive = others.clone().filter(|node| node.state() != State::Silent).count();
    let leaves_one = alive == 1 && others.count() == 1 && cluster.replication == 1;
    let gives_up_vote = stay.is_empty() && (alive >= VOTERS_MIN || leaves_one);
    let votes = cluster.nodes.iter().any(|node| node.name == name && node.votes);
    cluster.shards.iter().filter(is_left).count() as u64 + u64::from(gives_up_vote && votes)
}

/// Says whether a drained node, which keeps `kept` replicas, may be stopped.
fn advice(cluster: &Cluster, kept: usize, name: &str) -> String {
    let state = if kept == 0 {
        format!("{name} has no shards any more.")
    } else {
        format!(
            "{name} leads no shards any more. It keeps {kept} replicas, because no other node can \
             take them: each has them already, or lacks room. If you start one, they move there."
        )
    };
    let needing = cluster.shards_that_need(name);
    if !needing.is_empty() {
        format!("{state} Do not stop it yet: {} would have no majority.", named_shards(&needing))
    } else if cluster.metadata_needs(name) {
        format!(
            "{state} Do not stop it yet: the cluster's metadata would have no majority. If other \
             nodes are down, start or remove them, and run this again."
        )
    } else if kept == 0 {
        format!(
            "{state} You can stop it for good, and then remove it: tallymesh cluster remove {name}"
        )
    } else {
        format!("{state} It can be stopped for a while.")
    }
}

pub async fn move_shard(args: MoveArgs) -> Result<(), CliError> {
    let client = Client::new(&args.how.server)?;
    let body = json!({ "shard": args.shard, "node": args.node, "dry_run": args.dry_run });
    let answer = ask(&client, "/v1/cluster/move", &body).await?;
    show_steps(&answer, args.how.output.format)?;
    if args.dry_run || args.how.no_wait {
        return Ok(());
    }
    let what = format!("Moving shard {}", args.shard);
    let began = Instant::now();
    let over = |cluster: &Cluster| match moved(cluster, args.shard, &args.node) {
        Some(Moved::On(_)) => u64::from(began.elapsed() >= KNOWN_WITHIN),
        here => u64::from(here.is_some()),
    };
    wait(&client, &args.how, 1, &what, over).await?;
    match moved(&cluster(&client).await?, args.shard, &args.node) {
        Some(Moved::On(leader)) => {
            eprintln!(
                "Meanwhile the cluster has made {leader} the leader of shard {}, to balance \
                 itself.",
                args.shard
            )
        }
        _ => eprintln!("{} leads shard {}.", args.node, args.shard),
    }
    Ok(())
}

/// Every connected node learns of a decision within this time.
const KNOWN_WITHIN: Duration = Duration::from_secs(2);

/// The result of a move.
#[derive(Debug, PartialEq, Eq)]
enum Moved {
    Here,
    /// The cluster has since chosen another leader, to balance itself.
    On(String),
}

/// Returns the result of a move, or `None` while it is still in progress.
fn moved(cluster: &Cluster, shard: u16, node: &str) -> Option<Moved> {
    let shard = cluster.shards.iter().find(|of| of.shard == shard)?;
    if shard.leader.as_deref() == Some(node) {
        return Some(Moved::Here);
    }
    shard
        .desired_replicas
        .first()
        .filter(|first| *first != node)
        .map(|first| Moved::On(first.clone()))
}

pub async fn rebalance(args: RebalanceArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let answer = ask(&client, "/v1/cluster/rebalance", &json!({ "dry_run": args.dry_run })).await?;
    show_steps(&answer, args.output.format)
}

pub async fn cluster(client: &Client) -> Result<Cluster, CliError> {
    let answer: Value = client.get_json("/v1/cluster", &[]).await?;
    read(&answer, client)
}

pub async fn ask(client: &Client, path: &str, body: &Value) -> Result<Value, CliError> {
    let response = client.send(client.request(Method::POST, path).json(body)).await?;
    client.json(response).await
}

/// Like [`ask`], but unless `yes` is set, the operator has to confirm a change that costs history.
pub async fn ask_confirmed(
    client: &Client,
    path: &str,
    body: &Value,
    yes: bool,
) -> Result<Value, CliError> {
    if yes || body["dry_run"] == true {
        let answer = ask(client, path, body).await?;
        show_shortened(&answer);
        return Ok(answer);
    }
    let mut dry_run = body.clone();
    dry_run["dry_run"] = json!(true);
    if show_shortened(&ask(client, path, &dry_run).await?) {
        confirm("The oldest data will be deleted for good. To keep it, add a node first.")?;
    }
    ask(client, path, body).await
}

/// Prints what is kept for a shorter time after a change. Returns whether anything is.
pub fn show_shortened(answer: &Value) -> bool {
    let lines = answer["shortened"].as_array().map_or(&[][..], Vec::as_slice);
    for line in lines.iter().filter_map(Value::as_str) {
        eprintln!("Shorter: {}.", printable(line));
    }
    !lines.is_empty()
}

/// Prints the steps of a plan.
pub fn show_steps(answer: &Value, format: Format) -> Result<(), CliError> {
    if format == Format::Json {
        return print_json(answer);
    }
    let plan: Plan = serde_json::from_value(answer.clone()).unwrap_or_default();
    if plan.steps.is_empty() && format == Format::Table {
        eprintln!("Nothing needs to be moved.");
        return Ok(());
    }
    as_table(&plan).print(format)
}

fn as_table(plan: &Plan) -> Table {
    let mut table = Table::new(["shard", "from", "to", "why"]);
    for step in &plan.steps {
        table.row(vec![
            json!(step.shard),
            json!(step.from.join(" ")),
            json!(step.to.join(" ")),
            json!(step.reason),
        ]);
    }
    table
}

/// Shards that a node keeps after all steps, because no other node can take them.
fn staying(cluster: &Cluster, plan: &Plan, name: &str) -> BTreeSet<u16> {
    let stays = |shard: &&Shard| plan.nodes_of(shard).iter().any(|node| node == name);
    cluster.shards.iter().filter(stays).map(|shard| shard.shard).collect()
}

/// Shards that no other node has a copy of after all steps.
fn only_on(cluster: &Cluster, plan: &Plan, name: &str) -> Vec<u16> {
    let alone = cluster.shards.iter().filter(|shard| plan.nodes_of(shard) == [name]);
    alone.map(|shard| shard.shard).collect()
}

/// Polls the cluster until `done` reaches `all`, and returns that view. Retries temporary errors.
async fn wait(
    client: &Client,
    how: &How,
    all: u64,
    what: &str,
    done: impl Fn(&Cluster) -> u64,
) -> Result<Cluster, CliError> {
    let bar = ProgressBar::new(all);
    bar.set_draw_target(if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr_with_hz(10)
    } else {
        ProgressDrawTarget::hidden()
    });
    if let Ok(style) =
        ProgressStyle::with_template("{prefix}  {bar:32.cyan/blue}  {pos}/{len}  {elapsed}")
    {
        bar.set_style(style.progress_chars("━━╌"));
    }
    bar.set_prefix(what.to_owned());
    let began = Instant::now();
    let mut last = None;
    while began.elapsed() < Duration::from_secs(how.wait) {
        match cluster(client).await {
            Ok(cluster) => {
                let position = done(&cluster);
                bar.set_position(position);
                if position >= all {
                    bar.finish_and_clear();
                    return Ok(cluster);
                }
                last = Some(position);
            }
            Err(error) if error.is_retryable() => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    bar.finish_and_clear();
    let position = last.map_or("unknown".to_owned(), |position| position.to_string());
    Err(CliError::Failed(format!(
        "{what}: {position} of {all} done after {} s. The cluster continues in the background: \
         tallymesh cluster status --watch",
        how.wait
    )))
}

#[cfg(test)]
mod tests {
    use super::super::view::Node;
    use super::super::view::tests::fleet;
    use super::*;

    #[test]
    fn a_move_is_over_when_the_node_leads_or_is_to_lead_no_more() {
        let mut cluster = fleet(None, None);
        let leader = cluster.shards[2].leader.clone().expect("a leader");
        assert_eq!(moved(&cluster, 2, &leader), Some(Moved::Here));
        cluster.shards[2].desired_replicas = vec!["n9".to_owned(), leader.clone()];
        assert_eq!(moved(&cluster, 2, "n9"), None, "it is on its way");
        assert_eq!(
            moved(&cluster, 2, "n8"),
            Some(Moved::On("n9".to_owned())),
            "the fleet gave it to another one"
        );
        assert_eq!(moved(&cluster, 99, "n9"), None);
    }

    #[test]
    fn replicas_that_nobody_else_can_take_stay() {
        let mut cluster = fleet(None, None);
        for shard in &mut cluster.shards {
            shard.desired_replicas = ["n1", "n2", "n3"].map(str::to_owned).to_vec();
        }
        let plan = |steps: Value| {
            serde_json::from_value::<Plan>(json!({ "steps": steps, "dry_run": true }))
                .expect("read")
        };
        let leads_only = plan(json!([{
            "shard": 0, "from": ["n1", "n2", "n3"], "to": ["n2", "n1", "n3"], "reason": "drain"
        }]));
        assert_eq!(staying(&cluster, &leads_only, "n1"), BTreeSet::from([0, 1, 2, 3]));
        assert_eq!(
            as_table(&leads_only).to_csv().lines().nth(1),
            Some("0,n1 n2 n3,n2 n1 n3,drain")
        );
        let two = json!([
            { "shard": 0, "from": ["n1", "n2", "n3"], "to": ["n2", "n1", "n3"] },
            { "shard": 0, "from": ["n2", "n1", "n3"], "to": ["n2", "n4", "n3"] },
            { "shard": 1, "from": ["n2", "n1", "n3"], "to": ["n2", "n4", "n3"] },
        ]);
        assert_eq!(staying(&cluster, &plan(two), "n1"), BTreeSet::from([2, 3]));
        // A shard that is moving away already has no step.
        cluster.shards[3].desired_replicas[0] = "n4".to_owned();
        assert_eq!(staying(&cluster, &leads_only, "n1"), BTreeSet::from([0, 1, 2]));
    }

    #[test]
    fn the_only_copy_is_stuck_unless_the_plan_moves_or_copies_it() {
        let mut cluster = fleet(None, None);
        for shard in &mut cluster.shards {
            shard.desired_replicas = vec!["n1".to_owned()];
        }
        let steps = json!([{ "shard": 0, "to": ["n2"] }, { "shard": 1, "to": ["n2", "n1", "n3"] }]);
        let plan: Plan = serde_json::from_value(json!({ "steps": steps })).expect("reads");
        assert_eq!(only_on(&cluster, &plan, "n1"), [2, 3]);
    }

    /// Adds n4, which has no shards, and votes together with n1 and n2.
    fn with_drained_voter(mut cluster: Cluster) -> Cluster {
        cluster.nodes.push(Node { name: "n4".to_owned(), draining: true, ..Node::default() });
        cluster.nodes.iter_mut().for_each(|node| node.votes = node.name != "n3");
        cluster
    }

    #[test]
    fn a_drain_waits_for_shards_that_may_be_on_the_node() {
        let (mut cluster, stay) = (fleet(None, None), BTreeSet::new());
        assert_eq!(left_to_drain(&cluster, &[0, 1, 2, 3].into(), "n1"), 2, "it leads two");
        assert_eq!(left_to_drain(&cluster, &stay, "n4"), 0);
        cluster.shards[0].replicas.clear();
        cluster.shards[1].desired_replicas = vec!["n4".to_owned()];
        assert_eq!(left_to_drain(&cluster, &stay, "n4"), 2);
    }

    #[test]
    fn a_drain_waits_for_the_vote_only_if_live_nodes_can_take_it() {
        for (silent, left) in [(None, 1), (Some("n3"), 0)] {
            let cluster = with_drained_voter(fleet(silent, None));
            assert_eq!(left_to_drain(&cluster, &BTreeSet::new(), "n4"), left);
        }
    }

    #[test]
    fn no_stop_is_recommended_that_would_cost_a_majority() {
        for (silent, kept, name, expected) in [
            (None, 4, "n3", "can be stopped for a while"),
            (None, 0, "n4", "stop it for good"),
            (Some("n2"), 4, "n3", "shards 0-3 would have no majority"),
            (Some("n2"), 0, "n4", "metadata would have no majority"),
        ] {
            let said = advice(&with_drained_voter(fleet(silent, None)), kept, name);
            assert!(said.contains(expected), "{said}");
        }
    }
}
