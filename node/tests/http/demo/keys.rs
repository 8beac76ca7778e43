//! The key commands of the demo, tested on a pseudo terminal.

use rustix::termios::LocalModes;

use crate::http::terminal::Session;

#[test]
fn keys_kill_a_node_and_bring_it_back_and_the_terminal_is_given_back() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let arguments =
        ["demo", "--nodes", "3", "--rate", "0.2", "--http", "127.0.0.1:0", "--data-dir"];
    let mut session = Session::start(|command| {
        command.args(arguments).arg(dir.path()).env("TALLYMESH_DISK__READONLY_BELOW", "1MiB");
    });
    let before = session.modes();
    session.until("to kill a node");
    session.until("events acked");
    session.press(b"?");
    session.until("press k to kill a node");
    assert!(
        !session.modes().local_modes.intersects(LocalModes::ICANON | LocalModes::ECHO),
        "single keys"
    );
    session.press(b"k");
    session.until("✗ n3");
    session.until("was killed (SIGKILL)");
    session.until(" took over ");
    session.until("writes continued ");
    session.press(b"k");
    session.until("there would be no majority");
    session.press(b"r");
    session.until("n3 was restarted");
    session.until("n3 is ready again");
    session.press(b"\x03");
    session.until("Stopped. No events are lost");
    assert_eq!(session.exit_code(), Some(0));
    let after = session.modes();
    assert_eq!(
        (after.local_modes, after.input_modes, after.output_modes),
        (before.local_modes, before.input_modes, before.output_modes)
    );
    assert_eq!(format!("{:?}", after.special_codes), format!("{:?}", before.special_codes));
}
