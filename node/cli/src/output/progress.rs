//! Shows the progress of a long task on stderr: as a bar on a terminal, else as a line every few
//! seconds.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use super::grouped;

const LINE_EVERY: Duration = Duration::from_secs(2);

/// The unit of the bar's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Events,
    /// Bytes of a file. The number of events is shown as text.
    Bytes,
    /// Anything else, such as minutes of generated traffic.
    Percent,
}

#[derive(Debug)]
pub struct Progress {
    bar: ProgressBar,
    what: &'static str,
    counts: &'static str,
    is_terminal: bool,
    started: Instant,
    last_line: Instant,
}

impl Progress {
    /// Creates a progress bar; `total` is `None` if unknown.
    pub fn new(what: &'static str, total: Option<u64>, unit: Unit) -> Self {
        let is_terminal = std::io::stderr().is_terminal();
        let bar = match total {
            Some(total) => ProgressBar::new(total),
            None => ProgressBar::no_length(),
        };
        bar.set_draw_target(if is_terminal {
            ProgressDrawTarget::stderr_with_hz(10)
        } else {
            ProgressDrawTarget::hidden()
        });
        let counts = match unit {
            Unit::Events => "{human_pos}/{human_len}  ",
            Unit::Bytes => "{bytes}/{total_bytes}  ",
            Unit::Percent => "{percent:>3} %  ",
        };
        let template = match total {
            // The message comes last, where a narrow terminal cuts it off.
            Some(_) => {
                format!("{{prefix}}  {{bar:20.cyan/blue}}  {counts}{{eta}} left  {{wide_msg}}")
            }
            None => "{prefix}  {spinner}  {elapsed}  {wide_msg}".to_owned(),
        };
        if let Ok(style) = ProgressStyle::with_template(&template) {
            bar.set_style(style.progress_chars("━━╌"));
        }
        bar.set_prefix(what);
        let now = Instant::now();
        Self { bar, what, counts: "events", is_terminal, started: now, last_line: now }
    }

    /// Sets the name of the things being counted, if they are not events.
    pub fn counting(self, counts: &'static str) -> Self {
        Self { counts, ..self }
    }

    /// Sets the position, and the number of events.
    pub fn update(&mut self, position: u64, events: u64) {
        self.update_with(position, events, "");
    }

    /// Like `update`, with additional text.
    pub fn update_with(&mut self, position: u64, events: u64, more: &str) {
        let per_second = events as f64 / self.started.elapsed().as_secs_f64().max(0.001);
        let text = format!(
            "{} {}, {}/s{more}",
            grouped(&events.to_string()),
            self.counts,
            grouped(&format!("{per_second:.0}"))
        );
        self.move_to(position);
        self.describe(text);
    }

    pub fn move_to(&self, position: u64) {
        self.bar.set_position(position);
    }

    /// Says what is being done at the current position, in place of the rate.
    pub fn describe(&mut self, text: String) {
        let position = self.bar.position();
        if self.is_terminal {
            self.bar.set_message(text);
        } else if self.last_line.elapsed() >= LINE_EVERY {
            self.last_line = Instant::now();
            let percent = self
                .bar
                .length()
                .filter(|&l| l > 0)
                .map(|l| format!("{} % ", position.min(l) * 100 / l))
                .unwrap_or_default();
            eprintln!("{}: {percent}{text}", self.what);
        }
    }

    /// Prints a line above the bar.
    pub fn say(&self, line: &str) {
        if self.is_terminal {
            self.bar.println(line);
        } else {
            eprintln!("{line}");
        }
    }

    /// Removes the bar, and returns the elapsed time.
    pub fn finish(self) -> Duration {
        self.bar.finish_and_clear();
        self.started.elapsed()
    }
}
