use super::*;
use crate::definition::DEFAULT_URL;
use crate::query::request::QueryParams;

fn resolve(pairs: &[(&str, &str)]) -> Result<Resolved, Problem> {
    let definition = MetricDefinition {
        name: "departures".to_owned(),
        event: vec!["flight_departed".to_owned()],
        dimensions: vec![
            "carrier".to_owned(),
            "properties.origin".to_owned(),
            "country".to_owned(),
        ],
        value: "properties.air_time_min".to_owned(),
        filter: Vec::new(),
        description: String::new(),
    };
    let set = DefinitionSet::compile(1, vec![definition]).expect("valid");
    let params =
        QueryParams::from_pairs([("range", "1h")].iter().chain(pairs).copied()).expect("names");
    let query = MetricQuery::parse(&params).expect("valid");
    let resolved = Resolved::of(&query, &set)?;
    assert_eq!(Resolved::of_events(&query, &set).group_names, resolved.group_names);
    Ok(resolved)
}

#[test]
fn default_metrics_have_three_dimensions_and_the_event_name() {
    let resolved = resolve(&[
        ("metric", "*"),
        ("group_by", "event,country,country_code,device"),
        ("filter", "!source:web|"),
    ])
    .expect("known");
    assert_eq!(resolved.selector, MetricSelector::All);
    assert_eq!(
        resolved.group_by,
        [DimensionRef::EventName, DimensionRef::Index(2), DimensionRef::Index(1)]
    );
    assert_eq!(resolved.group_names, ["event", "country_code", "device_type"]);
    let filter = DimensionFilter {
        dimension: DimensionRef::Index(0),
        negated: true,
        values: vec![Some("web".to_owned()), None],
        like: None,
    };
    assert_eq!(resolved.filters, [filter]);
}

#[test]
fn defined_metrics_have_their_own_dimensions_in_either_spelling() {
    let resolved = resolve(&[
        ("metric", "departures"),
        ("group_by", "properties.carrier,origin,country_code"),
    ])
    .expect("known");
    assert_eq!(resolved.selector, MetricSelector::Defined("departures".to_owned()));
    assert_eq!(resolved.group_by, [0, 1, 2].map(DimensionRef::Index));
    assert_eq!(resolved.group_names, ["carrier", "properties.origin", "country"]);
}

#[test]
fn unknown_properties_are_read_from_events() {
    let ask = |text: &str| {
        let params = text.split('&').filter_map(|pair| pair.split_once('='));
        let query = MetricQuery::parse(
            &QueryParams::from_pairs([("range", "1h")].into_iter().chain(params)).expect("names"),
        );
        query.and_then(|query| Resolved::with_events(&query, &DefinitionSet::default()))
    };
    let pages = ask("metric=page_view&group_by=page,country&filter=campaign:spring&\
                     agg=sum(properties.amount),users(account)")
    .expect("kept");
    let MetricSelector::Events(ad_hoc) = &pages.selector else { panic!("{pages:?}") };
    assert_eq!(
        (pages.group_names, pages.filters),
        (vec!["page".to_owned(), "country_code".to_owned()], Vec::new())
    );
    assert_eq!(ad_hoc.names, Some(["page_view".to_owned()].into()));
    assert_eq!(
        (ad_hoc.value.as_str(), ad_hoc.users_of.as_deref()),
        ("properties.amount", Some("account"))
    );
    assert_eq!(ad_hoc.filters, [Filter::parse("campaign:spring").expect("a filter")]);
    assert_eq!(
        ask("metric=page_view&group_by=country&agg=sum(value)").expect("counted").selector,
        MetricSelector::Event("page_view".to_owned())
    );
    let services = ask("metric=page_view&group_by=service").expect("it may be a property");
    assert!(matches!(services.selector, MetricSelector::Events(_)), "{services:?}");
    assert!(ask("metric=page_view&group_by=properties.contry_code").is_ok());
    for text in ["metric=a&agg=sum(x),max(y)", "metric=a&agg=sum(x),max", "metric=a&agg=count(x)"] {
        assert_eq!(ask(text).expect_err(text).field.as_deref(), Some("agg"));
    }
}

#[test]
fn a_name_that_resembles_a_dimension_is_a_likely_typo() {
    let typo = |group_by: &str| {
        let pairs = [("metric", "page_view"), ("range", "1h"), ("group_by", group_by)];
        let query = MetricQuery::parse(&QueryParams::from_pairs(pairs).expect("names"));
        likely_typo(&query.expect("valid"), &DefinitionSet::default())
            .map(|(name, problem)| (name.to_owned(), problem))
    };
    let (name, slip) = typo("event,device,contry_code").expect("a slip");
    assert_eq!(name, "contry_code");
    assert!(slip.did_you_mean.is_some() && slip.detail.contains("properties."), "{slip:?}");
    for name in ["country", "plan", "properties.contry_code"] {
        assert_eq!(typo(name), None);
    }
}

#[test]
fn a_metric_made_from_an_old_one_escapes_its_commas() {
    let filter = vec!["plan:a,b:c".to_owned()];
    let old =
        MetricDefinition { name: "old".to_owned(), filter, ..crate::definition::ready_made() };
    let set = DefinitionSet::compile(1, vec![old]).expect("valid");
    let pairs = [("metric", "old"), ("range", "1h"), ("group_by", "page")];
    let query = MetricQuery::parse(&QueryParams::from_pairs(pairs).expect("names"));
    let made = metric_for(&query.expect("a question"), &set).expect("a metric");
    assert_eq!(made.filter, [r"plan:a\,b\:c"]);
}

#[test]
fn an_ad_hoc_query_can_be_saved_as_a_metric() {
    let known =
        MetricDefinition { filter: vec!["plan:pro".to_owned()], ..crate::definition::ready_made() };
    let set =
        DefinitionSet::compile(1, vec![MetricDefinition { name: "known".to_owned(), ..known }])
            .expect("valid");
    let keep = |text: &str| {
        let params = text.split('&').filter_map(|pair| pair.split_once('='));
        let query = MetricQuery::parse(
            &QueryParams::from_pairs([("range", "1h")].into_iter().chain(params)).expect("names"),
        );
        metric_for(&query.expect("a question"), &set)
    };
    for (text, name, events, dimensions, value) in [
        (
            "metric=signup&group_by=plan,country",
            "signup_by_plan_and_country",
            &["signup"][..],
            &["plan", "country"][..],
            "value",
        ),
        ("metric=buy&agg=sum(amount)", "buy_amount", &["buy"], &[], "properties.amount"),
        (
            "metric=buy&agg=p95(amount)&filter=properties.team:a",
            "buy_by_team",
            &["buy"],
            &["properties.team"],
            "properties.amount",
        ),
        (
            "metric=*&filter=event:a|b&group_by=event,plan",
            "events_by_plan",
            &["a", "b"],
            &["event", "plan"],
            "value",
        ),
        (
            "metric=known&group_by=plan",
            "known_by_plan",
            &["feature_used"],
            &["feature", "plan"],
            "value",
        ),
    ] {
        let kept = keep(text).expect(text);
        assert_eq!((kept.name.as_str(), kept.value.as_str()), (name, value), "{text}");
        assert_eq!(
            (&kept.event[..], &kept.dimensions[..]),
            (
                &events.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()[..],
                &dimensions.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()[..]
            ),
            "{text}"
        );
        assert!(DefinitionSet::compile(1, vec![kept]).is_ok(), "{text}");
    }
    assert_eq!(
        keep("metric=known&group_by=plan").expect("kept").filter,
        ["plan:pro"],
        "it counts what the other one does"
    );
    for (text, field) in [
        ("metric=signup&group_by=country", "metric"),
        ("metric=*&group_by=plan", "metric"),
        ("metric=signup&agg=users(account)", "agg"),
        ("metric=signup&filter=user_id:ada", "filter"),
        ("metric=signup&exact=1&agg=users", "exact"),
    ] {
        assert_eq!(keep(text).expect_err(text).field.as_deref(), Some(field), "{text}");
    }
}

#[test]
fn an_unknown_dimension_is_refused_with_the_most_similar_one() {
    for (metric, name, value, guess) in [
        ("page_view", "group_by", "contry_code", Some("country_code")),
        ("page_view", "group_by", "contry", Some("country")),
        ("page_view", "filter", "devise:tv", Some("device")),
        ("departures", "filter", "devise:tv", None),
        ("departures", "filter", "carier:UA", Some("carrier")),
        ("departures", "group_by", "event", None),
        ("page_view", "filter", "zzz:1", None),
    ] {
        let problem = resolve(&[("metric", metric), (name, value)]).expect_err("unknown");
        assert_eq!(
            (problem.code, problem.status, problem.field.as_deref()),
            (ErrorCode::UnknownDimension, 422, Some(name))
        );
        assert_eq!(problem.did_you_mean.as_deref(), guess, "{problem:?}");
        assert_eq!(problem.detail.contains("/v1/definitions"), guess.is_none(), "{problem:?}");
    }
}

#[test]
fn an_error_about_an_uncounted_dimension_contains_the_command_that_defines_it() {
    let detail = |pairs: &[(&str, &str)]| resolve(pairs).expect_err("unknown").detail;
    let command = |body: &str| {
        format!("curl {DEFAULT_URL}/v1/definitions -H 'content-type: application/json' -d '{body}'")
    };
    let plan = detail(&[
        ("metric", "signup"),
        ("group_by", "plan,country"),
        ("filter", "properties.team:a"),
    ]);
    let body = r#"{"dimensions":["plan","country","properties.team"],"event":["signup"],"name":"signup_by_plan_and_country_and_team"}"#;
    assert!(plan.ends_with(&command(body)), "{plan}");
    let quoted = detail(&[("metric", "it's"), ("group_by", "plan")]);
    assert!(
        quoted.ends_with(&command(
            r#"{"dimensions":["plan"],"event":["it'\''s"],"name":"it_s_by_plan"}"#
        )),
        "{quoted}"
    );
    let any = detail(&[("metric", "*"), ("group_by", "plan"), ("filter", "event:signup")]);
    assert!(any.contains(r#""event":["signup"],"name":"events_by_plan""#), "{any}");
    let own = detail(&[("metric", "departures"), ("group_by", "gate")]);
    assert!(
        own.contains(r#""dimensions":["carrier","properties.origin","country","gate"]"#)
            && own.contains("air_time_min"),
        "{own}"
    );
    let there = detail(&[("metric", "flight_departed"), ("group_by", "carrier")]);
    assert!(there.ends_with("Ask for the metric `departures`, which has it"), "{there}");
}
