//! `tallymesh cluster remove | recover`: commands for nodes that are permanently lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tallymesh_protocol::hash::named_shards;
use tokio::time::Instant;

use super::moves::{ask, ask_confirmed, cluster, show_steps};
use super::view::{Health, ranges};
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, print_json, prompt};

const REMOVE: &str = "\
Removes a drained or permanently lost node and re-creates its replicas on other nodes. The command \
                       is refused if events would be lost. Afterwards, a new node can reuse the \
                       name, but not the old data directory.

If history does not fit on the remaining nodes, its oldest part is deleted, so you are asked first.

Examples:
  Remove a node that will not come back:
    tallymesh cluster remove n3

  Scale the cluster down; drain waits until the node is empty:
    tallymesh cluster drain n5
    tallymesh cluster remove n5

  Show what would be copied or deleted, and whether the removal would be refused:
    tallymesh cluster remove n3 --dry-run";

const RECOVER: &str = "\
Use this as a last resort when a majority of replicas is permanently lost, for example two of \
                       three nodes. If you can bring one of the lost nodes back with its disk, do \
                       that instead, so that no data is lost.

  1. Pick the node with the most data. If it is not running, start it as usual (it does not need \
                       the others to start). On that node, run:
       tallymesh cluster recover --dry-run
     This lists the recoverable shards, their event counts, and how many events are known to be \
                       missing. Requests to forget people and to revoke keys that the node has \
                       missed are read from `backup.url`, and will be repeated.
  2. Make sure that the lost nodes cannot come back with their old data: shut them down or wipe \
                       their data directories.
  3. tallymesh cluster recover
     The node continues with its own replicas and accepts writes again. The command says which \
                       events clients should send again, and by when.
  4. If the command reports that other nodes hold the last replica of some shards, repeat these \
                       steps on those nodes.
  5. Start new nodes with empty directories and --join. With three nodes, each shard has three \
                       replicas again.

Without replication, losing a node also loses its shards. Use --give-up to re-create them as empty \
                       shards.";

#[derive(Debug, clap::Args)]
#[command(after_help = REMOVE)]
pub struct RemoveArgs {
    /// Name of the node
    node: String,
    /// Show the planned steps without running them
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation if history would be deleted to make room
    #[arg(long, short = 'y', conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = RECOVER)]
pub struct RecoverArgs {
    /// Show what would be recovered and what is missing, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    /// Re-create shards that have no surviving replica as empty shards, and continue without
    /// replicas that have stopped
    #[arg(long)]
    give_up: bool,
    #[command(flatten)]
    exceptions: ExceptionArgs,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The requests on record beside the backups that a recovery does not repeat.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ExceptionArgs {
    /// Bring back people whose requests to be forgotten this node lacks. By default, those on
    /// record beside the backups are repeated
    #[arg(long)]
    pub with_forgotten_people: bool,
    /// Accept API keys again that are on record there as revoked or rotated. With both options, the
    /// place of the backups is not read
    #[arg(long)]
    pub with_revoked_keys: bool,
}

impl ExceptionArgs {
    /// Adds those that are set to a request. Older nodes would refuse the others, too.
    fn add_to(self, mut body: Value) -> Value {
        let all = [
            ("with_forgotten_people", self.with_forgotten_people),
            ("with_revoked_keys", self.with_revoked_keys),
        ];
        all.into_iter()
            .filter(|(_, is_set)| *is_set)
            .for_each(|(name, _)| body[name] = json!(true));
        body
    }
}

const BEFORE_RESENDING: &str = "If you use profiles, load them again first. `tallymesh consume` \
                                resends nothing until you set its group's offsets back.";

/// Recovered shards elect a leader within this time.
const LED_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub async fn remove(args: RemoveArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let body = json!({ "node": args.node, "dry_run": args.dry_run });
    let answer = ask_confirmed(&client, "/v1/cluster/remove", &body, args.yes).await?;
    show_steps(&answer, args.output.format)?;
    if !args.dry_run && args.output.format == Format::Table {
        eprintln!(
            "{} is no longer part of the cluster. If it is still running, stop it. To let it join \
             again, start it with an empty data directory.",
            args.node
        );
    }
    Ok(())
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Recovered {
    node: String,
    lost: Vec<String>,
    metadata: bool,
    shards: Vec<Shard>,
    missed: Option<Missed>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Missed {
    notes: Vec<String>,
    refusal: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Shard {
    shard: u16,
    /// `here`, `elsewhere` or `lost`.
    fate: String,
    on: Vec<String>,
    events: u64,
    missing: Option<u64>,
    as_of: Option<String>,
    late_from: Option<String>,
    /// Why replicas have stopped, by node.
    stopped: BTreeMap<String, String>,
}

impl Shard {
    fn is_elsewhere(&self) -> bool {
        self.fate == "elsewhere"
    }
}

impl Recovered {
    /// What needs `--give-up`: whole shards, and their replicas on single nodes.
    fn given_up(&self) -> BTreeSet<(u16, Option<&str>)> {
        let mut all = BTreeSet::new();
        for Shard { shard, fate, stopped, .. } in &self.shards {
            all.extend((fate == "lost").then_some((*shard, None)));
            all.extend(stopped.keys().map(|node| (*shard, Some(node.as_str()))));
        }
        all
    }

    /// Where else the command has to run, if anywhere.
    fn next_nodes(&self) -> Option<String> {
        let elsewhere = self.shards.iter().filter(|shard| shard.is_elsewhere());
        let nodes: BTreeSet<&str> =
            elsewhere.map(|shard| shard.on.first().map_or("a new node", String::as_str)).collect();
        (!nodes.is_empty()).then(|| Vec::from_iter(nodes).join(", then on "))
    }
}

pub async fn recover(args: RecoverArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let (plan, recovered) = ask_plan(&client, args.exceptions).await?;
    if args.dry_run {
        return if args.output.format == Format::Json {
            print_json(&plan)
        } else {
            print(&describe(&recovered, args.give_up))
        };
    }
    eprint!("{}", describe(&recovered, args.give_up));
    let is_refused = recovered.missed.as_ref().is_some_and(|missed| missed.refusal.is_some());
    if is_refused || (!args.give_up && !recovered.given_up().is_empty()) {
        return Err(CliError::Failed("nothing was changed".to_owned()));
    }
    let question = format!("Are {} lost for good?", list(&recovered.lost));
    if !args.yes && prompt(&question, "Type yes:")? != "yes" {
        return Err(CliError::Failed("nothing was changed".to_owned()));
    }
    // The question may have waited for long.
    if !ask_plan(&client, args.exceptions).await?.1.given_up().is_subset(&recovered.given_up()) {
        let why = "more would be given up than was shown, so nothing was changed: run this again";
        return Err(CliError::Failed(why.to_owned()));
    }
    let loss_before = latest_loss(&client).await["id"].as_u64();
    let answer = ask(
        &client,
        "/v1/cluster/recover",
        &args.exceptions.add_to(json!({ "lost": recovered.lost, "give_up": args.give_up })),
    )
    .await?;
    if args.output.format == Format::Json {
        print_json(&answer)?;
    }
    let began = Instant::now();
    let goes_on = |shard: &&Shard| !shard.is_elsewhere();
    let awaited: Vec<u16> =
        recovered.shards.iter().filter(goes_on).map(|shard| shard.shard).collect();
    loop {
        let cluster = cluster(&client).await?;
        let unled: Vec<u16> = cluster
            .shards_in(Health::NoLeader)
            .into_iter()
            .filter(|shard| awaited.contains(shard))
            .collect();
        if unled.is_empty() {
            break;
        }
        if began.elapsed() > LED_WITHIN {
            return Err(CliError::Failed(format!(
                "there is no leader yet for {}: tallymesh cluster status",
                named_shards(&unled)
            )));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    match recovered.next_nodes() {
        Some(nodes) => eprintln!("{} is done. Now run this command on {nodes}.", recovered.node),
        None => eprintln!(
            "{} continues. Start new nodes with empty directories and --join; with three nodes, \
             each shard has three replicas again.",
            recovered.node
        ),
    }
    if !awaited.is_empty() {
        let loss = latest_loss(&client).await;
        let advice = if loss["id"].as_u64() > loss_before {
            if let Some(advice) = loss["advice"].as_str() {
                eprintln!("{advice}\n{BEFORE_RESENDING}");
            }
            "Answers that may lack events say so until you dismiss the loss"
        } else {
            "No record of the loss was found. Without one, answers do not mention it, and unused \
             history files are deleted as usual"
        };
        eprintln!("{advice}: tallymesh cluster losses");
    }
    Ok(())
}

/// The plan as the node has sent it, and parsed.
async fn ask_plan(client: &Client, but: ExceptionArgs) -> Result<(Value, Recovered), CliError> {
    let plan = ask(client, "/v1/cluster/recover", &but.add_to(json!({ "dry_run": true }))).await?;
    let recovered: Recovered = serde_json::from_value(plan.clone())
        .map_err(|e| CliError::Failed(format!("invalid answer: {e}")))?;
    Ok((plan, recovered))
}

/// The latest loss that is on record, or null. Old nodes record none.
async fn latest_loss(client: &Client) -> Value {
    let losses: Value = client.get_json("/v1/cluster/losses", &[]).await.unwrap_or_default();
    losses["data"].as_array().and_then(|all| all.last()).cloned().unwrap_or_default()
}

fn print(text: &str) -> Result<(), CliError> {
    crate::output::print_text(text)
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "the other replicas".to_owned() } else { names.join(", ") }
}

/// Describes what can continue and what is missing.
fn describe(recovered: &Recovered, give_up: bool) -> String {
    let those = |fate: &str| -> Vec<&Shard> {
        recovered.shards.iter().filter(|shard| shard.fate == fate).collect()
    };
    let count = |shards: &[&Shard], one: &str, more: &str| {
        if shards.len() == 1 {
            format!("1 shard {one}")
        } else {
            format!("{} shards {more}", shards.len())
        }
    };
    let numbers =
        |shards: &[&Shard]| ranges(&shards.iter().map(|shard| shard.shard).collect::<Vec<_>>());
    let mut text = String::new();
    if !recovered.lost.is_empty() {
        text.push_str(&format!("Unreachable: {}.\n", list(&recovered.lost)));
    }
    if recovered.metadata {
        text.push_str(
            "The metadata group has lost its majority; this node will continue it alone.\n",
        );
    }
    let here = those("here");
    if !here.is_empty() {
        let events: u64 = here.iter().map(|shard| shard.events).sum();
        let missing: u64 = here.iter().filter_map(|shard| shard.missing).sum();
        let unheard = here.iter().filter(|shard| shard.missing.is_none()).count();
        text.push_str(&format!(
            "{} with the replica on {} ({}): {events} events.\n",
            count(&here, "continues", "continue"),
            recovered.node,
            numbers(&here)
        ));
        if missing == 0 {
            text.push_str("Known to be missing: 0 events.\n");
        } else {
            text.push_str(&format!(
                "Up to {missing} events that their leaders had counted are missing. Any that have \
                 reached this node's log are kept.\n"
            ));
        }
        if unheard > 0 {
            text.push_str(&format!(
                "Unknown for {unheard} of them: {} has not heard from their leaders since it \
                 started.\n",
                recovered.node
            ));
        }
        if let Some(as_of) = here.iter().filter_map(|shard| shard.as_of.as_deref()).min() {
            text.push_str(&format!(
                "Events that the lost nodes acknowledged after {as_of} may be missing, too.\n"
            ));
        }
        let unused = Vec::from_iter(here.iter().copied().filter(|shard| shard.as_of.is_none()));
        if !unused.is_empty() {
            text.push_str(&format!(
                "{} never been written to here ({}), so the loss has no beginning.\n",
                count(&unused, "has", "have"),
                numbers(&unused)
            ));
        }
        if let Some(from) = here.iter().filter_map(|shard| shard.late_from.as_deref()).min() {
            text.push_str(&format!(
                "Some may be late events, so answers back to {from} will be incomplete. \
                 `tallymesh cluster losses --adjust` corrects that date.\n"
            ));
        }
    }
    if let Some(nodes) = recovered.next_nodes() {
        let elsewhere = those("elsewhere");
        text.push_str(&format!(
            "{} to continue elsewhere ({}): afterwards, run this command on {nodes}.\n",
            count(&elsewhere, "has", "have"),
            numbers(&elsewhere)
        ));
    }
    let lost = those("lost");
    if !lost.is_empty() {
        let what = if give_up {
            "they start again, empty"
        } else {
            "bring back a node that has them, or pass --give-up to start them again, empty"
        };
        text.push_str(&format!(
            "{} no replica left ({}), and their events are lost: {what}.\n",
            count(&lost, "has", "have"),
            numbers(&lost)
        ));
    }
    for Shard { shard, stopped, .. } in &recovered.shards {
        for (node, why) in stopped {
            text.push_str(&format!("Shard {shard} has stopped on {node}: {why}\n"));
        }
    }
    if recovered.shards.iter().any(|shard| !shard.stopped.is_empty()) {
        text.push_str(
            "If that can be mended, do so and restart the node. --give-up continues without it.\n",
        );
    }
    text.push_str("\nIf this node was down or cut off, the changes that it missed are undone:\n");
    text.push_str(match (&recovered.missed, recovered.metadata) {
        (Some(_), _) => {
            "- deleted events and removed dashboards return, and newer keys do not work;\n\
             - alerts that began meanwhile are never resolved at their receivers;\n"
        }
        (None, false) => "- deleted events and forgotten people return;\n",
        // An older node looks nothing up.
        (None, true) => {
            "- deleted events and forgotten people return, and revoked keys work again;\n"
        }
    });
    if recovered.metadata {
        text.push_str("- its old retention deletes data at once (tallymesh cluster settings);\n");
    }
    text.push_str(
        "- newer counts in ClickHouse, if you use it, are overwritten: copy them first.\n",
    );
    if let Some(Missed { notes, refusal }) = &recovered.missed {
        let refusal = refusal.iter().map(|why| format!("The recovery is refused: {why}."));
        text.push('\n');
        text.extend(notes.iter().cloned().chain(refusal).map(|line| line + "\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_said_in_numbers() {
        let shard = |shard, fate: &str, events, missing: Option<u64>| {
            json!({
                "shard": shard,
                "fate": fate,
                "events": events,
                "missing": missing,
                "as_of": "2026-01-01T12:00:00Z",
                "late_from": (shard == 1).then_some("2025-03-01T00:00:00Z"),
                "on": ["n4"],
                "stopped": if shard == 4 { json!({"n1": "bad checksum"}) } else { json!({}) }
            })
        };
        let shards = [
            shard(0, "here", 100, Some(0)),
            shard(1, "here", 50, Some(7)),
            shard(2, "here", 5, None),
            shard(3, "elsewhere", 0, None),
            shard(4, "lost", 0, None),
        ];
        let recovered =
            json!({ "node": "n1", "lost": ["n2", "n3"], "metadata": true, "shards": shards });
        let text = describe(&serde_json::from_value(recovered).expect("reads"), false);
        for part in [
            "Unreachable: n2, n3.",
            "3 shards continue with the replica on n1 (0-2): 155 events.",
            "Up to 7 events that their leaders had counted are missing.",
            "Unknown for 1 of them",
            "answers back to 2025-03-01T00:00:00Z will be incomplete",
            "after 2026-01-01T12:00:00Z may be missing",
            "1 shard has to continue elsewhere (3): afterwards, run this command on n4",
            "Shard 4 has stopped on n1: bad checksum",
            "1 shard has no replica left (4)",
            "--give-up",
            "revoked keys work again",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
