//! `tallymesh cluster losses`: lists and dismisses what recoveries may have lost.

use reqwest::Method;
use serde_json::{Value, json};

use super::view::ranges;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, confirm, print_json};

const EXAMPLES: &str = "\
`tallymesh cluster recover` may lose acknowledged events. Answers about their time then say that
they are incomplete, and the history files and the last backup that may hold them are kept.
Send again only what arrived in that time, whatever its date, and do so soon: an `event_id` is
recognised only for `dedup.horizon`, outages aside. The list says how long that leaves you.

Examples:
  List the losses:
    tallymesh cluster losses

  An import of events since March was running, which the recovery could not know:
    tallymesh cluster losses --adjust 1 --from 2026-03-01

  Dismiss one, after its events have been sent again:
    tallymesh cluster losses --dismiss 1";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, group(clap::ArgGroup::new("dates").multiple(true)))]
pub struct LossesArgs {
    /// Say how the events of this loss are dated, in place of the recovery's estimate
    #[arg(long, value_name = "ID", requires = "dates", conflicts_with = "dismiss")]
    adjust: Option<u32>,
    /// No lost event is dated earlier: a day in UTC, or RFC 3339
    #[arg(long, value_name = "TIME", group = "dates", requires = "adjust")]
    #[arg(conflicts_with = "dismiss")]
    from: Option<String>,
    /// All lost events are dated earlier
    #[arg(long, value_name = "TIME", group = "dates", requires = "adjust")]
    #[arg(conflicts_with = "dismiss")]
    to: Option<String>,
    /// Let answers count as complete again, and delete the files that were kept for this loss
    #[arg(long, value_name = "ID")]
    dismiss: Option<u32>,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', requires = "dismiss")]
    yes: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: LossesArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    if let Some(id) = args.dismiss {
        if !args.yes {
            confirm(&format!(
                "Answers will no longer mention loss {id}, and history files and backups that may \
                 be the last copy of its events will be deleted. Do not continue if `tallymesh \
                 audit` finds files missing: these may be the ones that replaced them."
            ))?;
        }
        client.send(client.request(Method::DELETE, &format!("/v1/cluster/losses/{id}"))).await?;
        eprintln!("Dismissed loss {id}.");
        return Ok(());
    }
    if let Some(id) = args.adjust {
        let request = client.request(Method::PUT, &format!("/v1/cluster/losses/{id}"));
        client.send(request.json(&json!({"from": args.from, "to": args.to}))).await?;
    }
    let all: Value = client.get_json("/v1/cluster/losses", &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&all);
    }
    let mut table = Table::new(["id", "dated from", "arrived from", "to", "shards"]);
    for loss in all["data"].as_array().into_iter().flatten() {
        let from = loss["from"].as_str().unwrap_or("the beginning");
        let shards: Vec<u16> = serde_json::from_value(loss["shards"].clone()).unwrap_or_default();
        table.row(vec![
            loss["id"].clone(),
            json!(from),
            json!(loss["arrived_from"].as_str().unwrap_or(from)),
            loss["to"].clone(),
            json!(ranges(&shards)),
        ]);
    }
    let windows = all["windows"].as_array().cloned().unwrap_or_default();
    for lost in &windows {
        let [grain, tenant, from, to] =
            ["grain", "tenant", "from", "to"].map(|name| lost[name].as_str().unwrap_or_default());
        eprintln!("Some {grain} windows of {tenant} were given up, from {from} to {to}.");
    }
    if let Some(before) = all["events_before"].as_str() {
        eprintln!("Some raw events from before {before} were given up. They are still counted.");
    }
    if table.is_empty() {
        if windows.is_empty() && all["events_before"].is_null() {
            eprintln!("No losses are recorded.");
        }
        return Ok(());
    }
    table.print(args.output.format)?;
    for loss in all["data"].as_array().into_iter().flatten() {
        if let Some(advice) = loss["advice"].as_str() {
            eprintln!("\nLoss {}: {advice}", loss["id"]);
        }
    }
    Ok(())
}
