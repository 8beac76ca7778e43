//! Runs all targets on the corpus and on random mutations of it. `make fuzz` tries more of them.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use tallymesh_fuzz::mutate::{Random, mutate};
use tallymesh_fuzz::{INPUT_BYTES_MAX, TARGETS};
use tallymesh_protocol::event::batch::{BATCH_MAGIC, BATCH_VERSION};
use tallymesh_protocol::query::wire::decode_answers;

/// Number of mutations for each target, which take some seconds without optimisation.
/// `TALLYMESH_FUZZ_FACTOR` multiplies it.
const RUNS: usize = 1_000;

type Inputs = Vec<(PathBuf, Vec<u8>)>;

/// The committed corpus by target. It is an archive, so that searches do not find thousands of
/// small files.
static CORPUS: LazyLock<BTreeMap<&str, Inputs>> = LazyLock::new(|| {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus.tar.gz");
    let unpacked = tempfile::tempdir().expect("a directory");
    let tar = Command::new("tar")
        .arg("-xzf")
        .arg(&archive)
        .arg("-C")
        .arg(unpacked.path())
        .status()
        .expect("tar is installed");
    assert!(tar.success(), "{} cannot be unpacked", archive.display());
    TARGETS
        .iter()
        .map(|(target, _)| (*target, inputs(&unpacked.path().join("corpus").join(target))))
        .collect()
});

fn inputs(dir: &Path) -> Inputs {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir)
        .expect("a corpus")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    let read = |path: PathBuf| {
        (
            Path::new("corpus").join(path.strip_prefix(dir).expect("below it")),
            std::fs::read(&path).expect("a file"),
        )
    };
    paths.into_iter().map(read).collect()
}

/// Runs one input. If it fails, it is saved as a file that can be replayed.
fn try_input(name: &str, input: &[u8], origin: &str) {
    let target = TARGETS.iter().find(|(known, _)| *known == name).expect("a target").1;
    if std::panic::catch_unwind(|| target(input)).is_err() {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("finding-{name}"));
        std::fs::write(&path, input).expect("written");
        panic!(
            "{origin} fails; saved as {}: add it to the corpus of {name} once the error is fixed \
             (ops/fuzz/README.md)",
            path.display()
        );
    }
}

fn run(name: &str) {
    let corpus = &CORPUS[name];
    assert!(corpus.len() >= 20, "{name} has hardly any corpus");
    for (path, input) in corpus {
        assert!(input.len() <= INPUT_BYTES_MAX);
        try_input(name, input, &path.display().to_string());
    }
    let factor =
        std::env::var("TALLYMESH_FUZZ_FACTOR").ok().and_then(|n| n.parse().ok()).unwrap_or(1);
    let mut random = Random::new(RandomState::new().build_hasher().finish());
    for _ in 0..RUNS * factor {
        let mut input = corpus[random.below(corpus.len())].1.clone();
        let other = &corpus[random.below(corpus.len())].1;
        mutate(&mut random, &mut input, other);
        try_input(name, &input, "a mutation");
    }
}

/// Asserts that the corpus has an input of the current format version. Inputs of other versions are
/// refused at their first bytes, so they test nothing.
fn assert_some(name: &str, is_of_this_version: impl Fn(&[u8]) -> bool) {
    let is_some =
        CORPUS[name].iter().any(|(_, input)| input.get(1..).is_some_and(&is_of_this_version));
    assert!(is_some, "{name} has no corpus of the present version");
}

#[test]
fn bodies_are_read_as_a_naive_reader_reads_them() {
    run("events");
}

#[test]
fn queries_are_planned_without_gaps_and_pages_add_up() {
    run("queries");
}

#[test]
fn batches_are_refused_or_counted_as_columns_add_up() {
    let header = [&BATCH_MAGIC[..], &BATCH_VERSION.to_le_bytes()].concat();
    assert_some("batches", |bytes| bytes.starts_with(&header));
    run("batches");
}

#[test]
fn recovered_logs_hold_what_was_written_or_stop() {
    run("segments");
}

#[test]
fn queries_and_answers_between_nodes_are_refused_or_read_within_bounds() {
    assert_some("wire", |bytes| decode_answers(bytes).is_ok());
    run("wire");
}
