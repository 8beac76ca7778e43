//! `tallymesh demo` with a single node, which runs in this process. Everything else is in
//! [`tallymesh_cli::demo`].

use tallymesh_cli::client::KeyArgs;
use tallymesh_cli::demo::{DemoArgs, reachable, run_fleet, send_traffic};
use tallymesh_cli::traffic::demo::definitions::definitions;
use tallymesh_cli::{CliError, end_with, interrupted};

use super::serve::{deaf, shut_down, start_unless};
use crate::boot::{configured, logs};
use crate::config::{Config, Secret, Sources};
use crate::ids::IdGenerator;

/// Electing the first leaders logs warnings, which would only confuse somebody who tries the
/// product.
const LOG_LEVEL: &str = "logs.level=warn,openraft=error";

pub async fn run(args: DemoArgs) -> Result<(), CliError> {
    if !(args.rate > 0.0 && args.rate <= 100_000.0) {
        return Err(CliError::Usage(format!(
            "--rate {}: must be over 0 and at most 100000",
            args.rate
        )));
    }
    args.ends_with.map(end_with).transpose()?;
    if args.nodes == 1 { run_one(args).await } else { run_fleet(&args).await }
}

async fn run_one(args: DemoArgs) -> Result<(), CliError> {
    if args.restart {
        return Err(CliError::Usage(
            "--restart needs --nodes 2 or more: a single node runs in this process and ends with \
             it"
            .to_owned(),
        ));
    }
    let mut config = config(&args)?;
    // The demo traffic uses its own key, so that it keeps flowing when the user creates keys, even
    // after a restart.
    let mut key = args.key.clone();
    if !key.is_given() {
        let random = IdGenerator::new().map_err(|e| {
            CliError::Failed(format!("the operating system provides no random numbers: {e}"))
        })?;
        config.auth.own_key = Secret(format!("{:032x}", random.next()));
        key = KeyArgs::of(config.auth.own_key.clone());
    }
    logs::start(&config.logs).map_err(CliError::Failed)?;
    let mut stop = std::pin::pin!(interrupted());
    let node = start_unless(stop.as_mut(), config).await?;
    let url = reachable(&node.url());
    let sent = tokio::select! {
        sent = send_traffic(&args, key, &url) => sent,
        stopped = stop => stopped.map_err(deaf),
    };
    eprintln!("\nStopping: finishing running requests ...");
    shut_down(node).await;
    sent?;
    eprintln!("Stopped. No events are lost, and the next demo continues from here.");
    Ok(())
}

fn config(args: &DemoArgs) -> Result<Config, CliError> {
    let mut sources = Sources::from_environment();
    // The terminal belongs to the banner and the progress bar, so the log shows only problems.
    if !sources.env.iter().any(|(name, _)| name == "TALLYMESH_LOGS__LEVEL") {
        sources.sets.push(LOG_LEVEL.to_owned());
    }
    sources.sets.extend(args.open.then(|| "auth.open=true".to_owned()));
    sources.flags.push(("node.data_dir", args.data_dir().display().to_string()));
    sources.flags.extend(args.http.clone().map(|addr| ("http.addr", addr)));
    let mut config = configured(&sources).map_err(|e| CliError::Usage(e.to_string()))?;
    config.metrics = definitions();
    // Sample data is not worth a refusal to start.
    config.node.downtime_max = crate::config::units::Keep::Forever;
    Ok(config)
}
