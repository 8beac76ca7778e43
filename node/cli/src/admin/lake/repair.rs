//! `tallymesh lake repair`: asks every node for its lost files, and has them repaired one by one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use reqwest::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::time::Grain;

use crate::admin::cluster::status;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, Table, confirm, grouped, print_json, printable};

const EXAMPLES: &str = "\
A file is put back if a node or a backup still has a copy of it. Otherwise hours are rebuilt from
minutes, days from hours, and journey rows from raw events, as long as those are kept. Minutes and
raw events then need an older version of the object.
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
/// Pause before a search or a failed request is repeated.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a node waits for a repair before it reports the progress, in milliseconds.
const WAIT_MS: u64 = 1_000;
/// Time after which the connection to a node that has reported progress counts as broken.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of requests about one repair that may fail on their way.
const BROKEN_REQUESTS_MAX: usize = 30;
const LOST: &str = "lost";
/// The outcome of a request that failed. The command does not go on to give such a file up.
const FAILED: &str = "failed";
const GONE: &str = "no leader has it now; a request whose answer was lost may have taken effect";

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
    /// Give journey rows up without rebuilding them, if raw events cannot be read
    #[arg(long, requires = "give_up")]
    no_rebuild: bool,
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
    /// Whether some shards were not searched by any node.
    lacks_shards: bool,
}

impl Found {
    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.unchecked.is_empty()
    }
}

#[derive(Default, Deserialize, Serialize)]
struct File {
    #[serde(rename = "file")]
    name: String,
    /// Older nodes do not say.
    #[serde(skip_serializing)]
    shard: Option<u16>,
    events: Option<u64>,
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

#[derive(Deserialize)]
struct Running {
    rebuilt: u64,
    waits_because: Option<String>,
}

impl File {
    /// Its share of a progress bar.
    fn weight(&self) -> u64 {
        self.events.unwrap_or(0).max(1)
    }
}

/// A progress bar over the events of the lost files.
struct Bar {
    progress: Progress,
    /// Weight of the files that are done.
    done: u64,
}

impl Bar {
    fn new(what: &'static str, weight: Option<u64>) -> Self {
        Self { progress: Progress::new(what, weight, Unit::Percent), done: 0 }
    }

    fn show(&mut self, Running { rebuilt, waits_because }: Running) {
        self.progress.move_to(self.done + rebuilt);
        self.progress.describe(match waits_because {
            Some(why) => format!("waiting: {}", printable(&why)),
            None if rebuilt == 0 => "reading".to_owned(),
            None => format!("{} events rebuilt", grouped(&rebuilt.to_string())),
        });
    }
}

/// Whom to ask about a file.
#[derive(Clone, Copy)]
enum Whom {
    Followers,
    Leader,
}

/// What a node may do about a file.
#[derive(Clone, Copy, Default, Serialize)]
struct Means<'a> {
    give_up: bool,
    /// Older nodes refuse this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<&'a str>,
    /// Likewise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    skip_rebuild: bool,
}

/// The nodes that are up.
struct Fleet {
    nodes: Vec<Client>,
    shards: usize,
}

pub async fn run(args: RepairArgs) -> Result<(), CliError> {
    let fleet = Fleet::of(&args.server).await?;
    eprintln!("Looking for missing or damaged files.");
    let Found { mut files, unchecked, .. } = fleet.search().await?;
    for why in &unchecked {
        eprintln!("Not all files could be checked in {}", printable(why));
    }
    let lost = |files: &[File]| files.iter().filter(|file| file.outcome == LOST).count();
    let backup = args.no_backup.then_some("").or(args.backup.as_deref());
    let means = Means { give_up: false, backup, skip_rebuild: args.no_rebuild };
    if !args.dry_run {
        fleet.repair(&mut files, means).await;
    }
    if args.give_up && lost(&files) > 0 {
        if !args.yes {
            print(&files, Format::Table)?;
            confirm(
                "Lost files will be given up for good: putting them back will have no effect.",
            )?;
        }
        fleet.repair(&mut files, Means { give_up: true, ..means }).await;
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
    let mut bar = Bar::new("Repairing", None);
    let mut is_repaired = false;
    for node in Fleet::of(server).await?.nodes {
        let done = ask(&node, file, Means::default(), &mut bar).await;
        is_repaired = done.is_ok_and(|done| matches!(&*done.outcome, "put_back" | "rebuilt"));
        if is_repaired {
            break;
        }
    }
    bar.progress.finish();
    Ok(is_repaired)
}

/// Has a node repair a file, and repeats the request until it is done. Older nodes only answer then.
async fn ask(
    node: &Client,
    file: &str,
    means: Means<'_>,
    bar: &mut Bar,
) -> Result<Repaired, CliError> {
    let mut body = json!(means);
    body["file"] = json!(file);
    let (mut is_running, mut broken) = (false, 0);
    loop {
        let request = node.request(Method::POST, "/v1/lake/repair");
        let request = request.query(&[("wait_ms", WAIT_MS)]).json(&body);
        let request = if is_running { request.timeout(ANSWER_TIMEOUT) } else { request };
        let running = match node.send(request).await {
            Ok(answer) if answer.status() != StatusCode::ACCEPTED => {
                return node.json(answer).await;
            }
            Ok(answer) => node.json::<Running>(answer).await,
            Err(error) => Err(error),
        };
        match running {
            Ok(running) => {
                is_running = true;
                bar.show(running);
            }
            // These come from the network or a proxy, while the node goes on.
            Err(error @ (CliError::Unreachable { .. } | CliError::Failed(_)))
                if is_running && broken < BROKEN_REQUESTS_MAX =>
            {
                broken += 1;
                bar.progress.describe(format!("waiting: {}", printable(&first_line(&error))));
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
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
                Ok(found) if found.lacks_shards => {}
                found => return found,
            }
            tokio::time::sleep(PAUSE).await;
        }
        self.search_once().await
    }

    async fn search_once(&self) -> Result<Found, CliError> {
        let (mut files, mut leaders, mut unchecked) = (Vec::new(), BTreeMap::new(), Vec::new());
        let mut progress = Progress::new("Searching", Some(self.shards as u64), Unit::Percent);
        for (leader, node) in self.nodes.iter().enumerate() {
            let mut cursor = None;
            loop {
                let query = Vec::from_iter(cursor.map(|cursor: String| ("cursor", cursor)));
                let request = node.request(Method::GET, "/v1/lake/lost").query(&query);
                let found: Searched = node.json(node.send(request).await?).await?;
                leaders.extend(found.shards.into_iter().map(|shard| (shard, leader)));
                unchecked.extend(found.unchecked);
                let lost = |file| File { leader, outcome: LOST.to_owned(), ..file };
                files.extend(found.data.into_iter().map(lost));
                progress.move_to(leaders.len() as u64);
                progress.describe(format!("{} lost", grouped(&files.len().to_string())));
                cursor = found.cursor;
                if cursor.is_none() {
                    break;
                }
            }
        }
        progress.finish();
        // Several pages may tell of the same shard.
        unchecked.dedup_by(|one, other| one.split(':').next() == other.split(':').next());
        let lacks_shards = leaders.len() + unchecked.len() < self.shards;
        if lacks_shards {
            unchecked
                .push("some shards: they have no leader, or have just got another one".to_owned());
        }
        // A follower also lists the files that it has failed to read.
        let by_name = BTreeMap::from_iter(files.into_iter().map(|file| {
            let leader = file.shard.and_then(|shard| leaders.get(&shard).copied());
            (file.name.clone(), File { leader: leader.unwrap_or(file.leader), ..file })
        }));
        let mut files = Vec::from_iter(by_name.into_values());
        files.sort_by_key(|file| file.grain);
        Ok(Found { files, unchecked, lacks_shards })
    }

    /// Repairs the files that are lost, and notes their outcomes.
    async fn repair(&self, files: &mut Vec<File>, means: Means<'_>) {
        // All caches come first, because a leader rebuilds or gives up several files together.
        if self.nodes.len() > 1 && !means.give_up {
            self.ask_about_each(Whom::Followers, files, means).await;
        }
        self.ask_about_each(Whom::Leader, files, means).await;
    }

    /// Makes one attempt at each lost file, and notes the outcome. An answer may be about several
    /// files, which are then not tried again. Those that the search has missed are added, so that
    /// none is given up unseen.
    async fn ask_about_each(&self, whom: Whom, files: &mut Vec<File>, means: Means<'_>) {
        let what = match whom {
            Whom::Followers => "Asking replicas",
            Whom::Leader if means.give_up => "Giving up",
            Whom::Leader => "Repairing",
        };
        let lost = files.iter().filter(|file| file.outcome == LOST);
        let mut bar = Bar::new(what, Some(lost.map(File::weight).sum()));
        let mut places: HashMap<String, usize> =
            files.iter().map(|of| of.name.clone()).zip(0..).collect();
        let mut answered = BTreeSet::new();
        for at in 0..files.len() {
            if files[at].outcome != LOST || answered.contains(&at) {
                continue;
            }
            bar.progress.move_to(bar.done);
            bar.progress.describe(format!("file {} of {}", at + 1, files.len()));
            let done = match whom {
                Whom::Followers => self.ask_others(&files[at], means, &mut bar).await,
                Whom::Leader => Some(self.ask_leader(&files[at], means, &mut bar).await),
            };
            bar.done += files[at].weight();
            answered.insert(at);
            let Some(done) = done else { continue };
            for name in done.files {
                let place = *places.entry(name.clone()).or_insert_with(|| {
                    let File { grain, leader, .. } = files[at];
                    files.push(File { name, grain, leader, ..File::default() });
                    files.len() - 1
                });
                (files[place].outcome, files[place].why) = (done.outcome.clone(), done.why.clone());
                bar.done += if answered.insert(place) { files[place].weight() } else { 0 };
            }
        }
        bar.progress.finish();
    }

    async fn ask_leader(&self, file: &File, means: Means<'_>, bar: &mut Bar) -> Repaired {
        let error = match ask(&self.nodes[file.leader], &file.name, means, bar).await {
            Ok(done) => return done,
            Err(error) => error,
        };
        let why = if is_not_found(&error) {
            // The shard may have got another leader since the search.
            if let Some(done) = self.ask_others(file, means, bar).await {
                return done;
            }
            GONE.to_owned()
        } else if let CliError::Refused(problem) = &error {
            // Its title is that of the status, which is the same for a full disk and a lost node.
            problem.detail.clone()
        } else {
            first_line(&error)
        };
        Repaired { outcome: FAILED.to_owned(), files: vec![file.name.clone()], why }
    }

    /// Asks the nodes other than the leader, which may have the file in their caches. One that
    /// fails holds up nobody: the leader gives up nothing that a replica still has.
    async fn ask_others(&self, file: &File, means: Means<'_>, bar: &mut Bar) -> Option<Repaired> {
        for at in (0..self.nodes.len()).filter(|at| *at != file.leader) {
            match ask(&self.nodes[at], &file.name, means, bar).await {
                Ok(done) => return Some(done),
                Err(error) if is_not_found(&error) => {}
                Err(error) => {
                    bar.progress.say(&printable(&format!("{}: {}", file.name, first_line(&error))));
                }
            }
        }
        None
    }
}

fn is_not_found(error: &CliError) -> bool {
    matches!(error, CliError::Refused(problem) if problem.code == ErrorCode::NotFound)
}

/// An error without the advice that may follow it, which would be repeated for every file.
fn first_line(error: &CliError) -> String {
    error.to_string().lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests;
