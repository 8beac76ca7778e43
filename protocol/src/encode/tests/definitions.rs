//! A metric definition can never make an event fail.

use super::*;

#[test]
fn texts_too_long_for_a_dimension_count_as_other() {
    let long = "x".repeat(DIMENSION_BYTES_MAX + 1);
    let list = vec![
        metric("a", &["e"], &["source"], "value", &[]),
        metric("b", &["e"], &["p", "q"], "properties.p", &["!q:skip"]),
    ];
    let fits = format!(r#"{{"event":"e","properties":{{"p":"{}","q":"x"}}}}"#, &long[1..]);
    let over = format!(r#"{{"event":"e","properties":{{"p":"{long}","q":"x"}}}}"#);
    let encoded = encode(list, &[&fits, &over, &over]);
    assert_eq!(encoded.events, 3);
    let derived: Vec<String> = rows(&encoded).1.into_iter().map(|(key, _)| key).collect();
    let fits = format!("0 b|{}|x", &long[1..]);
    assert_eq!(derived, ["0 a|-", "0 a|-", "0 a|-", "0 b|__other__|x", "0 b|__other__|x", &fits]);
}

#[test]
fn rows_of_defined_metrics_are_limited_and_totals_stay_exact() {
    let dimensions: Vec<String> = (0..16).map(|i| format!("p{i}")).collect();
    let dimensions: Vec<&str> = dimensions.iter().map(String::as_str).collect();
    let list =
        (0..8).map(|i| metric(&format!("wide{i}"), &["e"], &dimensions, "value", &[])).collect();
    let mut encoder = encoder(list);
    for i in 0..400u32 {
        let properties: Vec<String> = (0..16).map(|d| format!("\"p{d}\":\"{i:0>1000}\"")).collect();
        let raw = format!("{{\"event\":\"e\",\"properties\":{{{}}}}}", properties.join(","));
        encoder.push(i, &parse_event(&raw).expect("valid")).expect("valid");
    }
    let encoded = encoder.finish();
    let bytes: usize = encoded.parts.iter().map(|(_, part)| part.len()).sum();
    assert!(bytes < DERIVED_BYTES_MAX + (1 << 20), "{bytes}");
    let derived = rows(&encoded).1;
    let others = derived.iter().filter(|(key, _)| key.ends_with("|__other__")).count();
    assert!(
        derived.len() == 3_200 && others > 0 && others < 1_500,
        "{others} of {}",
        derived.len()
    );
}
