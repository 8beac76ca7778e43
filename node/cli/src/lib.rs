//! The commands of `tallymesh` that talk to a node over HTTP, like any other client, and the
//! traffic that `seed`, `bench` and `demo` send. Each command has its own file, and the modules
//! [`read`], [`mod@write`] and [`admin`] group the commands in the same way as `node/api` groups
//! its handlers. Scripts can rely on the exit codes.
//!
//! `node/src/cli.rs` has the list of all commands. The commands that run a node or read its files
//! are next to that file.

pub mod admin;
pub mod bench;
#[cfg(feature = "chaos")]
pub mod chaos;
pub mod client;
pub mod demo;
pub mod output;
pub mod read;
mod signals;
pub mod traffic;
pub mod write;

pub use client::CliError;
pub use signals::{end_with, interrupted, unless_interrupted_again};
