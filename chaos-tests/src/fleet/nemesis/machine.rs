//! Faults that use features of the operating system. Network namespaces and the small disk need
//! root, and report an error without it.

pub mod clock;
pub mod failing_sync;
pub mod full_disk;
pub mod network;

use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, Result, bail, ensure};

/// Checks that this process runs as root. `what` names the feature that needs root, for the error
/// message.
///
/// # Errors
/// This process does not run as root.
pub fn need_root(what: &str) -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "{what} needs root: run this as root, or leave it out"
    );
    Ok(())
}

/// Runs a program and waits until it exits.
///
/// # Errors
/// The program is not installed, or fails.
pub fn run(words: &[&str]) -> Result<String> {
    let [program, args @ ..] = words else { bail!("no program") };
    let Output { status, stdout, stderr } =
        Command::new(program).args(args).output().with_context(|| format!("running {program}"))?;
    ensure!(status.success(), "{}: {}", words.join(" "), String::from_utf8_lossy(&stderr).trim());
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Returns the first of these paths that exists.
///
/// # Errors
/// Fails if none exists. `package` names the package that provides the file.
pub fn find<'a>(paths: &[&'a str], package: &str) -> Result<&'a str> {
    paths
        .iter()
        .copied()
        .find(|path| Path::new(path).exists())
        .with_context(|| format!("none of {paths:?} is there: install {package}"))
}
