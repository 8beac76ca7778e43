//! Reads single key presses from the terminal. The terminal's settings are restored when this is
//! dropped, before a panic message, and when a shell takes over.

use std::io::IsTerminal;
use std::sync::Once;

use parking_lot::Mutex;
use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
};

/// Input of this many bytes or more at once is ignored: it was not typed but, for example, pasted.
const TYPED_BYTES_MAX: usize = 64;
const ESCAPE: u8 = 0x1b;

/// The terminal's settings before they were changed.
static BEFORE: Mutex<Option<Termios>> = Mutex::new(None);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Kill,
    Revive,
    /// Any other printable character.
    Other,
}

/// While this exists, key presses are not echoed and need no Enter. Ctrl-C and Ctrl-Z work as
/// usual.
pub struct Keys(());

impl Keys {
    /// Starts listening for key presses. Returns `None` unless both stdin and stderr are terminals.
    pub fn listen() -> Option<Self> {
        static HOOK: Once = Once::new();
        let can_type = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        can_type.then(|| {
            HOOK.call_once(|| {
                let tell = std::panic::take_hook();
                std::panic::set_hook(Box::new(move |info| {
                    give_back();
                    tell(info);
                }));
            });
            Self(())
        })
    }

    /// The last key pressed since the previous call; never waits.
    pub fn pressed(&self) -> Option<Key> {
        if !take() {
            return None;
        }
        let mut typed = [0; TYPED_BYTES_MAX];
        let length = rustix::io::read(std::io::stdin(), &mut typed).unwrap_or(0);
        key(&typed[..length])
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        give_back();
    }
}

/// Interprets the input as one key, even if the key was held down or pressed repeatedly. Arrow keys
/// and the like begin with an escape character and are ignored.
fn key(typed: &[u8]) -> Option<Key> {
    let last =
        typed.last().filter(|_| !typed.contains(&ESCAPE) && typed.len() < TYPED_BYTES_MAX)?;
    match last {
        b'k' | b'K' => Some(Key::Kill),
        b'r' | b'R' => Some(Key::Revive),
        b' '..=b'~' => Some(Key::Other),
        _ => None,
    }
}

/// Whether this process is in the foreground. A background job would be suspended if it changed the
/// terminal's settings.
fn is_foreground() -> bool {
    tcgetpgrp(std::io::stdin()).is_ok_and(|group| group == getpgrp())
}

/// Switches the terminal to single key presses; also used to switch it back after a shell has had
/// it. Returns whether that worked.
fn take() -> bool {
    if !is_foreground() {
        return false;
    }
    let Ok(found) = tcgetattr(std::io::stdin()) else { return false };
    if !found.local_modes.contains(LocalModes::ICANON)
        && found.special_codes[SpecialCodeIndex::VMIN] == 0
    {
        return true;
    }
    let mut single = found.clone();
    single.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
    // Make reads non-blocking. Also disable Ctrl-\\, because it would end the process before the
    // terminal is restored.
    for code in [SpecialCodeIndex::VMIN, SpecialCodeIndex::VTIME, SpecialCodeIndex::VQUIT] {
        single.special_codes[code] = 0;
    }
    *BEFORE.lock() = Some(found);
    // Input typed before the switch is dropped.
    tcsetattr(std::io::stdin(), OptionalActions::Flush, &single).is_ok()
}

fn give_back() {
    // Use `try_lock`, because a panic may occur while the lock is held.
    let before = BEFORE.try_lock().and_then(|mut before| before.take());
    if let Some(before) = before.filter(|_| is_foreground()) {
        // The terminal may be gone.
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_somebody_typed_is_a_key() {
        for (typed, pressed) in [
            (&b""[..], None),
            (b"k", Some(Key::Kill)),
            (b"K", Some(Key::Kill)),
            (b"kkk", Some(Key::Kill)),
            (b"r", Some(Key::Revive)),
            (b"q", Some(Key::Other)),
            (b"\x1b[1;5R", None),
            (b"\x1bk", None),
            (b"\x1c", None),
            (b"\n", None),
            (&[b'k'; TYPED_BYTES_MAX], None),
        ] {
            assert_eq!(key(typed), pressed, "{typed:?}");
        }
    }
}
