//! Counting by kinds of events gives the same answers as judging each event by itself.

use std::ops::RangeInclusive;

use bytes::Bytes;
use tallymesh_protocol::command::{encode_replay, encode_tick};
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::{IdentityKeys, text_hash};
use tallymesh_protocol::limits::{EVENTS_GROUPS_MAX, RAW_PROPERTIES_BYTES_MAX};
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::events::{Deciding, EventMatcher, TextsRead};
use tallymesh_protocol::replay::deleted::{DeletedEvents, Numbers};
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep};
use tallymesh_protocol::retention::{FOREVER, OwnRetention, OwnTimes, Times};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_storage::raw::{Counted, Row, Tally, Verdict};
use tallymesh_storage::windows::{KeptFile, ScanStopped};

use super::*;

/// Every event passes this filter, but a query with it has to judge each of them.
const ONE_BY_ONE: &str = "!schema_version:never";

fn identities() -> IdentityKeys {
    IdentityKeys::new([7; 16])
}

struct Shard {
    state: ShardState,
    index: u64,
    now_ms: i64,
    files: ShardFiles,
    open: OpenEvents,
    /// What is asked for: seconds since `T0` from and to, and the step.
    slices: Vec<(i64, i64, u32)>,
}

impl Shard {
    fn new() -> Self {
        let mut shard = Self {
            state: ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 24 }),
            index: 0,
            now_ms: T0 + HOUR_MS,
            files: ShardFiles::open(Arc::new(SimDisk::new()), "/shard-0").expect("opens"),
            open: OpenEvents::default(),
            // Two steps with a gap between them. There are events before and after them, too.
            slices: vec![(0, 120, 0), (180, 300, 1)],
        };
        let settings =
            ShardSettings { definitions_version: 0, retention_raw_ms: None, ..initial_settings() };
        shard.apply(&encode_configure(shard.now_ms, &settings));
        shard
    }

    fn apply(&mut self, command: &Bytes) {
        self.index += 1;
        self.state.apply(self.index, command).expect("applies");
    }

    /// Sends events a minute after the last ones.
    fn send(&mut self, tenant: &str, texts: impl Iterator<Item = String>) {
        self.now_ms += MINUTE_MS;
        let times = AcceptedTimes {
            now_ms: self.now_ms,
            future_tolerance_ms: 0,
            retention_day_ms: None,
            dedup_horizon_ms: DAY_MS,
        };
        let (tenant, ids) = (Tenant::new(tenant), GeneratedIds::Random(self.index.into()));
        let mut encoder = BatchEncoder::new(1, tenant, Arc::default(), identities(), times, ids)
            .keeping_raw(true);
        for (text, index) in texts.zip(0..) {
            encoder.push(index, &parse_event(&text).expect("an event")).expect("in time");
        }
        let parts: Vec<_> = encoder.finish().parts.into_iter().map(|(_, part)| part).collect();
        self.apply(&encode_batches(self.now_ms, &parts));
    }

    fn save(&mut self) {
        let saved = self.state.save_plan().write(&self.files, b"").expect("saves");
        self.state.mark_saved(&saved);
    }

    /// Moves all events to Parquet files.
    fn leave(&mut self) -> Vec<Written> {
        self.save();
        let (leaving, mut typing) = (self.state.leaving_raw(0).expect("some"), Typing::default());
        write_events(&leaving, ShardId(0), &mut typing).expect("writes");
        agree(&mut typing);
        let written = write_events(&leaving, ShardId(0), &mut typing).expect("writes");
        let contents: Vec<&[u8]> = written.iter().map(|written| &written.bytes[..]).collect();
        let entry = leaving.entry(written.iter().map(|written| written.file.clone()).collect());
        self.apply(&encode_history(self.now_ms, &entry, &contents));
        written
    }

    fn take_back(&mut self, numbers: Vec<u64>) {
        let (tenant, metric) = ("default".to_owned(), "none".to_owned());
        let from_ms = Grain::Day.floor(T0);
        let days = vec![Days { from_ms, to_ms: from_ms + 2 * DAY_MS }];
        let of = ReplayOf {
            number: 1,
            tenant: tenant.clone(),
            metric: metric.clone(),
            definitions_version: 0,
            days: days.clone(),
            metrics: Vec::new(),
        };
        let taken = DeletedEvents { numbers: Numbers::of(numbers), ids: Vec::new() }.encode();
        let (moves, files, parts) = (self.state.moves(), Vec::new(), Vec::new());
        let (metrics, holders) = (Vec::new(), None);
        let swap = ReplayStep::Swap {
            tenant,
            metric,
            moves,
            files,
            parts,
            metrics,
            holders,
            reschedules: false,
        };
        for (step, bytes) in [
            (ReplayStep::Begin(of), &[][..]),
            (ReplayStep::Take { piece: 0, days }, &taken),
            (ReplayStep::Whole { pieces: 1 }, &[]),
            (swap, &[]),
        ] {
            self.apply(&encode_replay(self.now_ms, &ReplayEntry { attempt: 1, step }, bytes));
        }
    }

    fn ask(&self, read: AdHocQuery, wants: Wants) -> PartialAnswer {
        let slice = |&(from_s, to_s, bucket): &(i64, i64, u32)| Slice {
            from_ms: T0 + from_s * 1_000,
            to_ms: T0 + to_s * 1_000,
            grain: Grain::Minute,
            bucket,
        };
        let query = ShardQuery {
            tenant: "default".to_owned(),
            group_by: vec![DimensionRef::Index(0); read.fields.len()],
            metric: MetricSelector::Events(Box::new(read)),
            filters: Vec::new(),
            plan: ScanPlan { slices: self.slices.iter().map(slice).collect(), buckets: 2 },
            wants,
            cells_max: 1 << 20,
            apart: None,
            allows_gaps: false,
        };
        let opener = |kept: &KeptFile| {
            let open = self.open.open(&kept.file, kept.content()?).ok();
            open.map(|open| open as Arc<dyn OpenRaw>)
        };
        let prepare = || self.state.prepare(&query).with_identities(Some(identities()));
        let at_once = prepare().run(Openers { events: &opener, ..Openers::NONE }, &|| false);
        // Pauses before each file, as if none were on this machine.
        let mut paused = prepare();
        paused.read(Openers::NONE, &|| false).expect("reads");
        while !paused.remaining().files().is_empty() {
            let is_first = std::cell::Cell::new(true);
            let events = &|kept: &KeptFile| is_first.take().then(|| opener(kept).expect("opens"));
            paused.read(Openers { events, ..Openers::NONE }, &|| false).expect("reads");
        }
        assert_eq!(paused.finish(), at_once);
        at_once.expect("an answer")
    }

    /// Asks in both ways.
    fn compared(&self, read: &AdHocQuery, wants: Wants) -> PartialAnswer {
        let mut slow = read.clone();
        slow.filters.push(Filter::parse(ONE_BY_ONE).expect("a filter"));
        let (fast, slow) = (self.ask(read.clone(), wants), self.ask(slow, wants));
        assert!(fast == slow, "{read:?}: {} and {} events", events(&fast), events(&slow));
        assert!(self.ask(read.clone(), wants) == slow, "{read:?}, asked again");
        fast
    }
}

fn events(answer: &PartialAnswer) -> u64 {
    answer.cells.iter().map(|cell| cell.values.count).sum()
}

fn by(fields: &str, filters: &[&str]) -> AdHocQuery {
    AdHocQuery {
        names: None,
        filters: filters.iter().map(|text| Filter::parse(text).expect("a filter")).collect(),
        fields: fields.split_terminator(',').map(str::to_owned).collect(),
        value: "value".to_owned(),
        users_of: None,
        is_exact: false,
        as_of_ms: None,
    }
}

/// The same number gives the same event.
fn awkward(n: usize) -> String {
    let pick = |what: &str, of: usize| text_hash(format!("{what}{n}").as_bytes()) as usize % of;
    let one = |what: &str, of: &[&str]| of[pick(what, of.len())].to_owned();
    let properties = match pick("properties", 40) {
        _ if n == 77 => format!(r#"{{"page":"{}"}}"#, "x".repeat(RAW_PROPERTIES_BYTES_MAX)),
        odd if odd < ODD.len() => ODD[odd].to_owned(),
        22 => format!(r#"{{"page":"{}"}}"#, "x".repeat(1_023 + pick("length", 3))),
        23 => r#"{"in":{"page":"/inner"},"note":"page"}"#.to_owned(),
        24 => r#"{"list":["page","price"],"price":true,"page":"true"}"#.to_owned(),
        25 => r#"{"p\u0061ge":"/home","price":"5"}"#.to_owned(),
        26 => "null".to_owned(),
        _ => format!(
            r#"{{"plan":"p{}","seats":{},"is_paid":{},"order":"o{n}"}}"#,
            pick("plan", 3),
            pick("seats", 4),
            pick("paid", 2) == 1
        ),
    };
    let long_id = format!(r#""session_id":"{}","#, "s".repeat(254));
    let fields = [
        one("user", &["", r#""user_id":"ada","#, &format!(r#""user_id":"u{}","#, n % 50)]),
        one("anonymous", &["", r#""anonymous_id":"ada","#]),
        one("session", &["", &long_id, r#""session_id":"00000000-0000-4000-8000-000000000001","#]),
        one("value", &["", r#""value":0.1,"#, &format!(r#""value":{n},"#)]),
        one("weight", &["", "", "", r#""weight":0.25,"#]),
        one("source", &["", r#""source":"web","#, r#""source":"app","#]),
        one("country", &["", r#""country_code":"DE","#]),
        one("device", &["", r#""device_type":"mobile","#]),
    ];
    format!(
        r#"{{"event":"e{}","event_id":"{n}","timestamp":{},{}"properties":{properties}}}"#,
        pick("name", 3),
        T0 + if n == 77 { 0 } else { pick("time", 340) as i64 * 1_000 - 20_000 },
        fields.concat()
    )
}

#[test]
fn awkward_events_are_counted_as_if_each_were_judged() {
    let mut shard = Shard::new();
    // The ranges overlap, so batches have duplicates.
    shard.send("default", (0..200).map(awkward));
    shard.send("other", (0..20).map(awkward));
    shard.save();
    shard.send("default", (150..400).rev().map(awkward));
    let as_of_ms = Some(shard.now_ms);
    shard.send("default", (0..600).filter(|n| n % 7 == 0 || *n >= 400).map(awkward));
    let names = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect());
    let questions = [
        by("page", &[]),
        by("price,page", &["!is_new:true"]),
        by("plan,seats,is_paid", &[]),
        by("order,plan", &[]),
        by("event,plan", &["source:web"]),
        by("country,device", &["plan:p1|p2"]),
        by("source", &[]),
        by("", &["page:__other__|/home"]),
        by("page,price,plan,rare", &["!tab:x"]),
        by("a:b,missing", &[]),
        AdHocQuery { names: names(&["e1"]), ..by("plan", &[]) },
        AdHocQuery { names: names(&["e0", "e2"]), ..by("page", &[]) },
        AdHocQuery { value: "price".to_owned(), ..by("event", &[]) },
        AdHocQuery { value: "seats".to_owned(), users_of: Some("plan".to_owned()), ..by("", &[]) },
        AdHocQuery { users_of: Some("country".to_owned()), ..by("plan", &[]) },
        AdHocQuery { as_of_ms, ..by("plan", &[]) },
    ];
    // Returns the number of events that the first question finds.
    let compare = |shard: &Shard| {
        for read in &questions {
            assert!(events(&shard.compared(read, Wants::ALL)) > 0, "{read:?}");
            shard.compared(read, Wants::default());
        }
        events(&shard.compared(&questions[0], Wants::default()))
    };
    let all = compare(&shard);
    assert!((350..500).contains(&all) && shard.compared(&questions[0], Wants::ALL).is_cut, "{all}");
    shard.leave();
    assert_eq!(compare(&shard), all);

    shard.send("default", (600..800).map(awkward));
    shard.send("default", (800..900).map(awkward));
    let all = compare(&shard);
    shard.take_back((0..900).filter(|number| number % 5 == 0).collect());
    let left = compare(&shard);
    assert!(left < all, "{left} of {all}");
    // Events of one name expire: first some of those in files, then some in batches as well.
    let mut before = left;
    for minutes in [3, 0] {
        let raw = Some((minutes * MINUTE_MS + 1_000) as u64);
        let own = OwnRetention {
            others: Times { minute: FOREVER, hour: FOREVER, day: FOREVER, raw: FOREVER },
            metrics: [("e1".to_owned(), OwnTimes { raw, ..OwnTimes::default() })].into(),
            ..OwnRetention::default()
        };
        let entry = shard.state.keeping_raw(&own).expect("it is new");
        shard.apply(&encode_history(shard.now_ms, &entry, &[""; 0]));
        shard.apply(&encode_tick(shard.now_ms));
        let kept = compare(&shard);
        assert!(kept < before, "{kept} of {before}");
        before = kept;
    }
}

/// Each case has one thing that keeps some events from being counted together. The first has none.
#[test]
fn whole_batches_and_row_groups_are_counted_as_if_each_event_were_judged() {
    type Change = fn(&mut Shard);
    let plain = |n: usize, more: &str| {
        let (name, page, country) = (n % 3, n % 7, ["DE", "SE"][n % 2]);
        let fields = format!(r#""event":"e{name}","event_id":"{n}","country_code":"{country}""#);
        format!(r#"{{{fields},"timestamp":{},"page":"/{page}"{more}}}"#, T0 + (n as i64 + 1) * 100)
    };
    let long = |bytes: usize| format!(r#","plan":"{}""#, "x".repeat(bytes));
    let expires: Change = |shard| {
        let raw = Some(2 * MINUTE_MS as u64 + 1_000);
        let own = OwnRetention {
            others: Times { minute: FOREVER, hour: FOREVER, day: FOREVER, raw: FOREVER },
            metrics: [("e1".to_owned(), OwnTimes { raw, ..OwnTimes::default() })].into(),
            ..OwnRetention::default()
        };
        let entry = shard.state.keeping_raw(&own).expect("it is new");
        shard.apply(&encode_history(shard.now_ms, &entry, &[""; 0]));
        shard.apply(&encode_tick(shard.now_ms));
    };
    let cases: [(String, Change, u64); 9] = [
        (String::new(), |_| {}, 900),
        (r#","weight":2"#.to_owned(), |_| {}, 900),
        (long(300), |_| {}, 900),
        (long(RAW_PROPERTIES_BYTES_MAX), |_| {}, 900),
        (String::new(), |shard| shard.slices = vec![(0, 40, 0), (40, 99, 1)], 900),
        (String::new(), |shard| shard.slices = vec![(0, 40, 0), (41, 99, 0)], 890),
        // The last event is at the very end of the first step, and so in the next one.
        (String::new(), |shard| shard.slices = vec![(0, 90, 0), (90, 99, 1)], 900),
        // The other tenant's events have numbers, too, so this is the last one.
        (String::new(), |shard| shard.take_back(vec![929]), 899),
        (String::new(), expires, 800),
    ];
    for (case, (odd, change, right)) in cases.iter().enumerate() {
        for place in ["memory", "snapshot", "Parquet"] {
            let mut shard = Shard::new();
            shard.slices = vec![(0, 20, 0), (20, 99, 0)];
            let event = |n| plain(n, if n == 450 { odd } else { "" });
            shard.send("default", (0..300).map(event));
            let as_of_ms = Some(shard.now_ms);
            shard.send("other", (0..30).map(event));
            shard.send("default", (250..600).map(event));
            shard.send("default", (600..900).map(event));
            match place {
                "snapshot" => shard.save(),
                "Parquet" => drop(shard.leave()),
                _ => {}
            }
            let names = |names: &[&str]| Some(names.iter().map(|it| (*it).to_owned()).collect());
            let questions = [
                AdHocQuery { names: names(&["e1"]), ..by("page", &[]) },
                AdHocQuery { names: names(&["e0", "e2"]), ..by("page", &[]) },
                AdHocQuery { as_of_ms, ..by("page", &[]) },
                by("country,plan", &["!page:/3"]),
                by("page", &[]),
            ];
            let counts = |shard: &Shard| {
                questions.each_ref().map(|read| events(&shard.compared(read, Wants::default())))
            };
            assert_eq!(counts(&shard)[..3], [300, 600, 300], "case {case} in {place}");
            change(&mut shard);
            assert_eq!(counts(&shard)[4], *right, "case {case} in {place}");
        }
    }
}

#[test]
fn events_beyond_the_limit_of_groups_are_counted_as_other_unless_their_group_is_large() {
    let mut shard = Shard::new();
    // The texts are too long for one dictionary.
    let event = |n: usize| {
        let text = format!(r#""source":"{n}","properties":{{"long":"{n:090}"}}"#);
        format!(r#"{{"event":"e","timestamp":{T0},{text}}}"#)
    };
    shard.send("default", (0..EVENTS_GROUPS_MAX + 5).map(event));
    shard.send("default", (EVENTS_GROUPS_MAX - 5..EVENTS_GROUPS_MAX + 5).map(event));
    shard.send("default", (EVENTS_GROUPS_MAX + 5..EVENTS_GROUPS_MAX + 10).map(event));
    let check = |shard: &Shard, field: &str| {
        let answer = shard.ask(by(field, &[]), Wants::default());
        let found = (answer.groups.len(), answer.other.counted, events(&answer) as usize);
        assert_eq!(found, (EVENTS_GROUPS_MAX + 6, 5, EVENTS_GROUPS_MAX + 20), "{field}");
    };
    check(&shard, "source");
    check(&shard, "source");
    shard.leave();
    check(&shard, "source");
    check(&shard, "long");
}

#[test]
fn more_kinds_than_are_remembered_are_counted_as_if_each_event_were_judged() {
    let mut shard = Shard::new();
    // Each event is of another kind, and the filter leaves few groups.
    let event = |n: usize| {
        let (source, page) = (n % 200, n / 200);
        format!(r#"{{"event":"e","timestamp":{T0},"source":"{source}","page":"/{page}"}}"#)
    };
    (0..4).for_each(|nth| shard.send("default", (nth * 9_000..(nth + 1) * 9_000).map(event)));
    let answer = shard.compared(&by("page", &["source:7|199"]), Wants::default());
    assert_eq!(events(&answer), 360);
}

/// Notes what a reader asks of it.
#[derive(Debug, Default, PartialEq)]
struct Calls {
    judged: usize,
    added: usize,
    /// Events that were added together with others.
    counted: u64,
    whole: usize,
    only_counts: bool,
}

impl Tally for Calls {
    fn bucket(&mut self, _: i64) -> Option<u32> {
        Some(0)
    }

    fn bucket_of_all(&mut self, _: RangeInclusive<i64>) -> Option<u32> {
        Some(0)
    }

    fn only_counts(&self) -> bool {
        self.only_counts
    }

    fn judge(&mut self, _: &Event<'_>) -> Verdict {
        self.judged += 1;
        Verdict::default()
    }

    fn add(&mut self, _: &Verdict, _: &Row) -> Result<(), ScanStopped> {
        self.added += 1;
        Ok(())
    }

    fn add_count(&mut self, _: &Verdict, _: u32, events: u64) -> Result<(), ScanStopped> {
        self.counted += events;
        Ok(())
    }

    fn add_event(&mut self, _: &RawEvent<'_>) -> Result<(), ScanStopped> {
        self.whole += 1;
        Ok(())
    }
}

#[test]
fn one_event_of_each_kind_in_a_file_is_judged() {
    let mut shard = Shard::new();
    let event = |n: usize| {
        let (name, page, seats) = (n % 3, n % 5, n % 2);
        format!(r#"{{"event":"e{name}","timestamp":{T0},"page":"/{page}","seats":{seats}}}"#)
    };
    shard.send("default", (0..300).map(event));
    let file = ParquetEvents::open("file", shard.leave()[0].bytes.clone().into()).expect("opens");
    let properties = ["page", "seats", "missing"].map(str::to_owned).into();
    let counted = Counted {
        deciding: &Deciding { dimensions: [true; 3], properties, ..Deciding::default() },
        texts: TextsRead::ALL,
        filters: &[],
        times: 0..i64::MAX,
        arrivals: &|name| if name == "e1" { 0..i64::MAX } else { 0..0 },
        taken: &Numbers::default(),
        needs_values: false,
        users: None,
        sessions: None,
        should_stop: &|| false,
    };
    let mut calls = Calls::default();
    assert_eq!(file.count(&counted, &mut calls), Ok(()));
    assert_eq!(calls, Calls { judged: 10, added: 100, ..Calls::default() });
    let mut calls = Calls { only_counts: true, ..Calls::default() };
    assert_eq!(file.count(&counted, &mut calls), Ok(()));
    assert_eq!(calls, Calls { judged: 10, counted: 100, only_counts: true, ..Calls::default() });
    let stopped = file.count(&Counted { should_stop: &|| true, ..counted }, &mut calls);
    assert_eq!(stopped, Err(ScanStopped::Cancelled));
}

#[test]
fn a_query_by_ids_or_values_judges_each_event() {
    let deciding = |filter: &str, field: &str| {
        let asked = ShardEventsQuery {
            tenant: "default".to_owned(),
            names: None,
            filters: vec![Filter::parse(filter).expect("a filter")],
            user: None,
            search: None,
            from_ms: 0,
            before: Place { time_ms: T0, shard: 0, number: 0 },
            limit: 0,
        };
        EventMatcher::reading(&asked, &[field, "value"]).deciding(1)
    };
    let properties = vec!["page".to_owned()];
    let right = Deciding { name: false, dimensions: [false, false, true], properties };
    assert_eq!(deciding("country:DE", "page"), Some(right));
    for (filter, field) in
        [(ONE_BY_ONE, "page"), ("value:1", "page"), ("page:/", "value"), ("page:/", "user_id")]
    {
        assert_eq!(deciding(filter, field), None, "{filter}, {field}");
    }
}

#[test]
fn late_events_do_not_widen_the_times_of_a_large_file() {
    for (events, files) in [(100, vec![100]), (17_000, vec![16_983, 17])] {
        let mut shard = Shard::new();
        shard.now_ms = T0 + 3 * DAY_MS;
        let now_ms = shard.now_ms;
        let event = |n: i64| {
            let time_ms = now_ms - if n % 1_000 == 0 { DAY_MS } else { n };
            format!(r#"{{"event":"e","timestamp":{time_ms}}}"#)
        };
        shard.send("default", (0..events).map(event));
        let written = shard.leave();
        assert_eq!(written.iter().map(|written| written.file.events).collect::<Vec<_>>(), files);
        assert_eq!(written[0].file.from_ms > now_ms - MINUTE_MS, files.len() > 1);
    }
}
