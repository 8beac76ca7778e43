//! `tallymesh dashboards ...`: exports dashboards to files, for example for Git, and applies files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use reqwest::Method;
use reqwest::header::IF_MATCH;
use serde_json::Value;
use tallymesh_protocol::dashboard::{Dashboard, Panel};
use tallymesh_protocol::error::ErrorCode;

use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  Export all dashboards, each to a file named after it:
    tallymesh dashboards export --dir dashboards/

  Show what the files would change, then apply them:
    tallymesh dashboards apply dashboards/ --dry-run
    tallymesh dashboards apply dashboards/

Changes made in the web UI are not overwritten. Export them first to include them in the files.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct DashboardsArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List dashboards
    #[command(visible_alias = "list")]
    Ls(LsArgs),
    /// Print a dashboard, or write dashboards to files
    Export(ExportArgs),
    /// Create or update dashboards from files
    Apply(ApplyArgs),
    /// Delete a dashboard and its earlier versions
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct ExportArgs {
    /// Names of the dashboards [default: all]
    names: Vec<String>,
    /// Output directory; created if it does not exist
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct ApplyArgs {
    /// Files ending in .json, or directories that contain them; each dashboard is named after its
    /// file
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Overwrite changes made in the web UI
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct RmArgs {
    /// Name of the dashboard
    name: String,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: DashboardsArgs) -> Result<(), CliError> {
    match args.action {
        Action::Ls(LsArgs { server, output }) => {
            let all: Value = Client::new(&server)?.get_json("/v1/dashboards", &[]).await?;
            if output.format == Format::Json {
                return print_json(&all);
            }
            let columns = ["name", "title", "panels", "version", "changed", "by"];
            let mut table = Table::new(columns);
            for dashboard in all["data"].as_array().into_iter().flatten() {
                table.row(columns.iter().map(|name| dashboard[*name].clone()).collect());
            }
            if table.is_empty() {
                eprintln!(
                    "There are no saved dashboards yet. The page shows an automatic overview."
                );
                return Ok(());
            }
            table.print(output.format)
        }
        Action::Export(args) => export(args).await,
        Action::Apply(args) => apply(args).await,
        Action::Rm(RmArgs { name, server }) => {
            let client = Client::new(&server)?;
            client.send(client.request(Method::DELETE, &path_of(&name))).await?;
            eprintln!("Deleted the dashboard {name}.");
            Ok(())
        }
    }
}

fn path_of(name: &str) -> String {
    format!("/v1/dashboards/{}", in_path(name))
}

/// Loads a dashboard and its version.
async fn held(client: &Client, name: &str) -> Result<(Dashboard, u64), CliError> {
    let held: Value = client.get_json(&path_of(name), &[]).await?;
    let version = held["version"].as_u64().unwrap_or_default();
    let dashboard = serde_json::from_value(held["dashboard"].clone());
    let dashboard = dashboard.map_err(|e| {
        CliError::Failed(format!("`{name}` uses something that this version does not support: {e}"))
    })?;
    Ok((dashboard, version))
}

fn as_file(dashboard: &Dashboard) -> Result<String, CliError> {
    let text = serde_json::to_string_pretty(&Dashboard { applied: false, ..dashboard.clone() });
    Ok(text.map_err(|e| CliError::Failed(e.to_string()))? + "\n")
}

async fn export(ExportArgs { mut names, dir, server }: ExportArgs) -> Result<(), CliError> {
    let client = Client::new(&server)?;
    if names.is_empty() {
        let all: Value = client.get_json("/v1/dashboards", &[]).await?;
        names = all["data"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|one| one["name"].as_str())
            .map(str::to_owned)
            .collect();
    }
    let Some(dir) = dir else {
        let [name] = names.as_slice() else {
            return Err(CliError::Usage(format!(
                "there are {} dashboards: choose one to print, or a directory with --dir",
                names.len()
            )));
        };
        return print_text(&as_file(&held(&client, name).await?.0)?);
    };
    let written = |path: &Path| {
        let path = path.display().to_string();
        move |e: std::io::Error| CliError::Failed(format!("{path}: {e}"))
    };
    std::fs::create_dir_all(&dir).map_err(written(&dir))?;
    for name in &names {
        let path = dir.join(format!("{name}.json"));
        std::fs::write(&path, as_file(&held(&client, name).await?.0)?).map_err(written(&path))?;
        print_text(&format!("{}\n", path.display()))?;
    }
    Ok(())
}

/// Lists the given files and the `.json` files in the given directories, sorted and without
/// duplicates.
fn files(paths: &[PathBuf]) -> Result<Vec<PathBuf>, CliError> {
    let mut found = Vec::new();
    for path in paths {
        if path.is_dir() {
            let entries = std::fs::read_dir(path)
                .map_err(|e| CliError::Usage(format!("{}: {e}", path.display())))?;
            let files = entries.filter_map(|entry| Some(entry.ok()?.path()));
            found.extend(files.filter(|file| file.extension().is_some_and(|end| end == "json")));
        } else {
            found.push(path.clone());
        }
    }
    found.sort();
    found.dedup();
    Ok(found)
}

/// What happens to a dashboard for which there is a file.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Same,
    New,
    Changed(String),
    /// The dashboard was edited in the browser, and applying the file would lose those edits.
    Held(String),
}

fn step(file: &Dashboard, there: Option<&Dashboard>, force: bool) -> Step {
    let Some(there) = there else { return Step::New };
    if (Dashboard { applied: there.applied, ..file.clone() }) == *there {
        return Step::Same;
    }
    let differences = differences(there, file);
    if there.applied || force { Step::Changed(differences) } else { Step::Held(differences) }
}

fn differences(before: &Dashboard, after: &Dashboard) -> String {
    let named =
        |panel: &Panel| if panel.title.is_empty() { panel.id.clone() } else { panel.title.clone() };
    let of = |dashboard: &Dashboard, id: &str| {
        dashboard.panels.iter().find(|panel| panel.id == id).cloned()
    };
    let mut all = Vec::new();
    for panel in &after.panels {
        match of(before, &panel.id) {
            None => all.push(format!("+ {}", named(panel))),
            Some(old) if old != *panel => all.push(format!("~ {}", named(panel))),
            Some(_) => {}
        }
    }
    all.extend(
        before
            .panels
            .iter()
            .filter(|panel| of(after, &panel.id).is_none())
            .map(|panel| format!("- {}", named(panel))),
    );
    if all.is_empty() { "title, variables or range".to_owned() } else { all.join(", ") }
}

/// Reads and checks all files, so that a mistake in one does not leave the others half applied.
/// Returns the dashboards by name.
fn read_all(paths: &[PathBuf]) -> Result<BTreeMap<String, Dashboard>, CliError> {
    let mut all = BTreeMap::new();
    for path in files(paths)? {
        let usage = |why: String| CliError::Usage(format!("{}: {why}", path.display()));
        let name = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .ok_or_else(|| usage("invalid file name".to_owned()))?;
        let text = std::fs::read_to_string(&path).map_err(|e| usage(e.to_string()))?;
        let file: Dashboard = serde_json::from_str(&text).map_err(|e| usage(e.to_string()))?;
        file.check().map_err(|problem| usage(problem.message()))?;
        if all.insert(name.to_owned(), file).is_some() {
            return Err(usage(format!("another file is for the dashboard `{name}`, too")));
        }
    }
    Ok(all)
}

async fn apply(ApplyArgs { paths, dry_run, force, server }: ApplyArgs) -> Result<(), CliError> {
    let client = Client::new(&server)?;
    let mut held_back = 0;
    for (name, file) in read_all(&paths)? {
        let name = name.as_str();
        let there = match held(&client, name).await {
            Ok(there) => Some(there),
            Err(CliError::Refused(problem)) if problem.code == ErrorCode::NotFound => None,
            Err(other) => return Err(other),
        };
        let step = step(&file, there.as_ref().map(|(dashboard, _)| dashboard), force);
        // If the file has caught up with an edit made in the browser, the dashboard is managed by
        // the file again.
        let is_taken_over = step == Step::Same
            && !dry_run
            && there.as_ref().is_some_and(|(dashboard, _)| !dashboard.applied);
        if is_taken_over || matches!(step, Step::New | Step::Changed(_)) {
            let address =
                if dry_run { format!("{}?dry_run=true", path_of(name)) } else { path_of(name) };
            let mut request =
                client.request(Method::PUT, &address).json(&Dashboard { applied: true, ..file });
            if let Some((_, version)) = there {
                request = request.header(IF_MATCH, format!("\"{version}\""));
            }
            client.send(request).await?;
        }
        let would = if dry_run { "would be " } else { "" };
        print_text(&match step {
            Step::Same => format!("{name}: unchanged\n"),
            Step::New => format!("{name}: {would}new\n"),
            Step::Changed(what) => format!("{name}: {would}changed: {what}\n"),
            Step::Held(what) => {
                held_back += 1;
                format!("{name}: skipped, because it was changed on the page: {what}\n")
            }
        })?;
    }
    if held_back > 0 {
        let detail =
            "export the changes (`tallymesh dashboards export`), or overwrite them with --force";
        return Err(CliError::Failed(format!("{held_back} skipped: {detail}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bad_file_and_two_of_one_name_are_named_before_anything_is_applied() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |folder: &str, title: &str| {
            let folder = dir.path().join(folder);
            std::fs::create_dir(&folder).expect("made");
            let text = json!({"title": title, "panels": []}).to_string();
            std::fs::write(folder.join("shop.json"), text).expect("written");
            folder
        };
        let paths = [write("a", "A"), write("b", "B"), write("c", "")];
        assert_eq!(read_all(&paths[..1]).expect("good").len(), 1);
        let why = |paths| read_all(paths).expect_err("refused").to_string();
        assert!(why(&paths[..2]).contains("b/shop.json: another file"));
        assert!(why(&paths[2..]).contains("c/shop.json: "));
    }

    fn dashboard(texts: &[(&str, &str)], applied: bool) -> Dashboard {
        let panels: Vec<Value> = texts
            .iter()
            .map(|(id, text)| json!({"id": id, "kind": "text", "text": text}))
            .collect();
        serde_json::from_value(json!({"title": "T", "panels": panels, "applied": applied}))
            .expect("a dashboard")
    }

    #[test]
    fn files_replace_what_files_wrote_and_nothing_else() {
        let file = dashboard(&[("a", "1"), ("b", "2")], false);
        assert_eq!(step(&file, None, false), Step::New);
        assert_eq!(
            step(&file, Some(&dashboard(&[("a", "1"), ("b", "2")], true)), false),
            Step::Same
        );
        let before = dashboard(&[("a", "0"), ("c", "3")], true);
        assert_eq!(step(&file, Some(&before), false), Step::Changed("~ a, + b, - c".to_owned()));
        let by_hand = Dashboard { applied: false, ..before };
        assert_eq!(step(&file, Some(&by_hand), false), Step::Held("~ a, + b, - c".to_owned()));
        assert_eq!(step(&file, Some(&by_hand), true), Step::Changed("~ a, + b, - c".to_owned()));
        assert!(!as_file(&file).expect("JSON").contains("applied"));
    }
}
