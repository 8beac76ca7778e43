//! `tallymesh cluster drain | move | rebalance`: moves shards between nodes and shows the progress.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::status::read;
use super::view::Cluster;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json};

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
    let before = cluster(&client).await?;
    let body = json!({ "node": args.node, "dry_run": args.dry_run, "undo": args.undo });
    let answer = ask(&client, "/v1/cluster/drain", &body).await?;
    show_steps(&answer, args.how.output.format)?;
    if args.dry_run || args.undo || args.how.no_wait {
        return Ok(());
    }
    let plan: Plan = serde_json::from_value(answer).unwrap_or_default();
    let stay = staying(&before, &plan, &args.node);
    // A node without shards also stops being a voter if there are enough other voters. Otherwise
    // the next node failure could cost the majority. The last node of a cluster votes alone.
    let others =
        before.nodes.iter().filter(|node| node.name != args.node && !node.draining).count();
    let gives_up_vote =
        stay == 0 && (others >= VOTERS_MIN || others == 1 && before.replication == 1);
    let left = |cluster: &Cluster| {
        let node = cluster.nodes.iter().find(|node| node.name == args.node);
        node.map_or(0, |node| {
            cluster.leads(node)
                + cluster.held(node).saturating_sub(stay)
                + u64::from(gives_up_vote && node.votes)
        })
    };
    let all = left(&before);
    wait(&client, &args.how, all, &format!("Draining {}", args.node), |cluster| {
        all.saturating_sub(left(cluster))
    })
    .await?;
    if stay == 0 {
        eprintln!(
            "{0} has no shards any more. You can stop it for good, and then remove it: tallymesh \
             cluster remove {0}",
            args.node
        );
    } else {
        eprintln!(
            "{} leads no shards any more, and can be stopped for a while. It keeps {stay} \
             replicas, because no other node can take them. If you start one, they move there.",
            args.node
        );
    }
    Ok(())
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

/// Replicas that a node keeps after all steps, because no other node can take them.
fn staying(cluster: &Cluster, plan: &Plan, name: &str) -> u64 {
    let held =
        cluster.nodes.iter().find(|node| node.name == name).map_or(0, |node| cluster.held(node));
    // The last step for a shard lists the nodes that it ends up on.
    let last: BTreeMap<u16, bool> = plan
        .steps
        .iter()
        .map(|step| (step.shard, step.to.iter().any(|node| node == name)))
        .collect();
    held.saturating_sub(last.values().filter(|stays| !**stays).count() as u64)
}

/// Polls the cluster until `done` reaches `all`. Temporary errors are retried.
async fn wait(
    client: &Client,
    how: &How,
    all: u64,
    what: &str,
    done: impl Fn(&Cluster) -> u64,
) -> Result<(), CliError> {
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
                    return Ok(());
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
        let cluster = fleet(None, None);
        let plan = |steps: Value| {
            serde_json::from_value::<Plan>(json!({ "steps": steps, "dry_run": true }))
                .expect("read")
        };
        let leads_only = plan(json!([{
            "shard": 0, "from": ["n1", "n2", "n3"], "to": ["n2", "n1", "n3"], "reason": "drain"
        }]));
        assert_eq!(staying(&cluster, &leads_only, "n1"), 4);
        assert_eq!(
            as_table(&leads_only).to_csv().lines().nth(1),
            Some("0,n1 n2 n3,n2 n1 n3,drain")
        );
        let two = json!([
            { "shard": 0, "from": ["n1", "n2", "n3"], "to": ["n2", "n1", "n3"] },
            { "shard": 0, "from": ["n2", "n1", "n3"], "to": ["n2", "n4", "n3"] },
            { "shard": 1, "from": ["n2", "n1", "n3"], "to": ["n2", "n4", "n3"] },
        ]);
        assert_eq!(staying(&cluster, &plan(two), "n1"), 2);
    }
}
