//! `tallymesh backup`: copies a cluster to a directory or a bucket, and lists and verifies what is
//! there.

use std::time::Duration;

use clap::Subcommand;
use futures::StreamExt;
use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_cli::client::{CliError, Client, ServerArgs};
use tallymesh_cli::output::progress::{Progress, Unit};
use tallymesh_cli::output::{Format, OutputArgs, Table, grouped, print_line, size};
use tallymesh_protocol::time::rfc3339;

use crate::backup::manifest::Manifest;
use crate::backup::place::Place;
use crate::backup::seal::Seal;
use crate::backup::vault::{Listed, Vault, list};
use crate::config::backup::{as_path, check_url};

/// How long a load balancer may lead only to other nodes, and the pause before it is asked again.
const OTHER_NODES_TIME_MAX: Duration = Duration::from_secs(60);
const OTHER_NODES_PAUSE: Duration = Duration::from_millis(50);

const EXAMPLES: &str = "\
Examples:
  Back up to a directory on the node's machine, or to a bucket using credentials from the node's \
                        environment:
    tallymesh backup /backups/tallymesh
    tallymesh backup s3://backups/tallymesh

  Show how much would be copied:
    tallymesh backup s3://backups/tallymesh --dry-run

  List the backups, and verify the newest one byte by byte; these commands need their own \
                        credentials:
    tallymesh backup list s3://backups/tallymesh
    tallymesh backup verify s3://backups/tallymesh

To restore one: tallymesh restore --help";

/// How often the node is asked for its progress.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Number of pieces that are read concurrently.
const PIECES_AT_ONCE: usize = 4;

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct BackupArgs {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    make: MakeArgs,
}

#[derive(Debug, clap::Args)]
struct MakeArgs {
    /// Destination: /directory, ./directory, or s3://bucket/prefix[?endpoint=http://host:port]
    /// [default: the node's `backup.url`]
    #[arg(value_name = "URL", value_parser = destination)]
    to: Option<String>,
    /// Keep only this many of the cluster's backups at the destination, deleting the oldest
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Only show how much would be copied
    #[arg(long)]
    dry_run: bool,
    /// Go on without history files that are lost or archived; later backups then do so, too, for
    /// the same files
    #[arg(long)]
    allow_missing: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// Refuses a bare word such as `cancel`, which is more likely meant as a command than as a folder.
fn destination(text: &str) -> Result<String, String> {
    if text.is_empty() || !text.chars().all(|letter| letter.is_ascii_alphabetic() || letter == '-')
    {
        return Ok(text.to_owned());
    }
    Err(format!(
        "it looks like a command; to back up to a folder of that name, write ./{text}\n\
         The commands are `tallymesh backup list URL`, `tallymesh backup verify URL` and \
         `tallymesh restore URL`.\n\
         On the node that makes a backup, `GET /v1/backups` shows its progress and \
         `DELETE /v1/backups` cancels it."
    ))
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List backups.
    List {
        /// A directory, or s3://bucket/prefix
        url: String,
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Read an entire backup and verify all its checksums.
    Verify {
        /// A directory, or s3://bucket/prefix
        url: String,
        #[command(flatten)]
        which: WhichArgs,
        #[command(flatten)]
        key: KeyArgs,
        /// Delete damaged pieces, so that the next backup writes them again
        #[arg(long)]
        drop_damaged: bool,
    },
}

/// The key of encrypted backups.
#[derive(Debug, clap::Args)]
pub struct KeyArgs {
    /// File with the encryption key for encrypted backups; must match `backup.key_file` on the
    /// nodes that created them
    #[arg(long, value_name = "FILE", env = "TALLYMESH_BACKUP__KEY_FILE")]
    key_file: Option<String>,
}

impl KeyArgs {
    /// Reads the encryption key for backups from the key file, if one was given.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or contains no key.
    pub fn seal(&self) -> Result<Option<Seal>, CliError> {
        Seal::read(self.key_file.as_deref().unwrap_or_default()).map_err(CliError::Usage)
    }
}

/// Selects one of several backups.
#[derive(Debug, clap::Args)]
pub struct WhichArgs {
    /// Id of the backup, from `tallymesh backup list` [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Id of the cluster that was backed up, if the location holds backups of several clusters
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

/// Opens a directory or bucket with backups.
///
/// # Errors
/// It does not exist or cannot be opened.
pub fn open(url: &str) -> Result<Place, CliError> {
    check_url(url).map_err(CliError::Usage)?;
    if let Some(path) = as_path(url).filter(|path| !path.is_dir()) {
        return Err(CliError::Usage(format!("there is no directory {}", path.display())));
    }
    Place::open(url).map_err(CliError::Failed)
}

impl WhichArgs {
    /// Finds the newest backup that matches the arguments.
    ///
    /// # Errors
    /// Fails if there is no such backup, or there are backups of several clusters.
    pub async fn find(&self, place: &Place) -> Result<Listed, CliError> {
        let mut all = list(place).await.map_err(CliError::Failed)?;
        let name = place.name();
        all.retain(|backup| {
            self.cluster.as_ref().is_none_or(|cluster| backup.cluster.starts_with(cluster.as_str()))
        });
        all.retain(|backup| self.backup.as_ref().is_none_or(|id| backup.id == *id));
        let Some(newest) = all.last() else {
            return Err(CliError::Failed(format!(
                "there is no such backup in {name}: `tallymesh backup list` shows those that exist"
            )));
        };
        if let Some(other) = all.iter().find(|backup| backup.cluster != newest.cluster) {
            let (one, other) = (&newest.cluster, &other.cluster);
            return Err(CliError::Usage(format!(
                "there are backups of several clusters in {name}, such as {one} and {other}: \
                 choose one with --cluster"
            )));
        }
        Ok(newest.clone())
    }
}

pub async fn run(args: BackupArgs) -> Result<(), CliError> {
    match args.action {
        None => make(args.make).await,
        Some(Action::List { url, key, output }) => show(&url, key.seal()?, output).await,
        Some(Action::Verify { url, which, key, drop_damaged }) => {
            verify(&url, &which, key.seal()?, drop_damaged).await
        }
    }
}

async fn make(args: MakeArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let mut asked = json!({"keep": args.keep.unwrap_or(0), "dry_run": args.dry_run});
    if args.allow_missing {
        // Older nodes refuse a request with this field.
        asked["allow_missing"] = json!(true);
    }
    if let Some(url) = &args.to {
        check_url(url).map_err(CliError::Usage)?;
        // The node would resolve a relative path against a different directory.
        let whole = as_path(url).and_then(|path| std::path::absolute(path).ok());
        asked["url"] = json!(whole.map_or_else(|| url.clone(), |path| path.display().to_string()));
    }
    let begun: Value = client
        .json(client.send(client.request(Method::POST, "/v1/backups").json(&asked)).await?)
        .await?;
    // A small backup may be complete by now.
    let number = begun["running"]["number"].as_u64().or(begun["outcome"]["number"].as_u64());
    let mut bar: Option<Progress> = None;
    let outcome = loop {
        let state = state_at(&client, &begun["node"]).await?;
        let running = &state["running"];
        if running["number"].as_u64() != number {
            let is_ours = state["outcome"]["number"].as_u64() == number;
            break if is_ours { state["outcome"].clone() } else { Value::Null };
        }
        if let Some(total) = running["total_bytes"].as_u64() {
            let bar = bar.get_or_insert_with(|| {
                Progress::new("backup", Some(total), Unit::Bytes).counting("new bytes")
            });
            bar.update(
                running["done_bytes"].as_u64().unwrap_or(0),
                running["new_bytes"].as_u64().unwrap_or(0),
            );
        }
        tokio::time::sleep(LOOK_EVERY).await;
    };
    bar.map(Progress::finish);
    report(&outcome, args.dry_run)
}

/// Asks until `node` answers. A load balancer also leads to others, which tell of other backups.
async fn state_at(client: &Client, node: &Value) -> Result<Value, CliError> {
    let until = tokio::time::Instant::now() + OTHER_NODES_TIME_MAX;
    while tokio::time::Instant::now() < until {
        let state: Value = client.poll("/v1/backups", "backup").await?;
        if state["node"] == *node {
            return Ok(state);
        }
        tokio::time::sleep(OTHER_NODES_PAUSE).await;
    }
    Err(CliError::Unknown(format!(
        "the backup was begun on node {}, but only other nodes answer at this address: \
         `tallymesh backup list` shows whether it gets complete",
        node.as_str().unwrap_or("of an older version")
    )))
}

fn report(outcome: &Value, is_dry: bool) -> Result<(), CliError> {
    let backup = &outcome["backup"];
    let bytes = |name: &str| size(backup[name].as_u64().unwrap_or_default());
    let text = |name: &str| backup[name].as_str().unwrap_or_default();
    if backup.is_null() {
        let why = outcome["failure"].as_str().unwrap_or("the node was restarted meanwhile");
        return Err(CliError::Failed(format!("no backup was made: {why}")));
    }
    let events = grouped(&backup["events"].to_string());
    if is_dry {
        print_line(format!(
            "A backup would contain {events} events in {}. {} of that would have to be copied to \
             {}.",
            bytes("bytes"),
            bytes("new_bytes"),
            text("place")
        ))?;
        return Ok(());
    }
    let took_s = backup["took_ms"].as_f64().unwrap_or_default() / 1e3;
    let state = match backup["missing_files"].as_u64().unwrap_or_default() {
        0 if backup["lacks_journey_rows"] == true => {
            "lacks damaged journey rows (see `tallymesh lake repair`)".to_owned()
        }
        0 => "is complete".to_owned(),
        files => format!("lacks {files} history files that are lost or archived"),
    };
    print_line(format!(
        "Backup {} {state}: {events} events in {}, of which {} were new. Node {} wrote it to {} in \
         {took_s:.1} s.",
        text("id"),
        bytes("bytes"),
        bytes("new_bytes"),
        text("node"),
        text("place")
    ))?;
    if backup["encrypted"] != true {
        eprintln!(
            "It is not encrypted. Anybody who can read it has all events, the secrets of tenants \
             and the passwords of alert channels: restrict access to it, or set backup.key_file."
        );
    }
    if let Some(removed) = outcome["removed"].as_u64().filter(|removed| *removed > 0) {
        print_line(format!("Deleted {removed} older backups."))?;
    }
    if let Some(warning) = outcome["warning"].as_str() {
        eprintln!("{warning}");
    }
    Ok(())
}

async fn show(url: &str, seal: Option<Seal>, output: OutputArgs) -> Result<(), CliError> {
    let place = open(url)?;
    let all = list(&place).await.map_err(CliError::Failed)?;
    let mut table = Table::new([
        "backup",
        "made",
        "cluster",
        "shards",
        "events",
        "bytes",
        "new_bytes",
        "problem",
    ]);
    for Listed { id, cluster } in &all {
        match Vault::new(&place, cluster).with_key(seal.clone()).read(id).await {
            Ok(manifest) => table.row(vec![
                json!(id),
                json!(rfc3339(manifest.made_ms)),
                json!(cluster),
                json!(manifest.shards.len()),
                json!(manifest.events()),
                json!(manifest.bytes()),
                json!(manifest.new_bytes),
                json!(manifest.gap()),
            ]),
            Err(why) => {
                table.row(vec![
                    json!(id),
                    Value::Null,
                    json!(cluster),
                    Value::Null,
                    Value::Null,
                    Value::Null,
                    Value::Null,
                    json!(why),
                ]);
            }
        }
    }
    if table.is_empty() && output.format == Format::Table {
        print_line(format!("There are no backups in {}.", place.name()))?;
        return Ok(());
    }
    table.print(output.format)
}

async fn verify(
    url: &str,
    which: &WhichArgs,
    seal: Option<Seal>,
    drop_damaged: bool,
) -> Result<(), CliError> {
    let place = open(url)?;
    let Listed { id, cluster } = which.find(&place).await?;
    let vault = Vault::new(&place, &cluster).with_key(seal);
    let manifest: Manifest = vault.read(&id).await.map_err(CliError::Failed)?;
    let mut pieces: Vec<_> = manifest.pieces().collect();
    pieces.sort();
    pieces.dedup();
    let mut bar =
        Progress::new("verify", Some(pieces.iter().map(|piece| piece.1).sum()), Unit::Bytes)
            .counting("pieces");
    let from = &vault;
    let reading: Vec<_> = pieces
        .into_iter()
        .map(|piece| async move { (piece, from.check(piece).await.map(Result::err)) })
        .collect();
    let mut reading = futures::stream::iter(reading).buffered(PIECES_AT_ONCE);
    let (mut damaged, mut unread, mut read, mut bytes) = (Vec::new(), Vec::new(), 0, 0);
    while let Some((piece, checked)) = reading.next().await {
        read += 1;
        bytes += piece.1;
        bar.update(bytes, read);
        match checked {
            Ok(damage) => damaged.extend(damage.map(|why| (piece, why))),
            Err(why) => unread.push(why),
        }
    }
    bar.finish();
    if let Some(why) = unread.first() {
        let count = unread.len();
        let doubt = format!(
            "{count} of {read} pieces could not be read, and may be intact. The first: {why}"
        );
        if damaged.is_empty() {
            return Err(CliError::Failed(format!("backup {id} is not verified: {doubt}")));
        }
        eprintln!("{doubt}");
    }
    if damaged.is_empty() {
        print_line(format!(
            "Backup {id} is intact: {} pieces, {}, and all checksums match.",
            grouped(&read.to_string()),
            size(bytes)
        ))?;
        if let Some(gap) = manifest.gap() {
            print_line(gap)?;
        }
        return Ok(());
    }
    for (piece, why) in &damaged {
        eprintln!("{why}");
        if drop_damaged {
            vault.remove_piece(&piece.0).await.map_err(CliError::Failed)?;
        }
    }
    let next = if drop_damaged {
        "They were deleted. The next backup writes them again, if the cluster still has their data"
    } else {
        "Restore another backup, or use --drop-damaged, so that the next backup writes them again"
    };
    Err(CliError::Failed(format!(
        "backup {id} is damaged: {} of {read} pieces are damaged or missing. {next}",
        damaged.len()
    )))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: BackupArgs,
    }

    #[cfg(feature = "lake")]
    #[tokio::test]
    async fn a_piece_that_cannot_be_read_is_not_dropped_as_damaged() {
        let dir = tempfile::tempdir().expect("a directory");
        let url = dir.path().display().to_string();
        let manifest = json!({
            "id": "1", "made_ms": 0, "cluster_id": "c", "cluster": "", "node": "",
            "new_bytes": 0, "metadata": [["a1", 0], ["a2", 0]], "shards": [],
        });
        let (place, manifest) = (open(&url).unwrap(), serde_json::from_value(manifest).unwrap());
        Vault::new(&place, "c").write(&manifest).await.expect("writes");
        place.write("objects/c/a/a1", "damaged".into()).await.expect("writes");
        let [damaged, unreadable] =
            ["a1", "a2"].map(|name| dir.path().join("objects/c/a").join(name));
        std::os::unix::fs::symlink(&unreadable, &unreadable).expect("links to itself");

        let newest = WhichArgs { backup: None, cluster: None };
        let told = verify(&url, &newest, None, true).await.expect_err("damaged").to_string();
        assert!(told.contains("1 of 2 pieces are damaged"), "{told}");
        assert!(unreadable.is_symlink() && !damaged.exists());

        std::os::unix::fs::symlink(&damaged, &damaged).expect("links to itself");
        let told = verify(&url, &newest, None, true).await.expect_err("unknown").to_string();
        assert!(told.contains("is not verified: 2 of 2"), "{told}");
    }

    #[test]
    fn a_word_that_looks_like_a_command_is_not_taken_for_a_folder() {
        let parse = |words: &str| Line::try_parse_from(format!("backup {words}").split(' '));
        for words in ["cancel", "status", "ls", "restore", "dry-run", "--keep 1 list"] {
            let told = parse(words).expect_err(words).to_string();
            assert!(told.contains("a folder of that name, write ./"), "{told}");
        }
        for place in ["./cancel", "cancel/", "/backups", ".", "2027-01-01", "s3://bucket"] {
            assert_eq!(parse(place).expect(place).args.make.to.as_deref(), Some(place));
        }
        assert!(parse("list backups").expect("a command").args.action.is_some());
    }
}
