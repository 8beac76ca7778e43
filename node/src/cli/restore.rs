//! `tallymesh restore`: creates a data directory from a backup. A node can then start from that
//! directory as usual.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tallymesh_cli::CliError;
use tallymesh_cli::output::progress::{Progress, Unit};
use tallymesh_cli::output::{grouped, print_line, size};
use tallymesh_protocol::time::rfc3339;

use super::backup::{KeyArgs, WhichArgs, open};
use crate::backup::erasures::repeat::people;
use crate::backup::make::writer;
use crate::backup::restore::{
    Choices, Forecast, Forgotten, RestoredKeys, check, forecast, restore,
};
use crate::backup::seal::Seal;
use crate::backup::vault::Vault;
use crate::boot::{Machine, configured};
use crate::config::Sources;
use crate::config::units::Period;

const EXAMPLES: &str = "\
Examples:
  Restore the newest backup to ./tallymesh-data, and start a node with it:
    tallymesh restore /backups/tallymesh
    tallymesh serve

  For a cluster of any size, restore on the first node, with its usual configuration; the other \
                        nodes start with empty directories and join it:
    tallymesh restore s3://backups/tallymesh --config cluster.toml --node n1

  Restore a copy for experiments, next to the running cluster:
    tallymesh restore s3://backups/tallymesh --data-dir ./copy
    tallymesh serve --data-dir ./copy --http 127.0.0.1:7170

  Keep the raw events of an old backup, although they have passed their retention:
    tallymesh restore /backups/tallymesh --set retention.raw=forever

If a restore was interrupted, run the same command again to resume it.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct RestoreArgs {
    /// Backup location: a directory, or s3://bucket/prefix[?endpoint=http://host:port], with
    /// credentials from this command's environment
    from: String,
    #[command(flatten)]
    which: WhichArgs,
    #[command(flatten)]
    key: KeyArgs,
    /// Configuration file of the node that will use the restored data
    #[arg(long, value_name = "FILE", env = "TALLYMESH_CONFIG")]
    config: Option<PathBuf>,
    /// Name of that node [node.name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Data directory to create; it must be empty or not exist [node.data_dir]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Override a setting; repeatable. A retention given here extends that of the backup
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    /// Enable alert notifications right away. By default they are silenced, because the old cluster
    /// may still be sending them
    #[arg(long)]
    with_alerts: bool,
    /// Bring back the people who were forgotten since the backup, as after a mistaken request. By
    /// default the node forgets them again
    #[arg(long)]
    with_forgotten_people: bool,
    /// Accept the API keys that were revoked or rotated since the backup, as after a mistake. By
    /// default they end as they did in the old cluster
    #[arg(long)]
    with_revoked_keys: bool,
    /// Only show what would be restored
    #[arg(long)]
    dry_run: bool,
}

/// How often progress is shown.
const SHOW_EVERY: Duration = Duration::from_millis(200);

pub async fn run(args: RestoreArgs) -> Result<(), CliError> {
    let flags = [("node.name", args.node), ("node.data_dir", args.data_dir)];
    let flags = flags.into_iter().filter_map(|(path, value)| Some((path, value?))).collect();
    let RestoreArgs { with_alerts, with_forgotten_people, with_revoked_keys, .. } = args;
    let mut choices =
        Choices { with_alerts, with_forgotten_people, with_revoked_keys, ..Choices::default() };
    let mut sets = Vec::new();
    for set in &args.set {
        match set.trim().split_once('=').filter(|(name, _)| name.starts_with("retention.")) {
            Some((name, value)) => {
                choices.retention.insert(name.trim().to_owned(), value.trim().to_owned());
            }
            None => sets.push(set.clone()),
        }
    }
    let has_sets = !sets.is_empty();
    let sources = Sources { file: args.config, sets, flags, ..Sources::from_environment() };
    let config = configured(&sources).map_err(|e| CliError::Usage(e.to_string()))?;
    let machine = Machine::this_one();
    let place = open(&args.from)?;
    let found = args.which.find(&place).await?;
    let seal = match args.key.seal()? {
        None => Seal::read(&config.backup.key_file).map_err(CliError::Usage)?,
        given => given,
    };
    let vault = Vault::new(&place, &found.cluster).with_key(seal);
    let manifest = vault.read(&found.id).await.map_err(CliError::Failed)?;
    check(&config, &machine, &manifest).map_err(CliError::Failed)?;
    let forecast =
        forecast(&config, &machine, &vault, &manifest, &choices).await.map_err(CliError::Failed)?;
    let (dir, events) = (&config.node.data_dir, grouped(&manifest.events().to_string()));
    let what =
        format!("{events} events in {} shards, {}", manifest.shards.len(), size(manifest.bytes()));
    let tell_gap = || manifest.gap().map_or(Ok(()), print_line);
    let has_own_key = config.auth.key().is_ok_and(|key| !key.is_empty());
    let tell_keys = |keys| print_line(about_keys(keys, with_revoked_keys, has_own_key));
    if args.dry_run {
        print_line(format!(
            "Backup {} of cluster {} contains {what}. It fits into {dir}.",
            found.id, found.cluster
        ))?;
        tell_gap()?;
        print_line(about_forgotten(forecast.forgotten.as_ref(), manifest.made_ms))?;
        tell_keys(&forecast.keys)?;
        return warn(&forecast);
    }
    warn(&forecast)?;
    let (far, mut bar) = (
        writer::Progress::default(),
        Progress::new("restore", Some(manifest.bytes()), Unit::Bytes).counting("bytes"),
    );
    let restored = {
        let mut work =
            std::pin::pin!(restore(&config, &machine, &vault, &manifest, &choices, &far));
        loop {
            tokio::select! {
                restored = &mut work => break restored,
                () = tokio::time::sleep(SHOW_EVERY) => {
                    let done = far.done.load(Ordering::Relaxed);
                    bar.update(done, done);
                }
            }
        }
    };
    let took = bar.finish();
    let restored = restored.map_err(CliError::Failed)?;
    let except = if forecast.expired.is_empty() { "" } else { ", except for what has expired" };
    print_line(format!(
        "Restored backup {} into {dir} in {:.1} s: {what}. All shards were opened and checked: \
         they contain as many events as the backup{except}.",
        found.id,
        took.as_secs_f64()
    ))?;
    tell_gap()?;
    print_line(format!(
        "It is a new cluster, {}, and independent of the old one.",
        restored.cluster_id
    ))?;
    if restored.is_silent {
        print_line(
            "Alerts are silenced. Once the old cluster is gone, run: tallymesh alerts silence '*' \
             --lift",
        )?;
    }
    if let Some(horizon) = restored.horizon {
        let advice = if horizon.is_enough {
            "You can resend the events since the backup, and none is counted twice: event ids are \
             now remembered for"
        } else {
            "Resend only events that are not in the backup, or they count twice: it is too old, as \
             event ids are remembered for at most"
        };
        print_line(format!(
            "{advice} {}. Afterwards, reset that with: tallymesh cluster settings dedup.horizon={}",
            Period::ms(horizon.after_ms / 1_000 * 1_000),
            Period::ms(horizon.before_ms)
        ))?;
    }
    print_line(about_forgotten(restored.forgotten.as_ref(), manifest.made_ms))?;
    tell_keys(&restored.keys)?;
    if !choices.retention.is_empty() {
        print_line(
            "The retention that you requested stays in effect until you change it with `tallymesh \
             cluster settings`.",
        )?;
    }
    if has_sets {
        print_line("The node needs the same --set options: only a retention is saved.")?;
    }
    let start = if forecast.exceeded.is_empty() {
        "Now start the node as usual, with this data directory."
    } else {
        "To keep all history, you must start the node with the disk settings above, and with this \
         data directory."
    };
    print_line(format!("{start} Other nodes join it with empty ones."))
}

/// Says what becomes of the people who were forgotten since a backup was made.
fn about_forgotten(forgotten: Option<&Forgotten>, made_ms: i64) -> String {
    let Some(forgotten @ Forgotten { queued, last_ms, .. }) = forgotten else {
        return "People who were forgotten since the backup are back, as you requested.".to_owned();
    };
    let mut lines = Vec::new();
    if let Some(last_ms) = last_ms {
        lines.push(format!(
            "Once started, the node forgets {} again, as requested since the backup. The last \
             request on record is from {}: repeat any later ones.",
            people(*queued),
            rfc3339(*last_ms)
        ));
    } else {
        let none = "No request to forget people is on record since the backup.";
        lines.push(format!("{none} If there were any, repeat them."));
    }
    lines.extend(forgotten.advice(made_ms));
    lines.join("\n")
}

/// Says which API keys will not work, and which do again. `has_own` is whether the node is
/// configured with an admin key.
fn about_keys(keys: &RestoredKeys, with_revoked: bool, has_own: bool) -> String {
    if !keys.has_any {
        return "The backup has no API keys. If you have made any since, make new ones.".to_owned();
    }
    let ended = if with_revoked {
        "API keys that were revoked since the backup work again, as you requested."
    } else if keys.ended.is_empty() {
        "No revoked API key is on record since the backup. If there were any, revoke them again."
    } else {
        &format!(
            "API keys end as they did in the old cluster: {}. Revoke any others again.",
            keys.listed()
        )
    };
    let warning = if keys.has_admin || has_own {
        ""
    } else {
        "\nWarning: no admin key in the backup stays valid. To create one, start the node with a \
         key of your own in TALLYMESH_AUTH__ADMIN_KEY."
    };
    format!("{ended} Keys that are newer than the backup do not work.{warning}")
}

fn warn(forecast: &Forecast) -> Result<(), CliError> {
    if !forecast.expired.is_empty() {
        print_line(format!(
            "Warning: whatever the backup has of the following has passed its retention, and will \
             be deleted from the restored data:\n  {}\nTo keep it, restore into an empty directory \
             with a longer retention, such as --set retention.raw=forever. Raising it after the \
             restore is too late.",
            forecast.expired.join("\n  ")
        ))?;
    }
    if !forecast.exceeded.is_empty() {
        print_line(format!(
            "Warning: with these settings and this disk, the node may delete the oldest history \
             once it has started:\n  {}",
            forecast.exceeded.join("\n  ")
        ))?;
    }
    Ok(())
}
