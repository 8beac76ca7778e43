//! `tallymesh cluster actors`: the supervision tree of each node.

use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json};

const EXAMPLES: &str = "\
Examples:
  List the actors of all nodes and their state:
    tallymesh cluster actors

  List only actors that have failed:
    tallymesh cluster actors -o json | jq '.data[] | select(.failure)'";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ActorsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: ActorsArgs) -> Result<(), CliError> {
    let actors: Value = Client::new(&args.server)?.get_json("/v1/cluster/actors", &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&actors);
    }
    as_table(&actors)?.print(args.output.format)
}

/// Names each actor with its supervisors, such as `shards/shard-3`.
fn as_table(actors: &Value) -> Result<Table, CliError> {
    let actors = actors["data"]
        .as_array()
        .ok_or_else(|| CliError::Failed("the answer has no list of actors".to_owned()))?;
    let mut table = Table::new(["node", "actor", "state", "restarts", "waiting", "last failure"]);
    for actor in actors {
        let (parent, name) = (
            actor["parent"].as_str().unwrap_or_default(),
            actor["name"].as_str().unwrap_or_default(),
        );
        let path = if parent == "node" { name.to_owned() } else { format!("{parent}/{name}") };
        let waiting = actor["waiting"].as_object().map(|waiting| {
            let (count, unit) = (
                waiting["count"].as_u64().unwrap_or_default(),
                waiting["unit"].as_str().unwrap_or_default(),
            );
            format!("{count} {unit}")
        });
        let field = |name: &str| actor.get(name).cloned().unwrap_or(Value::Null);
        table.row(vec![
            field("node"),
            json!(path),
            field("state"),
            field("restarts"),
            json!(waiting),
            field("failure"),
        ]);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_becomes_a_table() {
        let actors = json!({"data": [
            {"node": "n1", "parent": "node", "name": "log-writer", "state": "running", "restarts": 1, "failure": "panicked",
                "waiting": {"count": 512, "unit": "bytes"}},
            {
                "node": "n1",
                "parent": "shards",
                "name": "shard-3",
                "state": "failed",
                "restarts": 1,
                "failure": "entry 17",
                "waiting": null
            },
        ]});
        let csv = as_table(&actors).expect("a list").to_csv();
        assert!(
            csv.contains(
                "n1,log-writer,running,1,512 bytes,panicked\r\nn1,shards/shard-3,failed,1,,entry \
                 17"
            ),
            "{csv}"
        );
        assert!(as_table(&json!({})).is_err());
    }
}
