//! `tallymesh lake repair`: asks every node for its lost files, and has them repaired one by one.

use std::collections::BTreeSet;
use std::time::Duration;

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::time::Grain;

use crate::admin::cluster::status;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, Table, confirm, print_json, printable};

const EXAMPLES: &str = "\
A file is put back if a node has it in its cache. Hours are rebuilt from minutes, and days from
hours. Minutes and raw events come back only from a backup or an older version of the object.
Run `tallymesh audit` first to find objects that are damaged rather than missing.

Exits with 1 if files are still lost, or could not be checked.

Examples:
  List the lost files:
    tallymesh lake repair --dry-run

  Repair what can be repaired without losing anything:
    tallymesh lake repair

  Continue without the rest:
    tallymesh lake repair --give-up";

/// A search is repeated because it fails while a shard gets another leader.
const SEARCH_ATTEMPTS: usize = 3;
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
const LOST: &str = "lost";
/// The outcome of a request that failed. Such a file is not given up.
const FAILED: &str = "failed";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct RepairArgs {
    /// Only list the lost files
    #[arg(long, conflicts_with = "give_up")]
    dry_run: bool,
    /// Continue without what cannot be repaired; answers that need it say so from then on
    #[arg(long)]
    give_up: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', requires = "give_up")]
    yes: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Deserialize)]
struct Searched {
    shards: Vec<u16>,
    data: Vec<File>,
    #[serde(default)]
    unchecked: Vec<String>,
}

/// What all nodes have found.
struct Found {
    files: Vec<File>,
    /// One reason for each shard of which some files could not be checked.
    unchecked: Vec<String>,
}

impl Found {
    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.unchecked.is_empty()
    }
}

#[derive(Deserialize, Serialize)]
struct File {
    #[serde(rename = "file")]
    name: String,
    grain: Option<Grain>,
    from: Option<String>,
    to: Option<String>,
    #[serde(default)]
    outcome: String,
    #[serde(default)]
    why: String,
    /// Position of the node that leads its shard.
    #[serde(skip)]
    leader: usize,
}

#[derive(Deserialize)]
struct Repaired {
    outcome: String,
    files: Vec<String>,
    why: String,
}

/// The nodes that are up.
struct Fleet {
    nodes: Vec<Client>,
    shards: usize,
}

pub async fn run(args: RepairArgs) -> Result<(), CliError> {
    let fleet = Fleet::of(&args.server).await?;
    eprintln!("Looking for missing or damaged files.");
    let Found { mut files, unchecked } = fleet.search().await?;
    for why in &unchecked {
        eprintln!("Not all files could be checked in {}", printable(why));
    }
    let lost = |files: &[File]| files.iter().filter(|file| file.outcome == LOST).count();
    if !args.dry_run {
        fleet.repair(&mut files, false).await;
    }
    if args.give_up && lost(&files) > 0 {
        if !args.yes {
            print(&files, Format::Table)?;
            confirm(
                "Lost files will be given up for good: putting them back will have no effect.",
            )?;
        }
        fleet.repair(&mut files, true).await;
    }
    print(&files, args.output.format)?;
    let unrepaired = files.iter().any(|file| [LOST, FAILED].contains(&file.outcome.as_str()));
    let advice = match unrepaired {
        true if args.dry_run => "run this again without --dry-run",
        true if args.give_up || lost(&files) == 0 => "run this again once the cause is gone",
        true => "put them back from a copy, or continue without them with --give-up",
        false if !unchecked.is_empty() => {
            let why = "some files could not be checked: run this again once the cause is gone";
            return Err(CliError::Failed(why.to_owned()));
        }
        // A search lists only so many.
        false if !files.is_empty() && !fleet.search().await?.is_empty() => "run this again",
        false => {
            eprintln!("No file is missing. `tallymesh audit` also finds damaged ones.");
            return Ok(());
        }
    };
    Err(CliError::Failed(format!("some files are still lost: {advice}")))
}

/// Has a file repaired by whichever node can be reached and can do so. Returns whether one has.
pub async fn try_repair(server: &ServerArgs, file: &str) -> Result<bool, CliError> {
    for node in Fleet::of(server).await?.nodes {
        if ask(&node, file, false)
            .await
            .is_ok_and(|done| matches!(&*done.outcome, "put_back" | "rebuilt"))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn ask(node: &Client, file: &str, give_up: bool) -> Result<Repaired, CliError> {
    let body = json!({"file": file, "give_up": give_up});
    node.json(node.send(node.request(Method::POST, "/v1/lake/repair").json(&body)).await?).await
}

fn print(files: &[File], format: Format) -> Result<(), CliError> {
    if format == Format::Json {
        return print_json(&json!({ "data": files }));
    }
    let mut table = Table::new(["file", "from", "to", "outcome", "why"]);
    for File { name, from, to, outcome, why, .. } in files {
        table.row(vec![json!(name), json!(from), json!(to), json!(outcome), json!(why)]);
    }
    if table.is_empty() { Ok(()) } else { table.print(format) }
}

impl Fleet {
    async fn of(server: &ServerArgs) -> Result<Self, CliError> {
        let named = Client::new(server)?;
        let cluster: Value = named.get_json("/v1/cluster", &[]).await?;
        let count = |name: &str| cluster[name].as_array().map_or(0, Vec::len);
        let nodes = if count("nodes") > 1 {
            let addresses = status::read(&cluster, &named)?.addresses().into_iter();
            addresses.map(|url| Client::new(&server.for_node(url))).collect::<Result<_, _>>()?
        } else {
            vec![named]
        };
        Ok(Self { nodes, shards: count("shards") })
    }

    /// Returns the lost files, the finest grain first, because others are rebuilt from it.
    async fn search(&self) -> Result<Found, CliError> {
        for _ in 1..SEARCH_ATTEMPTS {
            match self.search_once().await {
                Err(CliError::Refused(problem)) if problem.code == ErrorCode::ShardUnavailable => {}
                Err(CliError::Unknown(_)) => {}
                found => return found,
            }
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
        self.search_once().await
    }

    async fn search_once(&self) -> Result<Found, CliError> {
        let (mut files, mut shards, mut unchecked) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (leader, node) in self.nodes.iter().enumerate() {
            let response = node.send(node.request(Method::GET, "/v1/lake/lost")).await?;
            let found: Searched = node.json(response).await?;
            shards.extend(found.shards);
            unchecked.extend(found.unchecked);
            let lost = |file| File { leader, outcome: LOST.to_owned(), ..file };
            files.extend(found.data.into_iter().map(lost));
        }
        if shards.len() + unchecked.len() < self.shards {
            let why = "some shards have no leader, or have just got another one: try again";
            return Err(CliError::Unknown(why.to_owned()));
        }
        files.sort_by_key(|file| file.grain);
        Ok(Found { files, unchecked })
    }

    /// Repairs the files that are lost, and notes their outcomes.
    async fn repair(&self, files: &mut [File], give_up: bool) {
        let what = if give_up { "Giving up" } else { "Repairing" };
        let mut progress =
            Progress::new(what, Some(files.len() as u64), Unit::Events).counting("files");
        for at in 0..files.len() {
            progress.update(at as u64, at as u64);
            if files[at].outcome != LOST {
                continue;
            }
            let done =
                self.repair_one(&files[at], give_up).await.unwrap_or_else(|error| Repaired {
                    outcome: FAILED.to_owned(),
                    files: vec![files[at].name.clone()],
                    why: error.to_string(),
                });
            for file in files.iter_mut().filter(|file| done.files.contains(&file.name)) {
                (file.outcome, file.why) = (done.outcome.clone(), done.why.clone());
            }
        }
        progress.finish();
    }

    /// Asks the leader last, because another node may have the file in its cache.
    async fn repair_one(&self, file: &File, give_up: bool) -> Result<Repaired, CliError> {
        for (_, node) in self.nodes.iter().enumerate().filter(|(at, _)| *at != file.leader) {
            match ask(node, &file.name, give_up).await {
                Err(CliError::Refused(problem)) if problem.code == ErrorCode::NotFound => {}
                done => return done,
            }
        }
        ask(&self.nodes[file.leader], &file.name, give_up).await
    }
}
