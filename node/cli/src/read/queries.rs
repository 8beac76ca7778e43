//! `tallymesh queries ls | cancel`: lists and cancels running queries.

use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  List running queries, oldest first:
    tallymesh queries ls

  Cancel one:
    tallymesh queries cancel node-1-42";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct QueriesArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List running queries on all nodes
    Ls(LsArgs),
    /// Cancel a query; its client gets an error
    Cancel(CancelArgs),
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct CancelArgs {
    /// Id of the query, from `queries ls`
    id: String,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: QueriesArgs) -> Result<(), CliError> {
    match args.action {
        Action::Ls(args) => list(args).await,
        Action::Cancel(args) => cancel(args).await,
    }
}

async fn list(args: LsArgs) -> Result<(), CliError> {
    let running: Value = Client::new(&args.server)?.get_json("/v1/queries", &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&running);
    }
    let table = as_table(&running)?;
    if table.is_empty() {
        eprintln!("No queries are running.");
        return Ok(());
    }
    table.print(args.output.format)
}

fn as_table(running: &Value) -> Result<Table, CliError> {
    let queries = running["data"]
        .as_array()
        .ok_or_else(|| CliError::Failed("the answer has no list of queries".to_owned()))?;
    let mut table = Table::new(["id", "age", "kind", "client", "shards", "question"]);
    for query in queries {
        let age_s = query["age_ms"].as_f64().unwrap_or_default() / 1e3;
        let shards = format!("{}/{}", query["shards"]["answered"], query["shards"]["asked"]);
        let field = |name: &str| query.get(name).cloned().unwrap_or(Value::Null);
        table.row(vec![
            field("id"),
            json!(format!("{age_s:.1} s")),
            field("kind"),
            field("client"),
            json!(shards),
            field("question"),
        ]);
    }
    Ok(table)
}

async fn cancel(args: CancelArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let id: String = form_urlencoded::byte_serialize(args.id.as_bytes()).collect();
    client.send(client.request(Method::DELETE, &format!("/v1/queries/{id}"))).await?;
    print_text(&format!("cancelled {}\n", args.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_queries_become_a_table() {
        let running = json!({"data": [
            {"id": "n1-7", "node": "n1", "kind": "metric", "question": "metric=*&range=90d", "client": "10.0.0.9", "age_ms": 12_345,
                "shards": {"asked": 16, "answered": 3}},
            {
                "id": "n2-1",
                "node": "n2",
                "kind": "live",
                "question": "metric=a&range=1h",
                "client": null,
                "age_ms": 50,
                "shards": {"asked": 0, "answered": 0}
            },
        ]});
        let csv = as_table(&running).expect("a list").to_csv();
        assert!(
            csv.contains(
                "n1-7,12.3 s,metric,10.0.0.9,3/16,metric=*&range=90d\r\nn2-1,0.1 s,live,,0/0,"
            ),
            "{csv}"
        );
        assert!(as_table(&json!({})).is_err());
    }
}
