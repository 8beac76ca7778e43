//! `tallymesh alerts ...`: manages alert rules, and the channels that they notify.

mod file;

use std::path::PathBuf;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_protocol::alert::templates;

use self::file::RulesFile;
use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  Start from a template for your type of product (web-site, saas, shop, api):
    tallymesh alerts template shop > alerts.toml
    tallymesh alerts apply alerts.toml

  Test a rule against the last month; this fails if it would have sent more than two messages:
    tallymesh alerts test alerts.toml --rule purchases_dropped --range 30d --max 2

  Silence a rule during maintenance:
    tallymesh alerts silence purchases_dropped --for 2h --why \"we are moving\"

  Find what the events in a rule's latest incident have in common:
    tallymesh alerts cause purchases_dropped

  Send a test message to a channel:
    tallymesh alerts try ops

Rules and channels are explained in docs/alerts.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AlertsArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List rules and their state
    #[command(alias = "ls")]
    List(ListArgs),
    /// List incidents, newest first
    Incidents(ListArgs),
    /// Find what the events in a rule's latest incident have in common
    Cause(CauseArgs),
    /// Create or update channels and rules from a file; any not in the file are kept
    Apply(ApplyArgs),
    /// Test the rules in a file against historical data, without sending notifications
    Test(TestArgs),
    /// Silence a rule's notifications
    Silence(SilenceArgs),
    /// Delete a rule
    Rm(NameArgs),
    /// List channels
    Channels(ListArgs),
    /// Send a test message to a channel
    Try(NameArgs),
    /// Print example rules for a type of product
    Template {
        /// Type of product
        #[arg(value_parser = clap::builder::PossibleValuesParser::new(templates::names()))]
        name: String,
    },
}

#[derive(Debug, clap::Args)]
struct ListArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct NameArgs {
    /// Name of the rule
    name: String,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct CauseArgs {
    /// Name of the rule
    name: String,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct ApplyArgs {
    /// TOML file with [[channels]] and [[alerts]], or - for standard input. Values such as env:NAME
    /// are read from the environment
    file: PathBuf,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct TestArgs {
    /// TOML file with [[alerts]], or - for standard input
    file: PathBuf,
    /// Test only this rule
    #[arg(long, value_name = "NAME")]
    rule: Option<String>,
    /// How far back to test
    #[arg(long, value_name = "TIME", default_value = "7d")]
    range: String,
    /// Fail if a rule would have sent more messages than this
    #[arg(long, value_name = "N")]
    max: Option<u64>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct SilenceArgs {
    /// Name of a rule, or '*' for all
    name: String,
    /// Duration of the silence, such as 2h [default: until lifted]
    #[arg(long = "for", value_name = "TIME")]
    lasts: Option<String>,
    /// Silence only groups with this value
    #[arg(long, value_name = "DIMENSION=VALUE")]
    label: Vec<String>,
    /// Reason for the silence, shown to other users
    #[arg(long, value_name = "TEXT", default_value = "")]
    why: String,
    /// Lift all silences on the rule
    #[arg(long, conflicts_with_all = ["lasts", "label", "why"])]
    lift: bool,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: AlertsArgs) -> Result<(), CliError> {
    match args.action {
        Action::List(args) => {
            list(
                &args,
                "/v1/alerts",
                "There are no alert rules. `tallymesh alerts template saas` prints some examples.",
                of_rules,
            )
            .await
        }
        Action::Incidents(args) => {
            list(&args, "/v1/incidents", "There were no incidents.", of_incidents).await
        }
        Action::Channels(args) => {
            list(
                &args,
                "/v1/channels",
                "There are no channels. docs/alerts.md explains how to create one.",
                of_channels,
            )
            .await
        }
        Action::Cause(args) => cause(args).await,
        Action::Apply(args) => apply(args).await,
        Action::Test(args) => test(args).await,
        Action::Silence(args) => silence(args).await,
        Action::Rm(NameArgs { name, server }) => {
            let client = Client::new(&server)?;
            client
                .send(client.request(Method::DELETE, &format!("/v1/alerts/{}", in_path(&name))))
                .await?;
            eprintln!("Deleted {name}.");
            Ok(())
        }
        Action::Try(NameArgs { name, server }) => {
            let client = Client::new(&server)?;
            let said: Value = client
                .json(
                    client
                        .send(client.request(
                            Method::POST,
                            &format!("/v1/channels/{}/test", in_path(&name)),
                        ))
                        .await?,
                )
                .await?;
            if said["sent"] == true {
                eprintln!("{name} accepted the test message.");
                return Ok(());
            }
            Err(CliError::Failed(format!(
                "{name} did not accept the test message: {}",
                said["failure"].as_str().unwrap_or("it gave no reason")
            )))
        }
        Action::Template { name } => print_text(templates::text(&name).unwrap_or_default()),
    }
}

async fn list(
    args: &ListArgs,
    path: &str,
    none: &str,
    columns: fn(&[Value]) -> Table,
) -> Result<(), CliError> {
    let all: Value = Client::new(&args.server)?.get_json(path, &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&all);
    }
    let table = columns(
        all["data"]
            .as_array()
            .ok_or_else(|| CliError::Failed("the answer has no list".to_owned()))?,
    );
    if table.is_empty() {
        eprintln!("{none}");
        return Ok(());
    }
    table.print(args.output.format)
}

fn of_rules(all: &[Value]) -> Table {
    let mut table = Table::new(["name", "state", "since", "when", "to", "trouble"]);
    for alert in all {
        let to: Vec<&str> = alert["rule"]["to"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let question = &alert["rule"]["query"];
        let per = question["per"].as_str().map(|per| format!(" per {per}")).unwrap_or_default();
        let asked = ["promql", "formula", "funnel", "metric"]
            .into_iter()
            .find_map(|field| question[field].as_str().filter(|text| !text.is_empty()));
        let of_events = || {
            format!(
                "{}{per} {}",
                asked.unwrap_or("?"),
                alert["rule"]["when"].as_str().unwrap_or_default()
            )
            .trim()
            .to_owned()
        };
        let when = alert["rule"]["fleet"].as_str().map_or_else(of_events, str::to_owned);
        table.row(vec![
            alert["name"].clone(),
            alert["state"].clone(),
            alert["since"].clone(),
            json!(when),
            json!(to.join(", ")),
            trouble_of(alert),
        ]);
    }
    table
}

fn trouble_of(alert: &Value) -> Value {
    match (&alert["troubles"][0], &alert["judged_from"]) {
        (Value::String(trouble), Value::String(from)) => {
            json!(format!("{trouble}; this will change at {from}"))
        }
        (trouble, _) => trouble.clone(),
    }
}

/// The state of each delivery, such as `ops taken, pager refused`.
fn deliveries(incident: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let one =
        |delivery: &Value| format!("{} {}", text(&delivery["channel"]), text(&delivery["state"]));
    incident["deliveries"].as_array().into_iter().flatten().map(one).collect::<Vec<_>>().join(", ")
}

fn of_incidents(all: &[Value]) -> Table {
    let mut table = Table::new(["rule", "from", "to", "groups", "worst", "told"]);
    for incident in all {
        let groups = incident["groups"].as_array().map_or(0, Vec::len) as u64
            + incident["more"].as_u64().unwrap_or(0);
        table.row(vec![
            incident["rule"].clone(),
            incident["from"].clone(),
            incident["to"].clone(),
            json!(groups),
            incident["groups"][0]["says"].clone(),
            json!(deliveries(incident)),
        ]);
    }
    table
}

fn of_channels(all: &[Value]) -> Table {
    let mut table = Table::new(["name", "kind", "host", "last", "failure"]);
    for channel in all {
        table.row(
            ["name", "kind", "host", "last", "failure"]
                .map(|column| channel[column].clone())
                .to_vec(),
        );
    }
    table
}

async fn cause(args: CauseArgs) -> Result<(), CliError> {
    let CauseArgs { name, server, output } = args;
    let client = Client::new(&server)?;
    let all: Value = client.get_json("/v1/incidents", &[]).await?;
    let last = all["data"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|incident| incident["rule"] == name.as_str());
    let id = last
        .and_then(|incident| incident["id"].as_str())
        .ok_or_else(|| CliError::Failed(format!("{name} had no incident")))?;
    let found: Value =
        client.get_json(&format!("/v1/incidents/{}/cause", in_path(id)), &[]).await?;
    if output.format == Format::Json {
        return print_json(&found);
    }
    let mut table = Table::new(["property", "value", "since", "events", "expected"]);
    for suspect in found["suspects"].as_array().into_iter().flatten() {
        table.row(
            ["dimension", "value", "since", "now", "expected"]
                .map(|column| suspect[column].clone())
                .to_vec(),
        );
    }
    if table.is_empty() {
        let looked: Vec<&str> =
            found["looked"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        eprintln!(
            "Nothing stands out: the events changed alike in all properties ({}).",
            looked.join(", ")
        );
        return Ok(());
    }
    table.print(output.format)
}

async fn apply(args: ApplyArgs) -> Result<(), CliError> {
    let RulesFile { channels, alerts } = RulesFile::read(&args.file)?;
    let client = Client::new(&args.server)?;
    // Channels first, because rules refer to them.
    for (name, channel) in &channels {
        client
            .send(
                client
                    .request(Method::PUT, &format!("/v1/channels/{}", in_path(name)))
                    .json(channel),
            )
            .await?;
        eprintln!("channel {name}: saved");
    }
    for (name, rule) in &alerts {
        let saved: Value = client
            .json(
                client
                    .send(
                        client
                            .request(Method::PUT, &format!("/v1/alerts/{}", in_path(name)))
                            .json(rule),
                    )
                    .await?,
            )
            .await?;
        eprintln!("alert {name}: saved");
        for warning in saved["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str)
        {
            eprintln!("  {warning}");
        }
    }
    Ok(())
}

async fn test(args: TestArgs) -> Result<(), CliError> {
    let RulesFile { alerts, .. } = RulesFile::read(&args.file)?;
    let client = Client::new(&args.server)?;
    let wanted: Vec<_> = alerts
        .into_iter()
        .filter(|(name, _)| args.rule.as_ref().is_none_or(|rule| rule == name))
        .collect();
    if wanted.is_empty() {
        return Err(CliError::Usage(format!("{} does not contain that rule", args.file.display())));
    }
    let (mut all, mut noisy) = (Vec::new(), Vec::new());
    for (name, rule) in wanted {
        let asked = json!({"rule": rule, "range": args.range});
        let mut tried: Value = client
            .json(client.send(client.request(Method::POST, "/v1/alerts/test").json(&asked)).await?)
            .await?;
        let messages = tried["messages"].as_u64().unwrap_or(0);
        let incidents = tried["incidents"].as_array_mut().map(std::mem::take).unwrap_or_default();
        eprintln!(
            "{name}: {} incidents, {messages} messages since {}",
            incidents.len(),
            tried["from"].as_str().unwrap_or("?")
        );
        if let Some(needs) = tried["young"]["needs"].as_str() {
            let from = tried["young"]["judged_from"].as_str().unwrap_or("then");
            eprintln!(
                "  it cannot be evaluated yet: it needs {needs} of history, which will be there \
                 at {from}"
            );
        }
        all.extend(incidents.into_iter().map(|mut incident| {
            incident["rule"] = json!(name);
            incident
        }));
        if args.max.is_some_and(|max| messages > max) {
            noisy.push(name);
        }
    }
    let table = of_incidents(&all);
    if !table.is_empty() || args.output.format != Format::Table {
        table.print(args.output.format)?;
    }
    match (noisy.is_empty(), args.max) {
        (false, Some(max)) => {
            Err(CliError::Failed(format!("more than {max} messages: {}", noisy.join(", "))))
        }
        _ => Ok(()),
    }
}

async fn silence(args: SilenceArgs) -> Result<(), CliError> {
    let SilenceArgs { name, lasts, label, why, lift, server } = args;
    let client = Client::new(&server)?;
    let path = format!("/v1/alerts/{}/silence", in_path(&name));
    if lift {
        client.send(client.request(Method::DELETE, &path)).await?;
        eprintln!("{name} sends notifications again.");
        return Ok(());
    }
    let mut labels = serde_json::Map::new();
    for label in &label {
        let (dimension, value) = label
            .split_once('=')
            .ok_or_else(|| CliError::Usage(format!("--label {label}: write DIMENSION=VALUE")))?;
        labels.insert(dimension.to_owned(), json!(value));
    }
    let mut asked = json!({"labels": labels, "why": why});
    if let Some(lasts) = &lasts {
        asked["for"] = json!(lasts);
    }
    client.send(client.request(Method::POST, &path).json(&asked)).await?;
    eprintln!(
        "{name} sends no notifications{}.",
        lasts.map_or_else(
            || " until the silence is lifted".to_owned(),
            |lasts| format!(" for {lasts}")
        )
    );
    Ok(())
}
