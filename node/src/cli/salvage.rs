//! `tallymesh salvage`: shows what is left of a single node's damaged files, and continues with it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde_json::json;
use tallymesh_actors::Salvage;
use tallymesh_cli::CliError;
use tallymesh_cli::admin::cluster::ExceptionArgs;
use tallymesh_cli::output::progress::{Progress, Unit};
use tallymesh_cli::output::{Format, Table, print_line, prompt};
use tallymesh_cluster::meta::{MetaState, MissedChanges};
use tallymesh_node_services::node::machine::node_options;
use tallymesh_protocol::hash::named_shards;
use tallymesh_protocol::time::rfc3339;

use crate::backup::erasures::missed::{Exceptions, Missed};
use crate::boot::{Machine, configured};
use crate::config::Sources;
use crate::replay::order;

const EXAMPLES: &str = "\
Examples:
  Stop the node, and see what would be lost:
    tallymesh salvage --data-dir /var/lib/tallymesh --dry-run

  Continue without that:
    tallymesh salvage --data-dir /var/lib/tallymesh

Run it as the user of the node. If you still have the damaged or missing files somewhere, put them \
back instead. Nodes of a fleet get their data from the others: see ops/damaged-files.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct SalvageArgs {
    /// Configuration file of the node
    #[arg(long, value_name = "FILE", env = "TALLYMESH_CONFIG")]
    config: Option<PathBuf>,
    /// Name of the node [node.name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Its data directory [node.data_dir]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Let shards whose snapshots are damaged or missing begin again, without their history
    #[arg(long)]
    give_up: bool,
    #[command(flatten)]
    exceptions: ExceptionArgs,
    /// Only show what would be lost
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(args: SalvageArgs) -> Result<(), CliError> {
    let flags = [("node.name", args.node), ("node.data_dir", args.data_dir)];
    let flags = flags.into_iter().filter_map(|(path, value)| Some((path, value?))).collect();
    let sources = Sources { file: args.config, flags, ..Sources::from_environment() };
    let config = configured(&sources).map_err(|e| CliError::Usage(e.to_string()))?;
    let owner =
        Path::new(&config.node.data_dir).join("cluster.json").metadata().map_or(0, |of| of.uid());
    if owner != 0 && rustix::process::geteuid().is_root() {
        return Err(CliError::Usage(format!(
            "the node could not write to files that root makes: run this as its user, for example \
             with sudo -u '#{owner}'"
        )));
    }
    let (machine, mut bar) = (Machine::this_one(), None);
    let plan = Salvage::plan(&node_options(&config, &machine), |done, all| {
        let new = || Progress::new("reading", Some(all.into()), Unit::Events).counting("shards");
        bar.get_or_insert_with(new).update(done.into(), done.into());
    });
    bar.map(Progress::finish);
    let plan = plan.map_err(|e| CliError::Failed(e.to_string()))?;
    if !plan.is_needed() {
        print_line(
            "There is nothing to salvage: the log is complete, and all shards load. For other \
             files, see ops/damaged-files.md.",
        )?;
        return Ok(());
    }
    show(&plan, machine.clock.wall_ms())?;
    let mut changes = MissedChanges::default();
    if !plan.has_all_metadata() {
        let ExceptionArgs { with_forgotten_people, with_revoked_keys } = args.exceptions;
        let but = Exceptions { with_forgotten_people, with_revoked_keys };
        let state = MetaState::clone(&plan.state);
        let missed = Missed::find(&config.backup.url, state, but, machine.clock.wall_ms()).await;
        let missed =
            missed.map_err(|why| CliError::Failed(format!("nothing was changed: {why}")))?;
        missed.notes.iter().try_for_each(print_line)?;
        changes = missed.changes;
    }
    if args.dry_run {
        return Ok(());
    }
    let emptied = emptied(&plan);
    if !emptied.is_empty() && !args.give_up {
        return Err(CliError::Failed(format!(
            "nothing was changed: giving up {} needs --give-up",
            named_shards(&emptied)
        )));
    }
    if !args.yes {
        let answer = prompt("The damaged files are moved aside.", "Continue? [y/N]")?;
        if !["y", "yes"].contains(&answer.as_str()) {
            return Err(CliError::Failed("nothing was changed".to_owned()));
        }
    }
    let now_ms = machine.clock.wall_ms();
    let cut = (0..).zip(&plan.shards).filter(|(_, shard)| !shard.log.is_whole);
    // An empty shard has nothing that finished orders would change.
    let set_back = cut.map(|(number, shard)| (number, shard.as_of_ms.unwrap_or(now_ms))).collect();
    // With the new orders, so that no two get the same name.
    let mut state = MetaState::clone(&plan.state);
    let added = changes.commands.iter().try_for_each(|command| state.apply(command.clone()));
    added.map_err(CliError::Failed)?;
    let repeated = order::repeat(&state, &set_back, now_ms).map_err(CliError::Failed)?;
    changes.commands.extend(repeated);
    let aside = plan.run(changes).await.map_err(|e| CliError::Failed(e.to_string()))?;
    print_line(format!(
        "Done: start the node. The old files are in {}, where no retention or deletion reaches \
         their events; remove them yourself.",
        aside.display()
    ))?;
    Ok(())
}

/// The shards that lose their snapshots, and with them their history.
fn emptied(plan: &Salvage) -> Vec<u16> {
    let lacking = plan.lacking().into_keys();
    lacking.filter(|shard| plan.shards[usize::from(*shard)].damage.is_some()).collect()
}

fn show(plan: &Salvage, now_ms: i64) -> Result<(), CliError> {
    plan.damage().try_for_each(print_line)?;
    let mut table = Table::new(["shard", "events kept", "may lack what arrived after"]);
    for (number, shard) in plan.shards.iter().enumerate().filter(|(_, of)| !of.log.is_whole) {
        let since = shard.as_of_ms.map_or_else(|| "the beginning".to_owned(), rfc3339);
        table.row(vec![json!(number), json!(shard.events), json!(since)]);
    }
    if table.is_empty() && plan.is_interrupted {
        print_line(
            "This finishes an earlier run, whose old files are in damaged/. Once the node runs, \
             `tallymesh cluster losses` shows what was lost.",
        )?;
    } else if table.is_empty() {
        print_line("No events are lost.")?;
    } else {
        print_line("")?;
        table.print(Format::Table)?;
        if let Some(from) = plan.loss(now_ms).late_from_ms.map(rfc3339) {
            print_line(format!("\nLate events were arriving then, dated back to {from}."))?;
        }
        print_line(
            "\nAnswers about that time will say that they are incomplete, until you have sent the \
             events again and dismissed the loss (`tallymesh cluster losses`). Then repeat the \
             requests of that time to delete events or profiles, or to forget people.",
        )?;
    }
    let emptied = emptied(plan);
    if !emptied.is_empty() {
        let shards = named_shards(&emptied);
        print_line(format!(
            "All history of {shards} is given up. A backup may lose less than that."
        ))?;
    }
    if !plan.is_lossless() {
        print_line(
            "If you export to ClickHouse, copy its tables first: the node overwrites them.",
        )?;
    }
    if !plan.has_all_metadata() {
        print_line(
            "Changes of keys, metrics and settings since metadata.json was written may be undone.",
        )?;
    }
    Ok(())
}
