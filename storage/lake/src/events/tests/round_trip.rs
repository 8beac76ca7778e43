//! Random events are the same in files as in their batches, whichever shortcuts the writer takes.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

/// A member of an object. Lengths lie around those at which texts are read in another way.
fn member() -> impl Strategy<Value = String> {
    let name = || select(&["t", "fifteen_letters", "sixteen__letters"][..]);
    let text = prop_oneof![9 => "[aé,}]{0,2}", 9 => "a{13,16}[bc]", 3 => "a{30,33}", 1 => r#"a{0,17}\\["\\n]"#];
    let number = select(&["0", "-0", "7", "-1.5", "1.50", "1e3", "12345678901234567890"][..]);
    let odd = select(
        &[
            r#""t":1"#,
            r#""n":"1""#,
            r#""b":null"#,
            r#""n":true"#,
            r#" "t" : "a""#,
            r#""t":["a"]"#,
            r#""n":1 "#,
        ][..],
    );
    prop_oneof![
        12 => (name(), text).prop_map(|(name, text)| format!(r#""{name}":"{text}""#)),
        4 => number.prop_map(|number| format!(r#""n":{number}"#)),
        4 => any::<bool>().prop_map(|is_true| format!(r#""b":{is_true}"#)),
        1 => odd.prop_map(str::to_owned),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn ids_and_properties_come_back_as_they_were_sent(
        objects in vec(vec(member(), 0..4), 150),
        // Ids are UUIDs up to this event, and mixed after it.
        mixed_from in 0..250usize,
        sessions in 1..200usize,
    ) {
        let event = |(n, members): (usize, &Vec<String>)| {
            let id = |number: usize| match n >= mixed_from && n % 3 == 0 {
                true => format!("{number:0width$}", width = n % 20),
                false => format!("00000000-0000-4000-8000-{number:012x}"),
            };
            let session = if n % 5 == 0 { "null".to_owned() } else { format!("{:?}", id(n % sessions)) };
            format!(
                r#"{{"event":"e{}","event_id":"{}","session_id":{session},"timestamp":{},"properties":{{{}}}}}"#,
                n % 140,
                id(n),
                T0 + n as i64 * 37 % 100,
                members.join(",")
            )
        };
        let mut state = shard_of(&objects.iter().enumerate().map(event).collect::<Vec<_>>());
        let open = OpenEvents::default();
        let ask = |state: &ShardState| ["t", "n", "b"].map(|by| counted_by(state, &open, by, "!t:x"));
        let (before, counts) = (found(&state, &open, None), ask(&state));
        leave(&mut state, &mut Typing::default());
        let after = found(&state, &open, None);
        prop_assert_eq!((after.0.len(), after.1), (150, true));
        for (before, after) in before.0.iter().zip(&after.0) {
            prop_assert_eq!(before, after);
        }
        prop_assert_eq!(ask(&state), counts);
    }
}
