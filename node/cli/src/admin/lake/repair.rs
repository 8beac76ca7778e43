//! `tallymesh lake repair`: asks every node for its lost files, and has them repaired one by one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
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
A Parquet file is put back if a node's cache or a backup has it. Otherwise hours are rebuilt from
minutes, and days from hours. Minutes and raw events then need an older version of the object.
Run `tallymesh audit` first to find objects that are damaged rather than missing.

Exits with 1 if files are still lost, or could not be checked.

Examples:
  List the lost files:
    tallymesh lake repair --dry-run

  Repair what can be repaired without losing anything:
    tallymesh lake repair

  Take files from backups in another place than backup.url:
    tallymesh lake repair --backup s3://offsite/tallymesh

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
    /// Backups to take files from, as the nodes reach them [default: backup.url, or the directory
    /// of the last backup]
    #[arg(long, value_name = "PLACE", conflicts_with = "dry_run")]
    backup: Option<String>,
    /// Do not look in backups, and give files up even if one may have them
    #[arg(long, conflicts_with_all = ["backup", "dry_run"])]
    no_backup: bool,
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
    cursor: Option<String>,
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

/// What a node may do about a file.
#[derive(Clone, Copy, Default, Serialize)]
struct Means<'a> {
    give_up: bool,
    /// Older nodes refuse this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<&'a str>,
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
    let backup = args.no_backup.then_some("").or(args.backup.as_deref());
    if !args.dry_run {
        fleet.repair(&mut files, Means { give_up: false, backup }).await;
    }
    if args.give_up && lost(&files) > 0 {
        if !args.yes {
            print(&files, Format::Table)?;
            confirm(
                "Lost files will be given up for good: putting them back will have no effect.",
            )?;
        }
        fleet.repair(&mut files, Means { give_up: true, backup }).await;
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
        // A repair may have come across a damaged file that was not known.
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
        if ask(&node, file, Means::default())
            .await
            .is_ok_and(|done| matches!(&*done.outcome, "put_back" | "rebuilt"))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn ask(node: &Client, file: &str, means: Means<'_>) -> Result<Repaired, CliError> {
    let mut body = json!(means);
    body["file"] = json!(file);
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
            let mut cursor = None;
            loop {
                let query = Vec::from_iter(cursor.map(|cursor: String| ("cursor", cursor)));
                let request = node.request(Method::GET, "/v1/lake/lost").query(&query);
                let found: Searched = node.json(node.send(request).await?).await?;
                shards.extend(found.shards);
                unchecked.extend(found.unchecked);
                let lost = |file| File { leader, outcome: LOST.to_owned(), ..file };
                files.extend(found.data.into_iter().map(lost));
                cursor = found.cursor;
                if cursor.is_none() {
                    break;
                }
            }
        }
        if shards.len() + unchecked.len() < self.shards {
            let why = "some shards have no leader, or have just got another one: try again";
            return Err(CliError::Unknown(why.to_owned()));
        }
        // A shard that has got another leader between two pages is listed twice.
        let by_name = BTreeMap::from_iter(files.into_iter().map(|file| (file.name.clone(), file)));
        let mut files = Vec::from_iter(by_name.into_values());
        files.sort_by_key(|file| file.grain);
        Ok(Found { files, unchecked })
    }

    /// Repairs the files that are lost, and notes their outcomes.
    async fn repair(&self, files: &mut [File], means: Means<'_>) {
        // All caches come first, because a leader rebuilds or gives up several files together.
        if self.nodes.len() > 1 && !means.give_up {
            let ask_others = async |file: &File| self.ask_others(file, means).await;
            for_each_lost("Asking replicas", files, ask_others).await;
        }
        let ask_leader = async |file: &File| {
            let done = ask(&self.nodes[file.leader], &file.name, means).await;
            Some(done.unwrap_or_else(|error| Repaired {
                outcome: FAILED.to_owned(),
                files: vec![file.name.clone()],
                why: first_line(&error),
            }))
        };
        let what = if means.give_up { "Giving up" } else { "Repairing" };
        for_each_lost(what, files, ask_leader).await;
    }

    /// Asks the nodes other than the leader, which may have the file in their caches. One that
    /// fails holds up nobody: the leader gives up nothing that a replica still has.
    async fn ask_others(&self, file: &File, means: Means<'_>) -> Option<Repaired> {
        for (_, node) in self.nodes.iter().enumerate().filter(|(at, _)| *at != file.leader) {
            match ask(node, &file.name, means).await {
                Ok(done) => return Some(done),
                Err(CliError::Refused(problem)) if problem.code == ErrorCode::NotFound => {}
                Err(error) => {
                    eprintln!("{}", printable(&format!("{}: {}", file.name, first_line(&error))))
                }
            }
        }
        None
    }
}

/// An error without the advice that may follow it, which would be repeated for every file.
fn first_line(error: &CliError) -> String {
    error.to_string().lines().next().unwrap_or_default().to_owned()
}

/// Makes one attempt at each lost file, and notes the outcome. An answer may be about several
/// files, which are then not tried again.
async fn for_each_lost(
    what: &'static str,
    files: &mut [File],
    attempt: impl AsyncFn(&File) -> Option<Repaired>,
) {
    let mut progress =
        Progress::new(what, Some(files.len() as u64), Unit::Events).counting("files");
    let places: HashMap<String, usize> = files.iter().map(|of| of.name.clone()).zip(0..).collect();
    let mut is_answered = vec![false; files.len()];
    for at in 0..files.len() {
        progress.update(at as u64, at as u64);
        if files[at].outcome != LOST || is_answered[at] {
            continue;
        }
        let Some(done) = attempt(&files[at]).await else { continue };
        for &place in done.files.iter().filter_map(|name| places.get(name)) {
            (files[place].outcome, files[place].why) = (done.outcome.clone(), done.why.clone());
            is_answered[place] = true;
        }
    }
    progress.finish();
}

#[cfg(test)]
mod tests;
